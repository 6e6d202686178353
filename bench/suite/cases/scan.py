"""A daily average over several times the page cache, against DuckDB on the same Parquet files.

The engines take turns, and their results must be equal. A dashboard of a few devices is refreshed
before and after the scans, which should not evict its pages.

    ratio_to_duckdb        the latency of the scan to that of DuckDB
    dashboard_hit_share    the share of the dashboard's pages that were in the page cache
"""

from suite.contestants import ALLUVIUM, DUCKDB
from suite.context import Case
from suite.node import start_node
from suite.options import number
from suite.progress import step
from suite.scale.present_case import Sensors
from suite.timing import medians, take_turns, timed

DAYS = 30
# The size of a decoded value. The scan also reads the times.
VALUE_BYTES = 8
SCAN = "SELECT date_trunc('day', time) AS day, avg(temp) AS mean FROM m GROUP BY 1 ORDER BY 1"
# The dashboard has its own field, so that the scan cannot load its pages again.
PANEL = (
    "SELECT date_bin(INTERVAL '1 hour', time), avg(humidity) FROM m "
    "WHERE device_id = 'd{:05}' AND time >= '2026-01-15' AND time < '2026-01-16' GROUP BY 1"
)
PANELS = 5
WARM_UP_REFRESHES = 3


def refresh_dashboard(node, devices):
    """Runs all panels, and returns the share of their pages that were cached."""
    before = node.metrics()
    for panel in range(PANELS):
        node.sql(PANEL.format(panel * devices // PANELS))
    after = node.metrics()

    hits = after["page_cache_hits_total"] - before["page_cache_hits_total"]
    misses = after["page_cache_misses_total"] - before["page_cache_misses_total"]
    return hits / max(1, hits + misses)


def measure(context):
    # Other cases do not need DuckDB.
    from suite.compare.oracle import DuckDb

    arguments = context.arguments
    cache_bytes = arguments.rows * VALUE_BYTES // arguments.multiple
    with start_node(context, "--shards=2", f"--page-cache-bytes={cache_bytes}") as node:
        with step(f"loading {arguments.rows:,} rows"):
            Sensors(arguments.devices, arguments.rows / DAYS).load_days(node, range(DAYS))
            rows = node.count("m")
            duckdb = DuckDb(DUCKDB)
            duckdb.attach_files(node.list_files())

        def scan(engine, _):
            if engine == DUCKDB:
                seconds, days = timed(duckdb.execute, f"SELECT mean FROM ({SCAN}) ORDER BY day")
                return seconds, [mean for (mean,) in days]
            seconds, days = node.sql(SCAN)
            return seconds, [day["mean"] for day in days]

        with step("timing the scan"):
            for _ in range(WARM_UP_REFRESHES):
                share_before = refresh_dashboard(node, arguments.devices)
            seconds = medians(take_turns([DUCKDB, ALLUVIUM], scan, arguments.rounds, warm_up=1))
            share_after = refresh_dashboard(node, arguments.devices)

    return {
        "rows": rows,
        "page_cache_bytes": cache_bytes,
        "duckdb_seconds": seconds[DUCKDB],
        "alluvium_seconds": seconds[ALLUVIUM],
        "ratio_to_duckdb": seconds[ALLUVIUM] / seconds[DUCKDB],
        "dashboard_hit_share": {"before": share_before, "after": share_after},
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", f"rows in {DAYS} days", 50_000_000),
        number("--devices", "devices", 1200),
        number("--multiple", "size of the scanned values, in page caches", 4),
        number("--rounds", "runs on each engine", 7),
    ],
    needs_packages=True,
)
