"""The servers: their settings, query endpoints and files.

Settings differ from the defaults only to bind to loopback, to turn off usage reports, request logs
and result caches, and to lift limits that the load would exceed.
"""

import time

from harness.ports import free_port
from suite.compare.queries import format_time
from suite.contestants import AFTER_COMPACT, NEWER_VICTORIAMETRICS, QUESTDB
from suite.node import Node
from suite.process import BenchmarkError, run, total_bytes
from suite.server import DATABASE, REQUEST_TIMEOUT_S, Server

QUESTDB_TYPES = {"VARCHAR": "SYMBOL", "BIGINT": "LONG", "DOUBLE": "DOUBLE", "BOOLEAN": "BOOLEAN"}


class Engine(Server):
    """A server that takes part in the comparison. A subclass has these attributes and methods:

    - `dialect`: the attribute of a `Query` that holds its text.
    - `version` and `durability`: its version, and the meaning of an acknowledgement.
    - `send(client, statement)` and `decode(body)`, unless it overrides `query`. They are separate
      so that concurrent clients can decode later, which would delay the other threads.
    - `stop_and_measure()`: stops the server and returns the bytes of its data.
    """

    # Whether its queries are timed. Otherwise only its ingest and size are measured.
    is_queried = True

    def query(self, statement):
        """Returns the seconds until the last byte of the response, and the rows as dictionaries."""
        seconds, body = self.send(self, statement)
        return seconds, self.decode(body)

    def create_database(self, dataset):
        """Prepares for the first write, which creates the tables."""

    def publish_writes(self):
        """Makes acknowledged rows visible to queries, if the server needs a request for that."""

    def reconnect(self):
        """Opens a new connection, because servers close idle ones. This is not timed."""
        self.connection.close()
        self.check_ready()


class Alluvium(Node, Engine):
    dialect = "sql"
    durability = "Synced: the WAL is fsynced before every acknowledgement."

    def __init__(self, context, build, suffix="", copy_of=None):
        super().__init__(context, build=build, copy_of=copy_of)
        self.name = build.name + suffix
        self.version = run(self.program, "--version").partition(" ")[2].strip()
        self.is_compacted = suffix == AFTER_COMPACT

    def check_ready(self):
        self.request("GET", "/sql", q="SELECT 1")

    def create_database(self, dataset):
        sql = f"CREATE DATABASE {DATABASE} WITH (routing_tag = '{dataset.device_tag}')"
        self.request("POST", "/sql", q=sql)

    def settle(self, seconds):
        """Completes the compactions that follow a load, so that they slow no other server down."""
        if self.is_compacted:
            self.compact()
        else:
            time.sleep(seconds)
            self.wait_until_idle()

    def send(self, client, statement):
        return client.request("POST", "/sql", db=DATABASE, timeout="24h", q=statement.text)

    def decode(self, body):
        return self.parse_json(body)

    def stop_and_measure(self):
        self.sql("FLUSH")
        self.stop()
        return self.parquet_bytes()


class Peer(Engine):
    """A server of another database. Its subclass also has a `name`."""

    def __init__(self, context, program, version):
        super().__init__(self.name, program, context.directory)
        self.version = version


class QuestDb(Peer):
    name = QUESTDB
    dialect = "questdb"
    durability = "Not synced (cairo.commit.mode=nosync, the default): a power loss can lose rows."

    def configure(self):
        (self.data / "conf").mkdir()
        (self.data / "conf/server.conf").write_text(
            f"http.net.bind.to={self.address}\n"
            "http.min.enabled=false\n"
            "pg.enabled=false\n"
            "line.tcp.enabled=false\n"
            "telemetry.enabled=false\n"
            "cairo.commit.mode=nosync\n"
            f"query.timeout={REQUEST_TIMEOUT_S}s\n"
            "config.validation.strict=true\n"
        )
        (self.data / "conf/log.conf").write_text(
            "writers=stdout\nw.stdout.class=io.questdb.log.LogConsoleWriter\nw.stdout.level=ERROR\n"
        )
        main = ["--module-path", self.program, "--module", "io.questdb/io.questdb.ServerMain"]
        return ["java", "-XX:+UseParallelGC", *main, "-d", self.data]

    def create_database(self, dataset):
        """Creates tables with deduplication if they need it. Otherwise the first write does."""
        if not dataset.has_repeats:
            return
        for table, columns in dataset.tables.items():
            cells = ", ".join(f"{name} {QUESTDB_TYPES[kind]}" for name, kind in columns.items())
            sql = (
                f"CREATE TABLE {table} ({cells}, timestamp TIMESTAMP) TIMESTAMP(timestamp) "
                f"PARTITION BY DAY WAL DEDUP UPSERT KEYS(timestamp, {dataset.device_tag})"
            )
            self.request("GET", "/exec", query=sql)

    def send(self, client, statement):
        return client.request("GET", "/exec", query=statement.text)

    def decode(self, body):
        result = self.parse_json(body)
        if "error" in result:
            raise BenchmarkError(result["error"])
        names = [column["name"] for column in result["columns"]]
        return [dict(zip(names, row, strict=True)) for row in result["dataset"]]

    def stop_and_measure(self):
        self.stop()
        # The WAL has been applied by now, but a timer deletes it.
        root = self.data / "db"
        return total_bytes(
            path
            for path in root.glob("*/**/*")
            if not path.relative_to(root).parts[1].startswith(("wal", "txn_seq"))
        )


