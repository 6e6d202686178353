"""Each optimization that can be switched off, alone, on a query that it was made for.

Two nodes start on copies of the same files, one of them with the name of the optimization in
ALLUVIUM_DISABLED_OPTIMIZATIONS. They take turns, and their results must be equal. `off_to_on` has
the median ratios of the server's CPU time and of the latency: above 1, the optimization gains.
"""

import contextlib
import dataclasses

from suite.context import Case
from suite.fleet import simulate
from suite.node import Node, copy_data
from suite.options import number, subset
from suite.progress import step
from suite.timing import median_figures, take_turns

# The unflushed rows start at this time, long after those in files.
UNFLUSHED_START = "2026-06-01T00:00:00Z"
UNFLUSHED = f"phone WHERE time >= '{UNFLUSHED_START}'"
MINUTE = "date_bin(INTERVAL '1 minute', time)"
HOUR = "date_bin(INTERVAL '1 hour', time)"
TEN_MINUTES = "time >= '2026-01-01T00:10:00Z' AND time < '2026-01-01T00:20:00Z'"
LARGEST_CHANGE = """SELECT max(change) FROM (
    SELECT steps - lag(steps) OVER (PARTITION BY device_id ORDER BY time) AS change FROM phone)"""


@dataclasses.dataclass(frozen=True)
class Probe:
    """The query that measures an optimization."""

    sql: str
    # Whether the nodes receive rows that stay in their memtables.
    has_unflushed_rows: bool = False
    # Whether the optimization changes the files, so that each node needs its own.
    changes_files: bool = False


PROBES = {
    "attribute_joins": Probe(
        f"""SELECT owner, {HOUR}, avg(battery_pct) FROM phone JOIN owners USING (device_id)
            GROUP BY 1, 2 ORDER BY 1, 2"""
    ),
    "counted_percentiles": Probe(
        "SELECT region, quantile_cont(heart_rate, 0.95) FROM watch GROUP BY 1 ORDER BY 1"
    ),
    "device_groups": Probe("SELECT device_id, time FROM device_state(phone) ORDER BY 1 LIMIT 50"),
    "device_order": Probe(LARGEST_CHANGE),
    "disjoint_sources": Probe(
        f"SELECT {HOUR}, avg(cpu_temp) FROM phone GROUP BY 1 ORDER BY 1", has_unflushed_rows=True
    ),
    "encoded_runs": Probe(
        "SELECT device_id, max(cpu_temp) AS peak FROM phone GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10"
    ),
    "exact_filters": Probe("SELECT avg(cpu_temp) FROM phone WHERE time >= '2026-01-01T00:10:00Z'"),
    "field_filters": Probe(
        "SELECT count(*), avg(cpu_load), avg(steps), max(device_id) FROM phone WHERE cpu_temp > 42"
    ),
    "inline_scans": Probe("SELECT sum(cpu_temp * cpu_load) FROM phone"),
    "join_keys": Probe(
        """SELECT avg(cpu_temp) FROM phone
           WHERE device_id IN (SELECT device_id FROM owners ORDER BY device_id LIMIT 3)"""
    ),
    "latest_rows": Probe("SELECT device_id, last(cpu_temp, time) FROM phone GROUP BY 1 ORDER BY 1"),
    "local_groups": Probe(LARGEST_CHANGE),
    "page_cache": Probe(
        f"SELECT * FROM phone WHERE device_id = 'phone-000002' AND {TEN_MINUTES} ORDER BY time"
    ),
    "parallel_scan": Probe(f"SELECT {HOUR}, avg(cpu_temp) FROM phone GROUP BY 1 ORDER BY 1"),
    "run_joins": Probe(
        "SELECT count(*) FROM phone JOIN owners USING (device_id) WHERE cpu_temp > length(owner)"
    ),
    "scan_filters": Probe("SELECT * FROM phone ORDER BY cpu_temp DESC, time, device_id LIMIT 10"),
    "scan_partitions": Probe(f"SELECT {HOUR}, avg(cpu_temp) FROM phone GROUP BY 1 ORDER BY 1"),
    "series_filters": Probe("SELECT avg(cpu_temp) FROM phone WHERE device_id LIKE '%002'"),
    "small_queries": Probe(
        f"""SELECT {MINUTE}, avg(cpu_temp) FROM phone WHERE device_id = 'phone-000002'
            GROUP BY 1 ORDER BY 1"""
    ),
    "summaries": Probe("SELECT count(*), min(steps), max(steps) FROM phone"),
    "tiling": Probe(f"SELECT avg(cpu_temp) FROM phone WHERE {TEN_MINUTES}", changes_files=True),
    "time_sorts": Probe("SELECT time FROM phone ORDER BY time"),
    "two_levels": Probe(
        f"SELECT {HOUR}, count(DISTINCT device_id), avg(cpu_temp) FROM phone GROUP BY 1 ORDER BY 1"
    ),
    "unordered_groups": Probe(
        "SELECT device_id, max(cpu_temp) AS peak FROM phone GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10",
        has_unflushed_rows=True,
    ),
    "unsorted_memtables": Probe(f"SELECT avg(cpu_temp) FROM {UNFLUSHED}", has_unflushed_rows=True),
}


