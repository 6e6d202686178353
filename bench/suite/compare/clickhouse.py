"""ClickHouse in this process, from the package `chdb`."""

import importlib
import signal
import sys
import time

import pyarrow

from suite.contestants import CLICKHOUSE
from suite.process import BenchmarkError

TYPES = {
    "VARCHAR": "String",
    "BIGINT": "Int64",
    "DOUBLE": "Float64",
    "FLOAT": "Float32",
    "BOOLEAN": "Bool",
    "TIMESTAMP": "DateTime64(3, 'UTC')",
}
# The codecs that precede zstd in each trial: for floats, and for integers and times.
TRIALS = [("", ""), ("Delta, ", "Delta, "), ("Gorilla, ", "DoubleDelta, "), ("ALP, ", "T64, ")]
SETTINGS = (
    "session_timezone = 'UTC', output_format_arrow_compression_method = 'none', "
    "enable_alp_codec = 1"
)


class ClickHouse:
    """One session on the directory `path`. It has the query methods of an `Engine`."""

    name = CLICKHOUSE
    dialect = "clickhouse"
    durability = "In process. It does not accept line protocol, so its load is not timed."
    is_queried = True
    settings = SETTINGS

    def __init__(self, path, packages, version):
        self.path = path
        self.version = version
        if str(packages) not in sys.path:
            sys.path.append(str(packages))
        self.start()

    def start(self):
        self.session = importlib.import_module("chdb.session").Session(str(self.path))
        # The session replaces the handler of Ctrl-C, which must still stop the servers.
        signal.signal(signal.SIGINT, signal.getsignal(signal.SIGINT))
        self.execute(f"SET {self.settings}")

    def restart(self):
        self.close()
        self.start()

    @staticmethod
    def can_run(queries):
        return bool(queries) and all(query.clickhouse for query in queries)

    def execute(self, sql, output_format="ArrowStream"):
        """Returns the seconds that a statement took, and the bytes of its result."""
        try:
            started = time.perf_counter()
            result = self.session.query(sql, output_format)
            return time.perf_counter() - started, result.bytes()
        except RuntimeError as error:
            raise BenchmarkError(f"{self.name} failed: {error}") from None

    def rows(self, sql):
        return decode(self.execute(sql)[1])

    def load_tables(self, dataset, oracle):
        for table, columns in dataset.tables.items():
            self.load_table(table, {"time": "TIMESTAMP"} | columns, dataset.device_tag, oracle)

    def create_table(self, table, columns, device_tag, nullable=()):
        """Creates a table that is ordered by device and any time. `columns` has DuckDB's types."""
        cells = []
        for name, kind in columns.items():
            kind = f"Nullable({TYPES[kind]})" if name in nullable else TYPES[kind]
            cells.append(f"`{name}` {f'LowCardinality({kind})' if 'String' in kind else kind}")
        key = f"({device_tag}, time)" if "time" in columns else device_tag
        self.execute(f"CREATE TABLE {table} ({', '.join(cells)}) ENGINE = MergeTree ORDER BY {key}")

    def load_table(self, table, columns, device_tag, oracle):
        """Copies a table of DuckDB, and merges it into one part.

        A column is nullable only if it has NULLs, because such columns are slower.
        """

        def has_nulls(name):
            return oracle.execute(f'SELECT count("{name}") < count(*) FROM {table}')[0][0]

        self.create_table(table, columns, device_tag, list(filter(has_nulls, columns)))

        file = self.path.with_suffix(".parquet")
        oracle.connection.table(table).write_parquet(str(file))
        self.execute(f"INSERT INTO {table} SELECT * FROM file('{file}')")
        self.execute(f"OPTIMIZE TABLE {table} FINAL")
        file.unlink()

    def tuned_bytes(self, table):
        """Returns the size of a table's columns if each has the best of the codecs in `TRIALS`.

        It does not include the indexes. The table keeps the default codec, which is faster to read.
        """
        columns = self.rows(f"SELECT name, type FROM system.columns WHERE table = '{table}'")
        [row] = self.rows(f"SELECT sorting_key FROM system.tables WHERE name = '{table}'")
        smallest = {}
        for for_floats, for_integers in TRIALS:
            cells = []
            for name, kind in (column.values() for column in columns):
                is_integer = "Int64" in kind or "DateTime" in kind
                first = for_floats if "Float" in kind else for_integers if is_integer else ""
                cells.append(f"`{name}` {kind} CODEC({first}ZSTD)")
            # Only wide parts have a size for each column.
            self.execute(
                f"CREATE TABLE trial ({', '.join(cells)}) ENGINE = MergeTree "
                f"ORDER BY ({row['sorting_key']}) SETTINGS min_bytes_for_wide_part = 0"
            )
            self.execute(f"INSERT INTO trial SELECT * FROM {table}")
            self.execute("OPTIMIZE TABLE trial FINAL")

            sizes = "SELECT name, data_compressed_bytes FROM system.columns WHERE table = 'trial'"
            for name, size in (column.values() for column in self.rows(sizes)):
                smallest[name] = min(size, smallest.get(name, size))
            self.execute("DROP TABLE trial SYNC")
        return sum(smallest.values())

    def reconnect(self):
        """Does nothing, because there is no socket."""

    def query(self, statement):
        seconds, stream = self.execute(statement.text)
        return seconds, decode(stream)

    def query_arrow(self, statement):
        seconds, stream = self.execute(statement.text)
        return seconds, read_table(stream)

    def cpu_seconds(self):
        return time.process_time()

    def stop_and_measure(self):
        # A timer deletes the parts that have been merged.
        [row] = self.rows("SELECT sum(bytes_on_disk) AS bytes FROM system.parts WHERE active")
        self.close()
        return row["bytes"]

    def close(self):
        self.session.close()


def read_table(stream):
    return pyarrow.ipc.open_stream(stream).read_all() if stream else pyarrow.table({})


def decode(stream):
    rows = read_table(stream).to_pylist()
    # A bucket has the type DateTime, which arrives as a number of seconds.
    return [row | {"bucket": 1000 * row["bucket"]} if "bucket" in row else row for row in rows]
