"""The data of the suite `wide`: two fleets that have the same tables but different shapes.

DuckDB computes the rows from hashes, so that every run has the same ones. Devices fall silent, omit
fields and change a tag. The lines for alluvium are written from DuckDB's tables.
"""

import dataclasses
import datetime
from pathlib import Path

from suite.compare.oracle import DuckDb, to_milliseconds
from suite.compare.queries import DAY, HOUR, MINUTE
from suite.compare.stream import LATE, REPEATED

TAGS = ["device_id", "model", "region", "firmware"]
TABLES = {
    "readings": dict.fromkeys(TAGS, "VARCHAR")
    | dict.fromkeys(["speed", "battery", "temp", "voltage", "power", "km", "lat", "lon"], "DOUBLE")
    | dict.fromkeys(["rssi", "bytes_sent"], "BIGINT")
    | {"charging": "BOOLEAN", "status": "VARCHAR", "message": "VARCHAR"},
    "events": {"device_id": "VARCHAR", "kind": "VARCHAR", "severity": "BIGINT"},
}
# The attribute table. It lacks one device in 50.
DEVICES = {
    "device_id": "VARCHAR",
    "owner": "VARCHAR",
    "plan": "VARCHAR",
    "zone": "VARCHAR",
    "speed_limit": "DOUBLE",
}
REGIONS = [
    "eu-north",
    "eu-south",
    "eu-west",
    "us-east",
    "us-west",
    "ap-east",
    "ap-south",
    "af-west",
]
ZONES = ["Europe/Berlin", "Europe/London", "America/New_York", "Asia/Kolkata", "Asia/Tokyo"]
PROBLEMS = ["timeout", "overheat", "checksum", "low voltage", "no fix"]
MODELS = 12
DEVICES_PER_OWNER = 20
# The share of the reports that a device sends. It is silent for the others.
REPORTED = 0.8

MACROS = """
    CREATE TEMP MACRO pick(n, a, b, salt) AS (hash(hash(a, salt) // 7, b) // 7 % n)::BIGINT;
    CREATE TEMP MACRO share(a, b, salt) AS pick(1000000, a, b, salt) / 1e6"""
# `power` never repeats within a device, so that `arg_max` has one correct answer. `bytes_sent`
# resets. A new firmware sorts before the old one, so the series of a device are not in time order.
READINGS = """
    CREATE TABLE readings AS
    WITH reports AS (
        SELECT d, n, pick(20, d, (n + d) // 7, 1) AS activity,
            (n + pick(200, d, 0, 2)) % 200 AS cycle,
            CASE WHEN activity < 8 OR cycle >= 160 THEN 0
                 ELSE round(activity * 6 - 30 + 45 * share(d, n, 3), 1) END AS speed
        FROM range($devices) AS devices(d), range($reports) AS numbers(n)
        WHERE n = d % $reports OR share(d, (n + d) // (3 + d % 9), 4) < $reported)
    SELECT make_timestamp(1000 * ($start_ms + n * $interval_ms + pick($interval_ms // 2, d, 0, 5)
                                  + pick($interval_ms // 50 + 1, d, n, 6))) AS time,
        printf('%s-%06d', $prefix, d) AS device_id,
        printf('m%02d', pick($models, d, 0, 7)) AS model,
        $regions[1 + pick(len($regions), d, 0, 8)] AS region,
        CASE WHEN d % 20 = 3 AND n > pick($reports, d, 0, 9) THEN '2.10'
             ELSE '2.' || (7 + d % 3) END AS firmware,
        speed,
        round(CASE WHEN cycle < 160 THEN 100 - cycle * 0.58 ELSE 7 + (cycle - 160) * 2.3 END, 1)
            ::DOUBLE AS battery,
        CASE WHEN pick(10, d, n, 10) > 0 THEN
            round(15 + d % 11 + 6 * sin(n / 90 + d) + speed / 12 + 4 * share(d, n, 11), 1)
        END AS temp,
        CASE WHEN pick(10, d, n, 12) = 0 THEN round(11 + 3 * share(d, n, 13), 2) END AS voltage,
        (n * 618031 + pick(999983, d, 0, 14)) % 999983 / 1e3 AS power,
        round(pick(90000, d, 0, 15) + sum(speed) OVER device * $interval_ms / 3.6e6, 3) AS km,
        round(45 + 10 * share(d, 0, 16) + sin(km / 40) / 4, 5) AS lat,
        round(5 + 15 * share(d, 0, 17) + cos(km / 55) / 4, 5) AS lon,
        -50 - pick(45, d, n // 5, 18) - pick(16, d, n, 19) AS rssi,
        ((pick(1000000, d, 0, 20) + sum(pick(2000, d, n, 21)) OVER device) % 1000000)::BIGINT
            AS bytes_sent,
        cycle >= 160 AS charging,
        CASE WHEN pick(500, d, n // 3, 22) = 0 THEN 'fault' WHEN cycle >= 160 THEN 'charging'
             WHEN speed > 0 THEN 'moving' ELSE 'idle' END AS status,
        CASE WHEN pick(20, d, n, 23) = 0 THEN printf('E%03d %s in module %d',
            pick(200, d, n, 24), $problems[1 + pick(len($problems), d, n, 25)], pick(8, d, n, 26))
        END AS message
    FROM reports WINDOW device AS (PARTITION BY d ORDER BY n ROWS UNBOUNDED PRECEDING)
    ORDER BY d, n"""
