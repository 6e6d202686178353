"""Tables with a random history of writes and deletes, in alluvium and in DuckDB.

DuckDB receives the expected last-write-wins rows, which are computed here. All tables have
`COLUMNS`, many tiny devices, a few larger ones, and rows without a device. Floats are multiples of
0.25, so their sums are exact in any order.
"""

import collections
import dataclasses
import datetime

import pyarrow

DATABASE = "fleet"
SCHEMA = pyarrow.schema(
    {
        "device_id": pyarrow.string(),
        "os": pyarrow.string(),
        "time": pyarrow.timestamp("s"),
        "n": pyarrow.int64(),
        "v": pyarrow.float64(),
        "ok": pyarrow.bool_(),
        "s": pyarrow.string(),
        # This field is NULL for thousands of rows at a time.
        "rare": pyarrow.float64(),
        # This counter is reset now and then.
        "km": pyarrow.uint64(),
    }
)
COLUMNS = SCHEMA.names
# Arrow stores up to 12 bytes within a view, and longer strings in a buffer.
STRINGS = ["", "eco", "Zone", "über", "a state with a long name", "a state with a longer name"]
DAY_S = 86_400
# Each period has three days, with a change of Europe's clocks on the second.
PERIODS = [
    int(datetime.datetime(2026, month, day, tzinfo=datetime.UTC).timestamp())
    for month, day in [(3, 28), (10, 24)]
]
# A batch has 8,192 rows.
LONG_DEVICE_ROWS = 24_000


@dataclasses.dataclass(frozen=True)
class Table:
    name: str
    # Whether a device can have several series. Otherwise, `os` is a field.
    has_os_tag: bool = True
    # Whether the series of a device can have rows with the same time.
    has_ties: bool = False
    # The devices that span several batches. None stands for the rows without a device.
    long_devices: tuple = ()

    @property
    def key(self):
        """The columns that identify a row."""
        return ["time", "device_id", "os"] if self.has_ties else ["time", "device_id"]


SHORT_TABLES = [Table("meter", has_os_tag=False), Table("phone"), Table("watch", has_ties=True)]
LONG_TABLES = [
    Table("long_phone", long_devices=("d2",)),
    Table("long_meter", has_os_tag=False, long_devices=("d1", "d2")),
    Table("long_watch", has_ties=True, long_devices=("d1", "d2", None)),
]


