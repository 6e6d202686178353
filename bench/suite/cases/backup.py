"""The bytes of an incremental backup against those of the full backup before it.

A fleet reports for 100 days and is backed up at once, while compactions may still be due. The
second backup follows one more day, which is 1 % more rows.
"""

from suite.context import Case
from suite.fleet import DAY_NS, START_NS, simulate
from suite.node import start_node
from suite.options import number
from suite.process import run, total_bytes
from suite.progress import step
from suite.timing import timed

HISTORY_DAYS = 100


def write_days(context, node, first, days):
    """Writes consecutive days, and returns the number of rows."""
    devices = context.arguments.devices
    reports_per_day = max(1, context.arguments.rows // HISTORY_DAYS // devices)
    rows = days * reports_per_day * devices
    interval_ms = DAY_NS // reports_per_day // 1_000_000
    times = ["--start", START_NS + first * DAY_NS, "--interval", f"{interval_ms}ms"]
    with step(f"writing {rows:,} rows"):
        node.load(simulate(node.program, context.directory / "lines.lp", devices, rows, *times))
    return rows


def back_up(node, target):
    """Returns the growth of `target` in bytes, which includes the index, and the seconds taken."""
    before = total_bytes(target.rglob("*"))
    with step("backing up"):
        seconds, _ = timed(run, node.program, "backup", "--url", node.url, "--to", target.as_uri())
    return total_bytes(target.rglob("*")) - before, seconds


def measure(context):
    target = context.directory / "backup"
    target.mkdir()
    with start_node(context) as node:
        rows = write_days(context, node, 0, HISTORY_DAYS)
        first_bytes, first_seconds = back_up(node, target)

        new_rows = write_days(context, node, HISTORY_DAYS, 1)
        node.wait_until_idle()
        second_bytes, second_seconds = back_up(node, target)

        # Imported history is rewritten once more when it has been idle for an hour or two.
        node.sql("COMPACT")
        compacted_bytes, _ = back_up(node, target)

        write_days(context, node, HISTORY_DAYS + 1, 1)
        node.sql("COMPACT")
        steady_bytes, _ = back_up(node, target)

    return {
        "rows": rows,
        "new_rows": new_rows,
        "first_bytes": first_bytes,
        "first_seconds": first_seconds,
        "second_bytes": second_bytes,
        "second_seconds": second_seconds,
        "second_to_first": second_bytes / first_bytes,
        "after_first_full_compaction_to_first": compacted_bytes / first_bytes,
        "second_to_first_if_both_compacted": steady_bytes / compacted_bytes,
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of the history", 10_000_000),
        number("--devices", "simulated devices", 10_000),
    ],
)
