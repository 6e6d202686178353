"""An hourly average by an attribute against one by a tag, and the map's query against `latest()`.

Each device has the same group in a tag and in an attribute table, so both averages are equal. The
map's query is that of the console for the whole world. It is compared with a query that returns the
latest position of every device as Arrow, which is the cheapest format, and as JSON, which a browser
would have to fetch.

    attribute_to_tag    the time of the average by the attribute to that by the tag
    map_to_latest       the time of the map's query to that of `latest()` as Arrow
"""

import random

from suite.context import Case
from suite.fleet import SECOND_NS, START_NS, simulate, write_lines
from suite.node import start_node
from suite.options import number
from suite.process import expect
from suite.progress import step
from suite.server import DATABASE
from suite.timing import medians, take_turns

AVERAGES = {
    "tag": "SELECT region AS name, time_bucket('1h', time) AS hour, avg(battery_pct) AS mean "
    "FROM phone GROUP BY 1, 2 ORDER BY 1, 2",
    "attribute": "SELECT owner AS name, time_bucket('1h', time) AS hour, avg(battery_pct) AS mean "
    "FROM phone JOIN owners USING (device_id) GROUP BY 1, 2 ORDER BY 1, 2",
}
POSITIONS = {
    "latest": "SELECT device_id, time, lat, lon FROM latest(car)",
    "map": """
        SELECT count(*) AS devices, min(device) AS device, avg(lat) AS lat, avg(lon) AS lon,
          min(lat) AS south, min(lon) AS west, max(lat) AS north, max(lon) AS east
        FROM (
          SELECT device, last(lat, time) AS lat, last(lon, time) AS lon
          FROM (SELECT device_id AS device, time AS time, lat AS lat, lon AS lon FROM car)
          WHERE device IS NOT NULL AND lat IS NOT NULL AND lon IS NOT NULL
          GROUP BY device) p
        WHERE lat BETWEEN -90 AND 90 AND (lat <> 0 OR lon <> 0)
          AND (lon BETWEEN -180 AND 180 OR lon BETWEEN -180 AND -180)
        GROUP BY geohash(p.lat, p.lon, 2)""",
}
REPORTS_PER_CAR = 10


def measure_join(context):
    arguments = context.arguments
    with step("loading phones"), start_node(context) as node:
        path = context.directory / "lines.lp"
        simulate(context.build.binary, path, arguments.devices, arguments.rows, "--kinds", "phone")
        node.load(path)
        node.sql("CREATE ATTRIBUTE TABLE owners (device_id TAG, owner TEXT)")
        node.sql("INSERT INTO owners SELECT device_id, region FROM latest(phone)")
        node.compact()

        seconds = take_turns(
            AVERAGES, lambda name, _: node.sql(AVERAGES[name]), arguments.rounds, warm_up=1
        )
    ms = {name: 1000 * median for name, median in medians(seconds).items()}
    return {"average_ms": ms, "attribute_to_tag": ms["attribute"] / ms["tag"]}


def car_lines(cars):
    rng = random.Random(1)
    for report in range(REPORTS_PER_CAR):
        for car in range(cars):
            position = f"lat={rng.uniform(-60, 70):.5f},lon={rng.uniform(-180, 180):.5f}"
            yield f"car,device_id=car-{car} {position} {START_NS + report * 60 * SECOND_NS}"


def measure_map(context):
    cars = context.arguments.cars
    with step("loading cars"), start_node(context) as node:
        node.load(write_lines(context.directory / "lines.lp", car_lines(cars)))
        node.compact()
        cells = node.rows(POSITIONS["map"])
        expect("the devices on the map", sum(cell["devices"] for cell in cells), cars)

        def run(name, _):
            query, _, encoding = name.partition("_")
            parameters = {"db": DATABASE, "format": encoding or "arrow", "q": POSITIONS[query]}
            return node.request("POST", "/sql", **parameters)[0], None

        seconds = take_turns([*POSITIONS, "latest_json"], run, context.arguments.rounds, warm_up=1)
    ms = {name: 1000 * median for name, median in medians(seconds).items()}
    return {"positions_ms": ms, "cells": len(cells), "map_to_latest": ms["map"] / ms["latest"]}


CASE = Case(
    __doc__,
    lambda context: measure_join(context) | measure_map(context),
    [
        number("--rows", "rows of the phones", 10_000_000),
        number("--devices", "simulated phones", 10_000),
        number("--cars", "devices on the map", 100_000),
        number("--rounds", "runs of each query", 15),
    ],
)
