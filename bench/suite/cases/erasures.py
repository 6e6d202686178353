"""Queries with 200 pending erasures, and writes with 100,000 remembered ones, against none.

In each part, two nodes get the same rows. One of them also receives the erasures, and the two then
take turns. The queries are the dashboard queries of `compare`. All written rows are older than the
remembered erasures, so each of their devices is looked up.

    time_ratio   the time of a query with pending erasures to that without
    rate_ratio   the rate of writes with remembered erasures to that without
"""

import os
import random
import statistics

from suite.cases.writes import WORKLOADS
from suite.compare.suites import generate_day
from suite.context import Case
from suite.fleet import START_NS, TABLES, simulate, split_lines
from suite.node import start_node
from suite.options import number
from suite.process import expect
from suite.progress import step
from suite.server import DATABASE
from suite.timing import medians, paired_ratios, take_turns

IDS_PER_STATEMENT = 5_000
# The share of `--rows` that each workload writes. Single lines are much slower.
WRITE_DIVISORS = {"bulk": 1, "one": 20}
PENDING = "SELECT count(*) AS n FROM system.erasures WHERE state = 'pending'"
ALL_ROWS = " UNION ALL ".join(f"SELECT time, device_id FROM {table}" for table in TABLES)


def erase_one_by_one(node, count):
    """Erases devices that are spread over the files. Returns the median seconds of a statement."""
    rows = node.rows(f"SELECT DISTINCT device_id FROM ({ALL_ROWS}) ORDER BY 1")
    devices = [row["device_id"] for row in rows[:: max(1, len(rows) // count)][:count]]
    seconds = [node.sql(f"ERASE DEVICE '{device}'")[0] for device in devices]
    node.wait_until_idle()
    return statistics.median(seconds)


def time_query(intact, erased, dataset, query, time_range, rounds):
    """Times a query on both nodes. Its first run with erasures may compute deletion vectors."""

    def run(node, round_number):
        rng = random.Random(round_number)
        window = query.choose_window(time_range, rng)
        statement = query.bind("sql", window, dataset.choose_parameters(round_number, rng))
        return node.sql(statement.text)[0], None

    samples = take_turns([intact, erased], run, rounds)
    seconds = medians(samples)
    return {
        "without_erasures_ms": 1000 * seconds[intact],
        "with_erasures_ms": 1000 * seconds[erased],
        "first_with_erasures_ms": 1000 * samples[erased][0],
        "time_ratio": statistics.median(paired_ratios(samples[erased], samples[intact])),
    }


def measure_queries(context):
    arguments = context.arguments
    with start_node(context) as intact, start_node(context) as erased:
        with step(f"loading {arguments.rows:,} rows into two nodes"):
            path = context.directory / "lines.lp"
            dataset = generate_day(path, context.build.binary, arguments.rows, arguments.devices)
            for node in (intact, erased):
                node.load(path)
                node.compact()
            [last] = intact.rows(f"SELECT to_unixtime(max(time)) AS s FROM ({ALL_ROWS})")
            time_range = (START_NS // 10**6, 1000 * (last["s"] + 1))

        with step(f"erasing {arguments.pending} devices"):
            erase_seconds = erase_one_by_one(erased, arguments.pending)

        with step("timing queries"):
            queries = {
                query.name: time_query(intact, erased, dataset, query, time_range, arguments.rounds)
                for query in dataset.queries
            }

        erased.check("the pending erasures", PENDING, {"n": arguments.pending})
        devices = f"SELECT count(DISTINCT device_id) AS n FROM ({ALL_ROWS})"
        erased.check("the devices", devices, {"n": arguments.devices - arguments.pending})

    ratios = [query["time_ratio"] for query in queries.values()]
    return {
        "erase_ms": 1000 * erase_seconds,
        "queries": queries,
        "mean_time_ratio": statistics.geometric_mean(ratios),
        "max_time_ratio": max(ratios),
    }


def remember_erasures(node, count):
    """Erases devices that have no rows, and completes those erasures."""
    for start in range(0, count, IDS_PER_STATEMENT):
        end = min(count, start + IDS_PER_STATEMENT)
        ids = ", ".join(f"'gone-{n:06}'" for n in range(start, end))
        statement = f"ERASE DEVICE {ids}" + (" WAIT" if end == count else "")
        # It is too long for a URL.
        node.request("POST", "/sql", statement, db=DATABASE)
    node.wait_until_idle()


def time_writes(plain, remembering, workload, paths, rows):
    """Sends each file, which has `rows` lines, to both nodes."""

    def load(node, index):
        return node.load(paths[index], **workload.shape)["seconds"], None

    os.sync()
    samples = take_turns([plain, remembering], load, len(paths))
    seconds = medians(samples)
    return {
        "without_erasures_rows_per_s": round(rows / seconds[plain]),
        "with_erasures_rows_per_s": round(rows / seconds[remembering]),
        "rate_ratio": statistics.median(paired_ratios(samples[plain], samples[remembering])),
    }


def measure_writes(context):
    arguments = context.arguments
    rounds = arguments.rounds
    per_turn = {name: arguments.rows // (n * rounds) for name, n in WRITE_DIVISORS.items()}
    counts = [arguments.devices] + [rows for rows in per_turn.values() for _ in range(rounds)]
    with step("generating lines"):
        path = context.directory / "lines.lp"
        simulate(context.build.binary, path, arguments.devices, sum(counts))
        parts = iter(split_lines(path, counts))

    results = {}
    with start_node(context) as plain, start_node(context) as remembering:
        first = next(parts)
        for node in (plain, remembering):
            node.load(first)
            node.compact()
        with step(f"erasing {arguments.remembered:,} ids"):
            remember_erasures(remembering, arguments.remembered)

        for name, rows in per_turn.items():
            with step(f"{name}: writing {rows * rounds:,} rows to each node"):
                paths = [next(parts) for _ in range(rounds)]
                results[name] = time_writes(plain, remembering, WORKLOADS[name], paths, rows)
                for node in (plain, remembering):
                    node.wait_until_idle()
        expect("the stored rows", remembering.count(*TABLES), sum(counts))
    return results


def measure(context):
    results = {}
    for measure_part in (measure_queries, measure_writes):
        with context.scratch() as scratch:
            results |= measure_part(scratch)
    return results


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of each node, for the queries and for `bulk`", 5_000_000),
        number("--devices", "simulated devices", 10_000, minimum=2),
        number("--pending", "pending erasures of one device each", 200),
        number("--remembered", "remembered ids", 100_000),
        number("--rounds", "turns of each node at each query and workload", 15),
    ],
)