def random_times(rng, count):
    """Returns ascending times on a grid so coarse that rows lie exactly on the ends of frames."""
    step = 1800 if count < 200 else 10
    grid = [range(start, start + 3 * DAY_S, step) for start in PERIODS]
    positions = sorted(rng.sample(range(2 * len(grid[0])), count))
    return [grid[position // len(grid[0])][position % len(grid[0])] for position in positions]


def random_os(rng, device_number, progress):
    """Returns a tag that alternates, changes once, or is constant, depending on the device."""
    match device_number % 3:
        case 2:
            return rng.choice(["a", "a", "b", None])
        case 1:
            # The later series sorts first.
            return "b" if progress < 0.4 else "a"
        case _:
            return "a"


def random_fields(rng, previous, device_rows):
    """Returns all fields of a row. The states and the counter continue from `previous`."""
    is_steady = previous and rng.random() < 0.7
    return {
        "n": rng.randrange(-3, 8) if rng.random() < 0.95 else rng.randrange(8, 40),
        "v": rng.choice([1, -1]) * (rng.randrange(12) / 4),
        "ok": previous["ok"] if is_steady else rng.random() < 0.5,
        "s": previous["s"] if is_steady else rng.choice(STRINGS),
        "rare": rng.randrange(9) / 4 if rng.random() < 2 / (device_rows + 4) else None,
        "km": previous["km"] + rng.randrange(5) if previous and rng.random() < 0.97 else 0,
    }


def random_points(rng, table):
    """Returns the points of a table as pairs of a key and fields, ordered by time."""
    tiny_devices = 1500 if table.long_devices else 40
    sizes = {"d0": 1, "d1": 90, "d2": 70, None: 30, "d3": 40, "d4": 20}
    sizes |= {f"d{number}": rng.randrange(1, 5) for number in range(5, tiny_devices)}
    sizes |= dict.fromkeys(table.long_devices, LONG_DEVICE_ROWS)

    points = []
    for device, size in sizes.items():
        number = int(device[1:]) if device else 2
        fields = None
        for position, time in enumerate(random_times(rng, size)):
            for _ in range(rng.choice([1, 1, 2]) if table.has_ties else 1):
                os = random_os(rng, number, position / size)
                fields = random_fields(rng, fields, size)
                sent = {
                    name: value
                    for name, value in fields.items()
                    if value is not None and rng.random() < 0.8
                }
                sent = sent or {"n": 0}
                if table.has_os_tag:
                    points.append(((device, os, time), sent))
                else:
                    points.append(((device, None, time), sent | ({"os": os} if os else {})))
    # Every table has every column.
    points.append((("d0", None, PERIODS[0] + 1), fields | {"rare": 0.5}))
    return sorted(points, key=lambda point: point[0][2])


def to_line(table, key, fields):
    def literal(name, value):
        if isinstance(value, str):
            return f'"{value}"'
        return f"{value}{ {'n': 'i', 'km': 'u'}.get(name, '') }"

    tags = [f"{name}={value}" for name, value in zip(COLUMNS, key[:2], strict=False) if value]
    values = [f"{name}={literal(name, value)}" for name, value in fields.items()]
    return f"{','.join([table.name, *tags])} {','.join(values)} {key[2]}"


class History:
    """Applies the same writes and deletes to each of `nodes` and to the DuckDB `oracle`."""

    def __init__(self, rng, tables, nodes, oracle):
        self.rng = rng
        self.nodes = nodes
        self.oracle = oracle
        self.rows = {table: collections.defaultdict(dict) for table in tables}
        self.points = {table: random_points(rng, table) for table in tables}

    def states(self):
        """Yields the name of each state of the storage, once all sides have reached it."""
        parts = {table: self.divide(points, 4) for table, points in self.points.items()}

        def write(number):
            for table in parts:
                self.write(table, parts[table][number])

        write(0)
        write(1)
        yield self.update_oracle("in memtables")

        self.execute("FLUSH")
        write(2)
        self.execute("FLUSH")
        for table in parts:
            self.delete(table)
        write(3)
        yield self.update_oracle("in files and memtables")

        self.execute("FLUSH")
        self.execute("COMPACT")
        yield "compacted"

    def divide(self, points, count):
        """Divides points by time. Some arrive late, and some are repeated with another value."""
        parts = [[] for _ in range(count)]
        delayed = [[] for _ in range(count)]
        for position, (key, fields) in enumerate(points):
            number = position * count // len(points)
            later = delayed[self.rng.randrange(number, count)]
            chance = self.rng.random()
            (later if chance < 0.03 else parts[number]).append((key, fields))
            if chance > 0.98:
                later.append((key, {"v": self.rng.randrange(12) / 4}))
        return [part + late for part, late in zip(parts, delayed, strict=True)]

    def execute(self, sql):
        for node in self.nodes:
            node.sql(sql, DATABASE)

    def write(self, table, points):
        lines = "\n".join(to_line(table, key, fields) for key, fields in points)
        for node in self.nodes:
            node.write(DATABASE, lines)
        for key, fields in points:
            self.rows[table][key].update(fields)

    def delete(self, table):
        """Deletes one device, and two hours of all others."""
        start = self.rng.choice(PERIODS) + self.rng.randrange(24) * 3600
        end = start + 7200
        hours = f"time >= to_timestamp({start}) AND time < to_timestamp({end})"
        self.execute(f"DELETE FROM {table.name} WHERE {hours}")
        self.execute(f"DELETE FROM {table.name} WHERE device_id = 'd4'")
        rows = self.rows[table]
        for key in [key for key in rows if key[0] == "d4" or start <= key[2] < end]:
            del rows[key]

    def update_oracle(self, state):
        for table, rows in self.rows.items():
            records = [dict(zip(COLUMNS, key, strict=False)) | rows[key] for key in rows]
            self.oracle.register("expected", pyarrow.Table.from_pylist(records, SCHEMA))
            self.oracle.execute(
                f"CREATE OR REPLACE TABLE {table.name} AS "
                "SELECT * REPLACE (time::TIMESTAMP AS time) FROM expected"
            )
        return state
