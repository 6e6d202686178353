"""A panel of one device in many spellings, with literals that change in every request.

The panel shows the hourly averages of one day. All spellings and builds take turns, and every
result is checked. Each spelling reports the server's CPU time and the latency of a request, and the
share of its requests that the plan cache served.

    slowest_to_fastest_filter    the CPU time of the slowest spelling of the filter to the fastest
    slowest_to_fastest           the same with other buckets, parameters and protocols
"""

import contextlib
import datetime
import functools
import json
import random
import statistics
import time

from suite.context import Case
from suite.fleet import SECOND_NS, write_lines
from suite.node import start_node
from suite.options import number
from suite.process import BenchmarkError
from suite.progress import step
from suite.server import DATABASE
from suite.timing import is_close, median_figures, take_turns, timed

DAYS = 7
DAY_S = 86_400
INTERVAL_S = 300
TICKS_PER_HOUR = 3600 // INTERVAL_S
TICKS_PER_DAY = DAY_S // INTERVAL_S
# Rows are in the middle of their intervals, so a bound can move this far and select the same rows.
MAX_JITTER_S = 60

DEVICE = "device_id = '{device}'"
WINDOW = "time >= '{start}' AND time < '{stop}'"


def panel(times=WINDOW, devices=DEVICE, bucket="date_bin(INTERVAL '1 hour', time)"):
    return (
        f"SELECT {bucket} AS bucket, avg(v) AS value FROM m "
        f"WHERE {devices} AND {times} GROUP BY 1 ORDER BY 1"
    )


FILTERS = {
    "comparisons": panel(),
    "between": panel("time BETWEEN '{start}' AND '{stop}'"),
    "typed_literals": panel("time >= TIMESTAMP '{start}' AND time < TIMESTAMP '{stop}'"),
    "casts": panel("time >= '{start}'::timestamptz AND time < CAST('{stop}' AS TIMESTAMP)"),
    "now": panel("time >= now() - INTERVAL '{age_ms} milliseconds' AND time <= now()"),
    "to_timestamp": panel("time >= to_timestamp({start_s}) AND time < to_timestamp({stop_s})"),
    "epoch": panel("extract(epoch FROM time) BETWEEN {start_s} AND {stop_s}"),
    "date_trunc": panel("date_trunc('day', time) = '{day}'"),
    "number": panel(WINDOW + " AND v > {minimum}"),
    "in_list": panel(devices="device_id IN ('{device}', '{other_device}')"),
}
SPELLINGS = FILTERS | {
    "gap_filling": panel(bucket="time_bucket_gapfill('1h', time)"),
    "grafana_bucket": panel(
        "time BETWEEN '{start}' AND '{stop}'",
        bucket="floor(extract(epoch FROM time) / 3600) * 3600",
    ),
    "http_params": panel("time >= $start AND time < $stop", "device_id = $device"),
    "postgres_simple": panel(),
    "postgres_prepared": panel("time >= %s AND time < %s", "device_id = %s"),
}


def value_of(device, tick):
    return (device * 31 + tick * 17) % 997 / 8


