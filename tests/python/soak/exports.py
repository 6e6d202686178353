"""Repeated exports into the same directories, which must equal SQL in the end."""

import itertools
import subprocess

import pyarrow
import pyarrow.dataset

from soak.cars import CARS
from soak.recordings import RECORDINGS
from soak.workload import TIERED, Workload, poll, run_command

TABLES = {CARS: ["car"], TIERED: ["phone", "meter"], RECORDINGS: ["ecg"]}
FILES = "day=*/*.parquet"
# An export under faults is killed after this time, which also limits its share of the load.
INTERRUPT_AFTER_S = 60


class Exports(Workload):
    """Exports one database in each step. Under faults, an export may fail."""

    def __init__(self, cluster, args, fleets):
        super().__init__(cluster, args)
        self.pause_s = min(100, args.seconds / 12)
        self.fleets = fleets
        self.directory = cluster.directory / "exports"
        self.databases = itertools.cycle(TABLES)
        for db in TABLES:
            problem = self.try_export(db)
            assert not problem, problem

    def try_export(self, db, **options):
        """Returns a description of the failure if the export fails."""
        flags = [f"--db={db}", f"--to=file://{self.directory / db}"]
        flags += [f"--table={table}" for table in TABLES[db]]
        if db == TIERED:
            # The deletes of `Changes` remove a large part of a day.
            flags.append("--max-shrink=100")
        result = run_command(self.cluster, "export", *flags, check=False, **options)
        with open(self.cluster.log("exports"), "a") as log:
            log.write(result.stdout + result.stderr)
        assert "panicked" not in result.stderr, result.stderr
        return result.returncode and f"exit code {result.returncode}: {result.stderr}"

    def step(self):
        try:
            problem = self.try_export(next(self.databases), timeout_s=INTERRUPT_AFTER_S)
            self.counts["failed" if problem else "complete"] += 1
        except subprocess.TimeoutExpired:
            self.counts["interrupted"] += 1

    def finish(self):
        before = self.list_files()
        for db, tables in TABLES.items():
            poll(f"{db} is exported", lambda db=db: self.try_export(db))
            for table in tables:
                self.compare(db, table)

        after = self.list_files()
        self.counts["files kept by the last run"] = len(after & before)
        self.counts["files written by it"] = len(after - before)
        self.require(*(f"rows of {table}" for tables in TABLES.values() for table in tables))
        # A short run has time for only two exports, and its faults can hold up both.
        if self.args.seconds >= 600:
            self.require("complete")

    def list_files(self):
        return {(path, path.stat().st_mtime_ns) for path in self.directory.glob(f"*/*/{FILES}")}

    def compare(self, db, table):
        """Compares the hashes of all rows. pyarrow reads the files, to keep the nanoseconds."""
        self.fleets.download(self.client, db, table, "queried", "hash(r) AS digest")

        paths = (self.directory / db / table).glob(FILES)
        files = pyarrow.dataset.dataset([str(path) for path in paths])
        columns = {name: pyarrow.dataset.field(name) for name in files.schema.names}
        columns["time"] = columns["time"].cast(pyarrow.timestamp("ns"))
        self.fleets.duckdb.register("r", files.scanner(columns=columns).to_reader())
        self.fleets.duckdb.sql("CREATE OR REPLACE TABLE exported AS SELECT hash(r) FROM r")

        missing = self.fleets.count_rows("FROM queried EXCEPT ALL FROM exported")
        unexpected = self.fleets.count_rows("FROM exported EXCEPT ALL FROM queried")
        assert not missing and not unexpected, (
            f"export of {db}.{table}: {missing} missing, {unexpected} unexpected"
        )
        self.counts[f"rows of {table}"] = self.fleets.count_rows("FROM exported")
