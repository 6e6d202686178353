"""Bytes per row after COMPACT for each kind of device, against ClickHouse with tuned codecs.

The data sets are a day of the simulator's devices, sensors that measure in 32-bit floats, and
random 64-bit floats. alluvium counts whole files. ClickHouse counts only its columns, each with the
best of four codecs, and stores the 32-bit values as Float32.

    to_clickhouse     the bytes of alluvium to those; the summary leaves out the random floats
    to_baseline       the bytes to those of --against
    scan_to_baseline  the same for the time to read every numeric field after a restart
"""

import contextlib
import math
import random
import statistics
import struct
import types

from suite import fleet
from suite.compare.peers import install_clickhouse
from suite.contestants import ALLUVIUM, BASELINE, DUCKDB
from suite.context import Case
from suite.install import TOOLS
from suite.node import start_node
from suite.options import number, subset
from suite.progress import step
from suite.server import DATABASE
from suite.timing import paired_ratios, take_turns

KINDS = ["phone", "watch", "car", "fridge", "tv"]
SINGLE, RANDOM = "single", "random"
INTERVAL_S = 10
# An accelerometer with 16 bits for 4 g, in m/s².
ACCELERATION_STEP = 4 * 9.80665 / 2**16


def single(value):
    return struct.unpack("f", struct.pack("f", value))[0]


def measure_in_32_bits(rng, device, seconds):
    """Returns rounded readings, scaled counts and computed values, all widened from 32 bits."""
    phase = 2 * math.pi * seconds / 86_400 + device
    celsius = 21 + 3 * math.sin(phase) + rng.gauss(0, 0.05)
    fields = {
        "celsius": round(celsius, 2),
        "humidity": round(45 - 8 * math.sin(phase) + rng.gauss(0, 0.2), 1),
        "pascal": 101_300 + 150 * math.sin(phase / 3) + rng.gauss(0, 2),
        "acceleration": round(rng.gauss(16_384, 40)) * ACCELERATION_STEP,
        "volts": round(3.9 - seconds / 1e6 + rng.gauss(0, 0.002), 3),
    }
    return {name: single(value) for name, value in fields.items()}


def measure_at_random(rng, *_):
    return {name: rng.random() for name in "abc"}


def generate(name, path, context):
    arguments = context.arguments
    if name in KINDS:
        size = arguments.devices, arguments.rows
        return fleet.simulate(context.build.binary, path, *size, "--kinds", name)

    rng = random.Random(0)
    read_sensors = measure_in_32_bits if name == SINGLE else measure_at_random

    def line(row):
        report, device = divmod(row, arguments.devices)
        fields = read_sensors(rng, device, report * INTERVAL_S)
        text = ",".join(f"{field}={value!r}" for field, value in fields.items())
        time = fleet.START_NS + report * INTERVAL_S * fleet.SECOND_NS
        return f"{name},device_id=sensor-{device:06} {text} {time}"

    return fleet.write_lines(path, map(line, range(arguments.rows)))


def copy_to_clickhouse(node, clickhouse, table):
    """Copies the rows of `table`, and returns the DuckDB type of each tag and field."""
    import pyarrow

    from suite.compare.oracle import DuckDb

    _, body = node.request("POST", "/sql", f"SELECT * FROM {table}", db=DATABASE, format="arrow")
    with contextlib.closing(DuckDb(DUCKDB)) as oracle:
        rows = oracle.connection.from_arrow(pyarrow.ipc.open_stream(body).read_all())
        rows.create(table)
        columns = dict(zip(rows.columns[1:], map(str, rows.types[1:]), strict=True))
        if table == SINGLE:
            columns = {name: kind.replace("DOUBLE", "FLOAT") for name, kind in columns.items()}

        dataset = types.SimpleNamespace(tables={table: columns}, device_tag="device_id")
        clickhouse.load_tables(dataset, oracle)
    return columns


def scan_to_baseline(nodes, table, columns, rounds):
    numbers = [name for name, kind in columns.items() if kind not in ("VARCHAR", "BOOLEAN")]
    means = ", ".join(f'avg("{name}")' for name in numbers)
    sql = f"SELECT date_trunc('hour', time) AS hour, {means} FROM {table} GROUP BY 1 ORDER BY 1"

    def scan(name, _):
        nodes[name].stop()
        nodes[name].start()
        return nodes[name].sql(sql)

    seconds = take_turns([ALLUVIUM, BASELINE], scan, rounds)
    return statistics.median(paired_ratios(seconds[ALLUVIUM], seconds[BASELINE]))


def measure_data_set(context, clickhouse, name):
    rows = context.arguments.rows
    with contextlib.ExitStack() as cleanup:
        path = generate(name, context.directory / "lines.lp", context)
        nodes = {}
        for build in context.builds:
            node = nodes[build.name] = cleanup.enter_context(start_node(context, build=build))
            node.load(path)
            node.compact()

        size = nodes[ALLUVIUM].parquet_bytes()
        columns = copy_to_clickhouse(nodes[ALLUVIUM], clickhouse, name)
        tuned = clickhouse.tuned_bytes(name)
        result = {
            "bytes_per_row": size / rows,
            "clickhouse_bytes_per_row": tuned / rows,
            "to_clickhouse": size / tuned,
        }
        if BASELINE in nodes:
            result["to_baseline"] = size / nodes[BASELINE].parquet_bytes()
            rounds = context.arguments.rounds
            result["scan_to_baseline"] = scan_to_baseline(nodes, name, columns, rounds)
        return result


def measure(context):
    # Other cases do not need PyArrow.
    from suite.compare.clickhouse import ClickHouse

    results = {}
    with contextlib.ExitStack() as cleanup:
        directory = cleanup.enter_context(context.scratch()).directory
        clickhouse = ClickHouse(directory / "clickhouse", *install_clickhouse(TOOLS))
        cleanup.callback(clickhouse.close)
        for name in context.arguments.data:
            with step(f"storing {name}"), context.scratch() as scratch:
                results[name] = measure_data_set(scratch, clickhouse, name)

    ratios = [result["to_clickhouse"] for name, result in results.items() if name != RANDOM]
    if ratios:
        mean = statistics.geometric_mean(ratios)
        results["to_clickhouse"] = {"geometric_mean": mean, "worst": max(ratios)}
    return {"size": results}


CASE = Case(
    __doc__,
    measure,
    [
        subset("--data", "data sets", [*KINDS, SINGLE, RANDOM]),
        number("--rows", "rows of each data set", 864_000),
        number("--devices", f"devices, which report every {INTERVAL_S} s", 100),
        number("--rounds", "scans of each build", 7),
    ],
    compares_builds=True,
    needs_packages=True,
)