def generate_lines(devices, first_s):
    for tick in range(DAYS * TICKS_PER_DAY):
        time_ns = (first_s + tick * INTERVAL_S + INTERVAL_S // 2) * SECOND_NS
        for device in range(devices):
            yield f"m,device_id=d{device} v={value_of(device, tick)} {time_ns}"


def to_datetime(seconds):
    return datetime.datetime.fromtimestamp(seconds, datetime.UTC)


class Request:
    """One request of a spelling, with random literals, and its correct averages."""

    def __init__(self, spelling, devices, first_s, rng):
        self.template = SPELLINGS[spelling]
        # Only the last day has no rows between its end and now.
        day = DAYS - 1 if spelling == "now" else rng.randrange(DAYS)
        day_s = first_s + day * DAY_S
        self.start_s = day_s + rng.uniform(1, MAX_JITTER_S)
        self.stop_s = day_s + DAY_S - rng.uniform(1, MAX_JITTER_S)
        pair = rng.sample(range(devices), 2)
        minimum = round(rng.uniform(0, 1), 4)
        self.literals = {
            "device": f"d{pair[0]}",
            "other_device": f"d{pair[1]}",
            "day": to_datetime(day_s).date(),
            "minimum": minimum,
        }
        for name, seconds in [("start", self.start_s), ("stop", self.stop_s)]:
            text = to_datetime(seconds).isoformat(timespec="milliseconds")
            self.literals |= {name: text.replace("+00:00", "Z"), f"{name}_s": int(seconds)}

        self.expected = []
        for first in range(day * TICKS_PER_DAY, (day + 1) * TICKS_PER_DAY, TICKS_PER_HOUR):
            values = (
                value_of(device, tick)
                for device in (pair if spelling == "in_list" else pair[:1])
                for tick in range(first, first + TICKS_PER_HOUR)
            )
            self.expected.append(
                statistics.fmean(v for v in values if spelling != "number" or v > minimum)
            )

    def text(self):
        age_ms = round(1000 * (time.time() - self.start_s))
        return self.template.format(**self.literals, age_ms=age_ms)


def send(node, postgres, spelling, request):
    """Returns the seconds that a request took, and its averages."""
    if spelling.startswith("postgres"):
        values = None
        if spelling == "postgres_prepared":
            values = [
                request.literals["device"],
                *map(to_datetime, [request.start_s, request.stop_s]),
            ]
        # Without values and preparation, psycopg uses the simple query protocol.
        execute = functools.partial(postgres.execute, prepare=bool(values))
        seconds, cursor = timed(execute, request.text(), values)
        return seconds, [value for _, value in cursor]

    parameters = {"db": DATABASE, "q": request.text()}
    if spelling == "http_params":
        names = ("device", "start", "stop")
        parameters["params"] = json.dumps({name: request.literals[name] for name in names})
    seconds, rows = node.request_json("POST", "/sql", **parameters)
    return seconds, [row.get("value") for row in rows]


def time_spelling(node, postgres, spelling, requests):
    """Returns the figures of one turn. Raises BenchmarkError for a wrong result."""
    figures, results = node.time_plans(functools.partial(send, node, postgres, spelling), requests)
    for request, averages in zip(requests, results, strict=True):
        if not is_close(averages, request.expected):
            raise BenchmarkError(f"wrong result of {node.name} for {request.text()}: {averages}")
    return figures


def summarize(figures):
    """Returns the results of a build, given the figures of each spelling."""
    results = {"spellings": figures}
    for suffix, names in [("_filter", FILTERS), ("", SPELLINGS)]:
        cpu_ms = {name: figures[name]["cpu_ms"] for name in names}
        results[f"slowest{suffix}"] = max(cpu_ms, key=cpu_ms.get)
        results[f"slowest_to_fastest{suffix}"] = max(cpu_ms.values()) / min(cpu_ms.values())
    return results


def measure(context):
    arguments = context.arguments
    first_s = (int(time.time()) // DAY_S - DAYS) * DAY_S
    clients = {}

    def take_turn(contestant, index):
        build, spelling = contestant
        rng = random.Random(f"{spelling} {index}")
        requests = [
            Request(spelling, arguments.devices, first_s, rng) for _ in range(arguments.requests)
        ]
        return time_spelling(*clients[build], spelling, requests), None

    with context.scratch() as scratch, contextlib.ExitStack() as cleanup:
        lines = generate_lines(arguments.devices, first_s)
        path = write_lines(scratch.directory / "lines.lp", lines)
        for build in context.builds:
            with step(f"loading {build.name}"):
                flags = ["--shards=2", "--pg-listen=127.0.0.1:0"]
                node = cleanup.enter_context(start_node(context, *flags, build=build))
                node.load(path)
                node.compact()
            clients[build] = node, cleanup.enter_context(node.postgres())

        with step("timing the spellings"):
            contestants = [(build, spelling) for spelling in SPELLINGS for build in clients]
            turns = take_turns(contestants, take_turn, arguments.rounds, warm_up=1)

    return {
        context.label(build): summarize(
            {spelling: median_figures(turns[build, spelling]) for spelling in SPELLINGS}
        )
        for build in context.builds
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--devices", "devices, which report every five minutes for a week", 200, minimum=2),
        number("--rounds", "turns of each spelling", 9),
        number("--requests", "requests of one turn", 30),
    ],
    compares_builds=True,
    needs_packages=True,
)