class InfluxDb(Peer):
    name = "InfluxDB"
    dialect = "influxql"
    durability = "Synced (wal-fsync-delay=0s, the default): fsync before every acknowledgement."

    def configure(self):
        settings = self.directory / "influxdb.conf"
        settings.write_text(f"""
            reporting-enabled = false
            bind-address = "127.0.0.1:{free_port()}"
            [meta]
            dir = "{self.data}/meta"
            [data]
            dir = "{self.data}/data"
            wal-dir = "{self.data}/wal"
            wal-fsync-delay = "0s"
            query-log-enabled = false
            cache-max-memory-size = 0
            max-series-per-database = 0
            max-values-per-tag = 0
            [coordinator]
            write-timeout = "{REQUEST_TIMEOUT_S}s"
            [monitor]
            store-enabled = false
            [http]
            bind-address = "{self.address}"
            log-enabled = false
        """)
        return [self.program, "run", "-config", settings]

    def create_database(self, dataset):
        self.request("POST", "/query", q=f"CREATE DATABASE {DATABASE}")

    def query(self, statement):
        seconds, body = self.request_json(
            "GET", "/query", db=DATABASE, epoch="ms", q=statement.text
        )
        [result] = body["results"]
        if "error" in result:
            raise BenchmarkError(result["error"])
        rows = []
        for series in result.get("series", []):
            tags = {name: value or None for name, value in series.get("tags", {}).items()}
            for values in series["values"]:
                rows.append(
                    tags | dict(zip(series["columns"], values, strict=True), bucket=values[0])
                )
        return seconds, rows

    def stop_and_measure(self):
        self.stop()
        # The WAL counts, because it holds only rows that are in no TSM file yet.
        return total_bytes(self.data.rglob("*"))


class VictoriaMetrics(Peer):
    name = "VictoriaMetrics"
    dialect = "metricsql"
    durability = "Not durable (it has no WAL): a crash loses the rows of the last seconds."

    def configure(self):
        return [
            self.program,
            f"-httpListenAddr={self.address}",
            f"-storageDataPath={self.data}",
            "-retentionPeriod=100y",
            "-loggerLevel=ERROR",
            "-search.disableCache",
            "-search.maxUniqueTimeseries=100000000",
            f"-search.maxQueryDuration={REQUEST_TIMEOUT_S}s",
            f"-insert.maxQueueDuration={REQUEST_TIMEOUT_S}s",
        ]

    def publish_writes(self):
        self.request("GET", "/internal/force_flush")

    def query(self, statement):
        """Returns one row per label set and time, with one column per metric name."""
        # A MetricsQL window includes its end instead of its start. Times are whole milliseconds,
        # so a window that ends one millisecond earlier has the same rows as in SQL.
        step_ms, end = statement.step_s * 1000, format_time(statement.stop_ms - 1)
        if step_ms:
            start = format_time(statement.start_ms + step_ms - 1)
            path, times = "query_range", {"start": start, "end": end, "step": statement.step_s}
        else:
            path, times = "query", {"time": end}
        seconds, body = self.request_json("GET", f"/api/v1/{path}", query=statement.text, **times)
        rows = {}
        for series in body["data"]["result"]:
            labels = series["metric"]
            column = labels.pop("__name__", "value").removeprefix("phone_")
            key = frozenset(labels.items())
            for time_s, value in series.get("values") or [series["value"]]:
                time_ms = round(time_s * 1000)
                row = labels | {"time": time_ms, "bucket": time_ms + 1 - step_ms}
                rows.setdefault((key, time_ms), row)[column] = float(value)
        return seconds, list(rows.values())

    def stop_and_measure(self):
        self.stop()
        return total_bytes([*self.data.glob("data/**/*"), *self.data.glob("indexdb/**/*")])


class NewerVictoriaMetrics(VictoriaMetrics):
    name = NEWER_VICTORIAMETRICS
    is_queried = False


SERVERS = {
    "questdb": QuestDb,
    "victoriametrics": VictoriaMetrics,
    "newer-victoriametrics": NewerVictoriaMetrics,
    "influxdb": InfluxDb,
}
