"""The suites without writes between their queries: the lines of each one, and its queries."""

import dataclasses
import functools
import pathlib
from collections.abc import Callable

from suite import fleet
from suite.compare import dashboard_queries, iot_queries, trucks
from suite.compare.queries import DAY, count_values

FLEET_TAGS = dict.fromkeys(["device_id", "model", "os", "region"], "VARCHAR")
FLEET_TABLES = {
    "phone": FLEET_TAGS
    | dict.fromkeys(["battery_pct", "cpu_temp", "cpu_load", "lat", "lon"], "DOUBLE")
    | dict.fromkeys(["mem_free_mb", "signal_dbm", "steps"], "BIGINT")
    | dict.fromkeys(["charging", "screen_on"], "BOOLEAN"),
    "watch": FLEET_TAGS
    | dict.fromkeys(["battery_pct", "spo2", "skin_temp", "hrv_ms"], "DOUBLE")
    | dict.fromkeys(["calories", "altitude_m"], "DOUBLE")
    | dict.fromkeys(["heart_rate", "steps", "stress"], "BIGINT")
    | {"workout": "BOOLEAN"},
}


@dataclasses.dataclass(frozen=True)
class Write:
    """A file of lines and the way in which it is sent."""

    path: pathlib.Path
    lines_per_request: int = 5000
    connections: int = 2


@dataclasses.dataclass(frozen=True)
class Dataset:
    title: str
    # The file with all lines.
    path: pathlib.Path
    rows: int
    devices: int
    # The tag that identifies a device.
    device_tag: str
    # The DuckDB type of each column of each table.
    tables: dict
    # The queries that show whether a load is complete.
    checks: list
    # The same lines as in `path`. The last write is timed, and the others warm the server up.
    writes: list
    queries: list
    # Returns the parameters of the queries, given the number of a round and a random generator.
    choose_parameters: Callable
    # Whether some rows are sent more than once.
    has_repeats: bool = False


def simulate(title, path, binary, rows, devices, interval_s):
    """Returns the lines of simulated phones and watches, with the dashboard queries."""
    interval = f"{max(1, int(interval_s * 1000))}ms"
    fleet.simulate(binary, path, devices, rows, "--interval", interval)
    return Dataset(
        title,
        path,
        rows,
        devices,
        device_tag="device_id",
        tables=FLEET_TABLES,
        checks=[count_values(table, "battery_pct") for table in FLEET_TABLES],
        writes=[Write(path)],
        queries=dashboard_queries.QUERIES,
        choose_parameters=functools.partial(dashboard_queries.choose_parameters, devices),
    )


def generate_day(path, binary, rows, devices):
    interval_s = min(10, 0.99 * DAY * devices / rows)
    return simulate("Dashboard queries within one day", path, binary, rows, devices, interval_s)


def generate_month(path, binary, rows, devices):
    rows, devices = rows // 5, max(10, devices // 50)
    interval_s = 30 * DAY * devices / rows
    return simulate("Dashboard queries over 30 days", path, binary, rows, devices, interval_s)


def generate_percentile(path, binary, rows, devices):
    return dataclasses.replace(
        generate_day(path, binary, rows, devices),
        title="An approximate percentile",
        queries=[dashboard_queries.APPROXIMATE_PERCENTILE],
    )


def generate_iot(path, binary, rows, devices):
    count, written = max(8, devices // 100), 0
    with path.open("w") as file:
        for line in trucks.generate(count, rows // 5, fleet.START_NS, 2 * DAY):
            file.write(line)
            written += 1
    return Dataset(
        "TSBS iot queries over two days",
        path,
        written,
        count,
        device_tag="name",
        tables=trucks.TABLES,
        checks=[count_values("readings", "velocity"), count_values("diagnostics", "status")],
        writes=[Write(path)],
        queries=iot_queries.QUERIES,
        choose_parameters=functools.partial(iot_queries.choose_parameters, count),
    )


def generate_one_line(path, binary, rows, devices):
    dataset = simulate("One line per request", path, binary, rows // 25, devices, 10)
    bulk, *single = fleet.split_lines(path, [dataset.rows * 5 // 8, dataset.rows // 8, None])
    # The second write is a warm-up too: QuestDB creates WAL files for each concurrent connection.
    writes = [Write(bulk), *(Write(part, lines_per_request=1, connections=64) for part in single)]
    return dataclasses.replace(dataset, writes=writes, queries=[])


# Each function writes its lines to a path, given an alluvium binary, `--rows` and `--devices`.
SUITES = {
    "day": generate_day,
    "month": generate_month,
    "percentile": generate_percentile,
    "iot": generate_iot,
    "one-line": generate_one_line,
}
