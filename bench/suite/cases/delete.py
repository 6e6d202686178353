"""Queries with 100 pending tombstones against none.

Two nodes hold the same files. One of them receives the deletes, and the two then take turns at
every query.
"""

from suite.context import Case
from suite.fleet import SECOND_NS, START_NS, simulate
from suite.node import start_node
from suite.options import number
from suite.process import BenchmarkError
from suite.progress import step
from suite.timing import medians, take_turns

DELETES = 100
QUERIES = {
    "count": "SELECT count(*) FROM phone",
    "average": "SELECT avg(battery_pct) FROM phone",
    "by_device": "SELECT device_id, max(battery_pct) AS m FROM phone GROUP BY 1 "
    "ORDER BY m, 1 LIMIT 10",
    "by_time": "SELECT date_bin('10 minutes', time), avg(battery_pct) FROM phone GROUP BY 1",
    "one_device": "SELECT avg(battery_pct) FROM phone WHERE device_id = '{device}'",
    "latest": "SELECT avg(battery_pct) FROM latest(phone)",
}


def spread_devices(node):
    """Returns one device for each delete, spread evenly over the sort order of the files."""
    rows = node.rows("SELECT DISTINCT device_id FROM phone ORDER BY 1")
    if len(rows) < DELETES:
        raise BenchmarkError(f"too few devices: use at least {DELETES}")
    return [row["device_id"] for row in rows[:: len(rows) // DELETES][:DELETES]]


def delete_statement(index, device):
    """Alternates between one instant of all devices, a part of one device, and a whole device."""
    time = f"to_timestamp_nanos({START_NS + index * 10 * SECOND_NS})"
    if index % 10 == 0:
        return f"DELETE FROM phone WHERE time >= {time} AND time < {time} + INTERVAL '10 seconds'"
    if index % 10 < 5:
        return f"DELETE FROM phone WHERE device_id = '{device}' AND time <= {time}"
    return f"DELETE FROM phone WHERE device_id = '{device}'"


def time_query(intact, deleted, sql, rounds):
    """Times a query on both nodes. Its first run with tombstones may compute deletion vectors."""
    samples = take_turns([intact, deleted], lambda node, _: (node.sql(sql)[0], None), rounds)
    seconds = medians(samples)
    return {
        "without_tombstones_ms": 1000 * seconds[intact],
        "with_tombstones_ms": 1000 * seconds[deleted],
        "first_with_tombstones_ms": 1000 * samples[deleted][0],
        "ratio": seconds[deleted] / seconds[intact],
    }


def measure(context):
    arguments = context.arguments
    with start_node(context) as intact, start_node(context) as deleted:
        with step(f"loading {arguments.rows:,} rows into two nodes"):
            path = context.directory / "lines.lp"
            simulate(intact.program, path, arguments.devices, arguments.rows, "--kinds", "phone")
            for node in (intact, deleted):
                node.load(path)
                node.compact()

        with step("deleting"):
            devices = spread_devices(deleted)
            statements = map(delete_statement, range(DELETES), devices, strict=False)
            delete_seconds = sum(deleted.sql(statement)[0] for statement in statements)
            deleted.wait_until_idle()

        with step("timing queries"):
            queries = {
                name: time_query(intact, deleted, sql.format(device=devices[1]), arguments.rounds)
                for name, sql in QUERIES.items()
            }

        tombstones = deleted.rows("SELECT sum(tombstones) AS n FROM system.shards")[0]["n"]
        if tombstones < DELETES:
            raise BenchmarkError(f"only {tombstones} tombstones were pending after the queries")
        rows = intact.count("phone")
        rows_deleted = rows - deleted.count("phone")
        if not rows_deleted:
            raise BenchmarkError("no row was deleted")

    return {
        "rows": rows,
        "rows_deleted": rows_deleted,
        "pending_tombstones": tombstones,
        "delete_ms": 1000 * delete_seconds / DELETES,
        "queries": queries,
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of each node", 10_000_000),
        number("--devices", "simulated devices", 10_000, minimum=DELETES),
        number("--rounds", "runs of each query", 9),
    ],
)