@contextlib.contextmanager
def start_without(context, disabled, copy_of=None):
    """Yields a ready node that has all optimizations except the one named `disabled`."""
    with Node(context, "--shards=2", copy_of=copy_of) as node:
        node.environment["ALLUVIUM_DISABLED_OPTIMIZATIONS"] = disabled
        node.start()
        yield node


def build_files(context, lines, disabled=""):
    """Returns a data directory with the compacted lines and an attribute table."""
    directory = context.directory / f"files-{disabled}"
    with start_without(context, disabled) as node:
        node.load(lines)
        node.sql("CREATE ATTRIBUTE TABLE owners (device_id TAG, owner TEXT)")
        node.sql("INSERT INTO owners SELECT device_id, region FROM latest(phone)")
        node.compact()
        node.stop()
        copy_data(node.data, directory)
    return directory


def time_probe(probe, nodes, arguments):
    """Returns the figures of the nodes `on` and `off`, and their ratios."""

    def take_turn(state, _):
        node = nodes[state]
        figures, results = node.time_requests(node.sql, [probe.sql] * arguments.requests)
        return figures, results[-1]

    turns = take_turns(nodes, take_turn, arguments.rounds, warm_up=1)
    turns["off_to_on"] = [
        {figure.removesuffix("_ms"): off[figure] / on[figure] for figure in on}
        for on, off in zip(turns["on"], turns["off"], strict=True)
    ]
    return {state: median_figures(figures) for state, figures in turns.items()}


def measure(context):
    arguments = context.arguments
    with step(f"loading {arguments.rows:,} rows"):
        binary = context.build.binary
        lines = simulate(binary, context.directory / "lines.lp", arguments.devices, arguments.rows)
        flags = ["--kinds", "phone", "--start", UNFLUSHED_START]
        unflushed = context.directory / "unflushed.lp"
        simulate(binary, unflushed, arguments.devices, arguments.rows // 20, *flags)
        files = build_files(context, lines)

    results = {}
    for name in arguments.switches:
        probe = PROBES[name]
        with step(name), contextlib.ExitStack() as cleanup:
            other_files = build_files(context, lines, name) if probe.changes_files else files
            nodes = {
                "on": cleanup.enter_context(start_without(context, "", files)),
                "off": cleanup.enter_context(start_without(context, name, other_files)),
            }
            for node in nodes.values():
                if probe.has_unflushed_rows:
                    node.load(unflushed)
                # After a start, the last-value cache is loaded in the background.
                node.sql("SELECT count(*) FROM latest(phone)")
                node.wait_until_idle()
            results[name] = time_probe(probe, nodes, arguments)
    return results


CASE = Case(
    __doc__,
    measure,
    [
        subset("--switches", "optimizations to measure", PROBES),
        number(
            "--rows", "rows in files; a twentieth as many are unflushed", 5_000_000, minimum=100
        ),
        number("--devices", "simulated phones and watches", 2000, minimum=4),
        number("--rounds", "turns of each node", 9),
        number("--requests", "requests of one turn", 3),
    ],
)
