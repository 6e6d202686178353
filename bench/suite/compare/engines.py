"""The four servers: their settings, query endpoints and files.

Settings differ from the defaults only to bind to loopback, to turn off usage reports, request logs
and result caches, and to lift limits that the load would exceed.
"""

import collections
import json

from install import BenchmarkError, run
from queries import format_time
from server import DATABASE, REQUEST_TIMEOUT_S, Server, free_port, total_bytes


class Alluvium(Server):
    dialect = "sql"
    durability = "Synced: the WAL is fsynced before every acknowledgement."

    def __init__(self, name, directory, program, flags, is_compacted):
        super().__init__(
            name, directory, program, run(program, "--version").partition(" ")[2].strip()
        )
        self.flags, self.is_compacted = flags, is_compacted

    def configure(self):
        options = ["--listen", self.address, "--log", "warn", "--data-dir", self.data]
        return [self.program, "serve", *options, *self.flags]

    def check_ready(self):
        self.request("GET", "/sql", q="SELECT 1")

    def create_database(self, dataset):
        sql = f"CREATE DATABASE {DATABASE} WITH (routing_tag = '{dataset.device_tag}')"
        self.request("POST", "/sql", q=sql)

    def execute(self, sql):
        timeout = f"{REQUEST_TIMEOUT_S}s"
        return self.request_json("POST", "/sql", db=DATABASE, timeout=timeout, q=sql)

    def query(self, statement):
        return self.execute(statement.text)

    def compact(self):
        self.execute("FLUSH")
        self.execute("COMPACT")

    def list_files(self):
        """Returns the paths of the live Parquet files of each table."""
        manifest = run(self.program, "inspect", "manifest", self.data, "--format", "json")
        files = collections.defaultdict(list)
        for file in json.loads(manifest):
            files[file["table"]].append(self.data / file["path"])
        return files

    def stop_and_measure(self):
        self.execute("FLUSH")
        self.stop()
        return sum(map(total_bytes, self.list_files().values()))


class QuestDb(Server):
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

    def query(self, statement):
        seconds, result = self.request_json("GET", "/exec", query=statement.text)
        if "error" in result:
            raise BenchmarkError(result["error"])
        names = [column["name"] for column in result["columns"]]
        return seconds, [dict(zip(names, row)) for row in result["dataset"]]

    def stop_and_measure(self):
        self.stop()
        # The WAL has been applied by now, but a timer deletes it.
        root = self.data / "db"
        return total_bytes(
            path
            for path in root.glob("*/**/*")
            if not path.relative_to(root).parts[1].startswith(("wal", "txn_seq"))
        )


class InfluxDb(Server):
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
                rows.append(tags | dict(zip(series["columns"], values), bucket=values[0]))
        return seconds, rows

    def stop_and_measure(self):
        self.stop()
        # The WAL counts, because it holds only rows that are in no TSM file yet.
        return total_bytes(self.data.rglob("*"))


class VictoriaMetrics(Server):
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


PEERS = {
    "questdb": ("QuestDB", QuestDb),
    "victoriametrics": ("VictoriaMetrics", VictoriaMetrics),
    "influxdb": ("InfluxDB", InfluxDb),
}