EVENTS = """
    CREATE TABLE events AS
    SELECT time + INTERVAL 1 MILLISECOND AS time, device_id,
        ['alarm', 'door', 'reboot', 'update'][1 + pick(4, device_id, time, 1)] AS kind,
        1 + pick(5, device_id, time, 2) AS severity
    FROM readings WHERE pick(100, device_id, time, 3) = 0 ORDER BY device_id, time"""
ATTRIBUTES = """
    CREATE TABLE devices AS
    SELECT printf('%s-%06d', $prefix, d) AS device_id, 'owner-' || d % $owners AS owner,
        ['free', 'plus', 'pro'][1 + pick(3, d, 0, 27)] AS plan,
        $zones[1 + pick(len($zones), d, 0, 28)] AS zone,
        (80 + 10 * pick(5, d, 0, 29))::DOUBLE AS speed_limit
    FROM range($devices) AS devices(d) WHERE d % 50 <> 49 ORDER BY d"""


@dataclasses.dataclass(frozen=True)
class Fleet:
    """The shape of a data set. It has the attributes of a `Dataset` that the engines read."""

    name: str
    devices: int
    # The approximate number of readings.
    rows: int
    start_ms: int
    duration_s: int
    # The width of a chart's buckets, and of the periods of a report on each device.
    bucket_s: int
    period_s: int

    device_tag = "device_id"
    tables = TABLES

    @property
    def title(self) -> str:
        return f"Seven families of queries on {self.name}"

    @property
    def reports(self) -> int:
        """The number of times at which a device may report."""
        return max(2, round(self.rows / self.devices / REPORTED))

    @property
    def interval_ms(self) -> int:
        return 1000 * self.duration_s // self.reports

    @property
    def owners(self) -> int:
        return max(1, self.devices // DEVICES_PER_OWNER)

    @property
    def prefix(self) -> str:
        return self.name.removesuffix("s")

    def create_tables(self, oracle: DuckDb) -> None:
        oracle.execute(MACROS)
        identity = {"devices": self.devices, "prefix": self.prefix}
        schedule = {name: getattr(self, name) for name in ("reports", "start_ms", "interval_ms")}
        values = {"reported": REPORTED, "models": MODELS, "regions": REGIONS, "problems": PROBLEMS}
        oracle.execute(READINGS, identity | schedule | values)
        oracle.execute(EVENTS)
        oracle.execute(ATTRIBUTES, identity | {"owners": self.owners, "zones": ZONES})
        oracle.execute("CHECKPOINT")


def create_cars(rows: int, devices: int) -> Fleet:
    """Returns a few devices with many rows each. European summer time starts on the third day."""
    start_ms = to_milliseconds(datetime.datetime(2026, 3, 27))
    return Fleet("cars", max(1, devices // 10), rows, start_ms, 4 * DAY, HOUR, DAY)


def create_phones(rows: int, devices: int) -> Fleet:
    """Returns many devices with few rows each. The day changes in Berlin, and then in UTC."""
    start_ms = to_milliseconds(datetime.datetime(2026, 3, 27, 22))
    return Fleet("phones", devices * 10, rows, start_ms, 4 * HOUR, 10 * MINUTE, 2 * HOUR)


# Each function takes the number of rows, and `--devices`.
FLEETS = {"cars": create_cars, "phones": create_phones}


def select_lines(table: str) -> str:
    """Returns a query for the `time` and the `line` of each row. NULL fields are left out."""
    formats = {"BIGINT": "{} || 'i'", "VARCHAR": """'"' || {} || '"'"""}
    tags = []
    fields = []
    for name, kind in TABLES[table].items():
        if name in TAGS:
            tags.append(f"'{name}=' || {name}")
        else:
            fields.append(f"'{name}=' || {formats.get(kind, '{}').format(name)}")
    return f"""SELECT time, concat_ws(' ', concat_ws(',', '{table}', {", ".join(tags)}),
                   concat_ws(',', {", ".join(fields)}), epoch_ns(time)) AS line FROM {table}"""


def write_lines(oracle: DuckDb, path: Path) -> None:
    """Writes all rows in the order of their arrival, with some late and some repeated."""

    def is_among(share: float, salt: int) -> str:
        return f"hash(line, {salt}) % 1000000 < {share * 1e6}"

    def delayed(shortest_s: int, longest_s: int) -> str:
        return f"time + to_seconds({shortest_s} + hash(line) % {longest_s - shortest_s})"

    oracle.execute(
        f"""COPY (
            SELECT line FROM (
                SELECT line, unnest([
                    CASE WHEN {is_among(LATE[0], 1)} THEN {delayed(*LATE[1:])} ELSE time END,
                    CASE WHEN {is_among(REPEATED[0], 2)} THEN {delayed(*REPEATED[1:])} END
                ]) AS arrival
                FROM ({" UNION ALL ".join(map(select_lines, TABLES))}))
            WHERE arrival IS NOT NULL ORDER BY arrival
        ) TO '{path}' (FORMAT csv, HEADER false, DELIMITER '\t', QUOTE '', ESCAPE '')"""
    )
