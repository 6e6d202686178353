"""Queries on a day in the object store against the same day on disk.

Two databases of one node hold the same rows, and only one is tiered. Their queries take turns and
must return equal results.
"""

import random
import time

from suite.context import Case
from suite.fleet import SECOND_NS, write_lines
from suite.node import start_node
from suite.options import Option, number
from suite.process import expect
from suite.progress import step
from suite.timing import medians, take_turns

QUERIES = {
    "one_device": "SELECT count(*), min(time), max(celsius), sum(steps) FROM m "
    "WHERE device_id = 'd7'",
    "fleet_hourly": "SELECT time_bucket('1h', time) AS hour, max(celsius), sum(steps) FROM m "
    "GROUP BY 1 ORDER BY 1",
}
DATABASES = ("hot", "cold")
DAY_S = 86_400


def generate_day(rows, devices):
    """Yields lines that are spread over a day ten days ago."""
    rng = random.Random(1)
    start_s = (int(time.time()) // DAY_S - 10) * DAY_S
    for n in range(rows):
        time_s = start_s + n // devices * devices * DAY_S // rows
        fields = f"celsius={rng.gauss(20, 3):.2f},steps={rng.randrange(50)}i"
        yield f"m,device_id=d{n % devices} {fields} {time_s * SECOND_NS}"


def move_to_store(node):
    """Tiers the database `cold`, and returns the bytes of its files."""
    for statement in ("COMPACT", "ALTER DATABASE cold SET tier_after = '7d'", "COMPACT"):
        node.sql(statement, db="cold")
    sql = "SELECT tier, sum(bytes) AS bytes FROM system.files WHERE database = 'cold' GROUP BY tier"
    tiers = node.rows(sql, db="cold")
    expect("the tiers of the day", [row["tier"] for row in tiers], ["object_store"])
    return tiers[0]["bytes"]


def fetched_bytes(node):
    lines = node.request("GET", "/metrics")[1].decode().splitlines()
    prefix = "alluvium_tier_fetched_bytes_total "
    return next(float(line.removeprefix(prefix)) for line in lines if line.startswith(prefix))


def time_query(node, sql, rounds):
    """Runs a query once to fill the cache, and then `rounds` times on each database."""

    def query(db, _):
        return node.sql(sql, db)

    before = fetched_bytes(node)
    first = medians(take_turns(DATABASES, query, rounds=1))
    warm = medians(take_turns(DATABASES, query, rounds))
    return {
        "local_seconds": warm["hot"],
        "first_seconds": first["cold"],
        "warm_seconds": warm["cold"],
        "warm_ratio_to_local": warm["cold"] / warm["hot"],
        "fetched_bytes": fetched_bytes(node) - before,
    }


def measure(context):
    arguments = context.arguments
    store = arguments.url or (context.directory / "cold").as_uri()
    with start_node(context, "--shards=2", f"--object-store={store}") as node:
        with step(f"loading {arguments.rows:,} rows into two databases"):
            lines = generate_day(arguments.rows, arguments.devices)
            path = write_lines(context.directory / "lines.lp", lines)
            for db in DATABASES:
                node.load(path, "--target", f"/write?db={db}")
            day_bytes = move_to_store(node)

        with step("timing queries"):
            results = {n: time_query(node, sql, arguments.rounds) for n, sql in QUERIES.items()}

    return {
        "rows": arguments.rows,
        "day_bytes": day_bytes,
        "one_device_share_of_day": results["one_device"]["fetched_bytes"] / day_bytes,
        **results,
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of the day", 5_000_000),
        number("--devices", "devices", 1000),
        number("--rounds", "runs of each query", 31),
        Option("--url", "object store, such as s3://bucket/x [default: a temporary directory]"),
    ],
)
