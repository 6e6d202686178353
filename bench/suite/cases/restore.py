"""The CPU time of restoring one database into a running node, against that of ingesting its rows.

Every measurement starts with an empty node, and counts client and server until the rows are in
files. The rows are ingested as line protocol. The second backup also has other databases, each with
the same rows.

    restore_to_ingest        from the backup that has only this database
    among_others_to_alone    the restore from the second backup to that from the first
"""

from pathlib import Path

from suite.context import Case, Context
from suite.node import start_node
from suite.options import number
from suite.phones import CHECKSUM, simulate_phones
from suite.process import expect, run
from suite.progress import step
from suite.server import DATABASE
from suite.timing import medians, take_turns

INGEST = "ingest"
ALONE = "alone"
AMONG_OTHERS = "among_others"


def write_backups(context: Context, lines: Path) -> None:
    """Creates the two backups, in the directories with their names."""
    others = [f"other_{index}" for index in range(context.arguments.others)]
    with start_node(context) as node:
        for name, databases in {ALONE: [DATABASE], AMONG_OTHERS: others}.items():
            for database in databases:
                node.load(lines, "--target", f"/write?db={database}")
                node.sql("FLUSH", database)
                node.sql("COMPACT", database)
            target = (context.directory / name).as_uri()
            run(node.program, "backup", "--url", node.url, "--to", target)


def measure(context: Context) -> dict[str, object]:
    rows = context.arguments.rows
    with step(f"backing up databases of {rows:,} rows"):
        path = context.directory / "phone.lp"
        lines = simulate_phones(context.build.binary, path, context.arguments.devices, rows)
        write_backups(context, lines)

    def fill(way: str, index: int) -> tuple[float, object]:
        with (
            step(f"round {index + 1}: {way}"),
            context.scratch() as scratch,
            start_node(scratch) as node,
        ):
            node.wait_until_idle(interval_s=0.1)
            cpu_before = node.cpu_seconds_with_commands()
            if way == INGEST:
                node.load(lines)
            else:
                source = (context.directory / way).as_uri()
                node.run_client("restore", "--from", source, "--as", DATABASE)
            node.sql("FLUSH")
            cpu_s = node.cpu_seconds_with_commands() - cpu_before
            [checksum] = node.rows(CHECKSUM)
        expect(f"the rows after {way}", checksum["n"], rows)
        return cpu_s, checksum

    cpu_s = medians(take_turns([INGEST, ALONE, AMONG_OTHERS], fill, context.arguments.rounds))
    return {
        "rows": rows,
        "cpu_us_per_row": {way: 1e6 * seconds / rows for way, seconds in cpu_s.items()},
        "restore_to_ingest": cpu_s[ALONE] / cpu_s[INGEST],
        "among_others_to_alone": cpu_s[AMONG_OTHERS] / cpu_s[ALONE],
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of each database", 2_000_000),
        number("--devices", "simulated devices", 1000),
        number("--others", "other databases in the second backup", 5),
        number("--rounds", "measurements of each way", 3),
    ],
)
