"""The server's CPU time for queries about the present, with a week and a year of daily files."""

import contextlib

from suite.process import expect
from suite.scale.curve import ScaleCase
from suite.scale.present_case import DEVICE, OF_DEVICE, Sensors, normalize
from suite.timing import turn_order

DAYS = (7, 365)
DEVICES = 150
# Each of the two shards gets more than 16,384 rows per day, so that every day keeps its own files.
ROWS_PER_DAY = DEVICES * 288
REQUESTS_PER_TURN = 20
QUERIES = {
    "last point": f"SELECT * FROM m WHERE {OF_DEVICE} ORDER BY time DESC LIMIT 1",
    "count(*)": "SELECT count(*) AS n FROM m",
    "max(time)": "SELECT max(time) AS time FROM m",
    "latest()": "SELECT * FROM latest(m)",
    "device_state()": "SELECT * FROM device_state(m)",
}


def expected_results(sensors, days):
    """Returns the correct rows of each query. Other columns are ignored."""
    latest = [
        {"device_id": row.device_id, "time": row.time_ns, "temp": row.temp}
        for row in sensors.list_rows(DAYS[-1] - 1, [sensors.ticks_per_day - 1])
    ]
    return {
        "last point": [row for row in latest if row["device_id"] == DEVICE],
        "count(*)": [{"n": days * sensors.ticks_per_day * sensors.devices}],
        "max(time)": [{"time": latest[0]["time"]}],
        "latest()": latest,
        "device_state()": latest,
    }


def time_queries(node, expected):
    """Returns the CPU milliseconds of each query. Raises BenchmarkError for a wrong result."""
    cpu_ms = {}
    for name, sql in QUERIES.items():
        figures, results = node.time_requests(node.sql, [sql] * REQUESTS_PER_TURN)
        columns = list(expected[name][0])
        expect(name, normalize(results[-1], columns), normalize(expected[name], columns))
        cpu_ms[name] = figures["cpu_ms"]
    return cpu_ms


def measure(run):
    sensors = Sensors(DEVICES, run.scaled(ROWS_PER_DAY, minimum=1))
    points = [point for curve in run.curves.values() for point in curve]

    with contextlib.ExitStack() as cleanup:
        nodes = [cleanup.enter_context(run.create_node(point.build, shards=2)) for point in points]
        for point, node in zip(points, nodes, strict=True):
            with run.working_on(point, "loading"):
                node.start()
                sensors.load_days(node, range(DAYS[-1] - point.size, DAYS[-1]))
                point.add(files=node.count("system.files"))

        # Round 0 warms the caches.
        for number in range((run.context.arguments.rounds or run.case.rounds) + 1):
            for point, node in turn_order(zip(points, nodes, strict=True), number):
                if not point.error:
                    with run.working_on(point, f"round {number}"):
                        cpu_ms = time_queries(node, expected_results(sensors, point.size))
                        if number > 0:
                            point.add(**cpu_ms)


def ratios(run):
    for name in QUERIES:
        yield from run.growth_rows(name)


YEAR = ScaleCase(
    "Queries about the present after a week and a year",
    "days",
    DAYS,
    {name: f"{name} in CPU-ms" for name in QUERIES} | {"files": "files"},
    measure,
    ratios,
    rounds=9,
    has_fixed_sizes=True,
)
