"""Generates line protocol that is modeled on the `iot` use case of TSBS.

It has TSBS's tables, random walks and kinds of disorder, but not its bytes. Unlike in TSBS, trucks
park from time to time, so that the queries for stops and sessions have results to check.
"""

import heapq
import random

FLEETS = ["East", "West", "North", "South"]
DRIVERS = ["Derek", "Rodney", "Albert", "Andy", "Seth", "Trish"]
VERSIONS = ["v1.0", "v1.5", "v2.0", "v2.3"]
# The load capacity, fuel capacity and nominal fuel consumption of each model.
MODELS = {"F-150": (2000, 200, 15), "G-2000": (5000, 300, 19), "H-2": (1500, 150, 12)}
CONSTANTS = ["load_capacity", "fuel_capacity", "nominal_fuel_consumption"]
# The minimum, maximum, largest step and decimal places of each random walk.
WALKS = {
    "latitude": (-90, 90, 0.005, 5),
    "longitude": (-180, 180, 0.005, 5),
    "elevation": (0, 5000, 10, 0),
    "velocity": (0, 100, 10, 0),
    "heading": (0, 360, 5, 0),
    "grade": (0, 100, 5, 0),
    "fuel_consumption": (0, 50, 5, 1),
}
TAGS = dict.fromkeys(["name", "fleet", "driver", "model", "device_version"], "VARCHAR")
TABLES = {
    "readings": TAGS | dict.fromkeys([*CONSTANTS, *WALKS], "DOUBLE"),
    "diagnostics": TAGS
    | dict.fromkeys([*CONSTANTS, "fuel_state", "current_load"], "DOUBLE")
    | {"status": "BIGINT"},
}
# The fractions of lines that are lost, arrive late, lack a field and lack a tag.
LOST, LATE, WITHOUT_FIELD, WITHOUT_TAG = 0.1, 0.3, 0.1, 0.01
MEAN_DRIVE_S, MEAN_STOP_S = 4 * 3600, 2 * 3600


class Truck:
    def __init__(self, number, rng):
        model = rng.choice(list(MODELS))
        fleet = FLEETS[number % len(FLEETS)]
        tags = [f"truck_{number}", fleet, rng.choice(DRIVERS), model, rng.choice(VERSIONS)]
        self.tags = [f"{name}={value}" for name, value in zip(TAGS, tags, strict=True)]
        self.constants = [
            f"{name}={value}" for name, value in zip(CONSTANTS, MODELS[model], strict=True)
        ]
        self.walks = {name: rng.uniform(low, high) for name, (low, high, *_) in WALKS.items()}
        self.fuel, self.load, self.status, self.is_parked = rng.random(), 0, 0, False

    def report(self, interval_s, rng):
        """Advances by one interval, and returns the fields of each table."""
        if rng.random() < interval_s / (MEAN_STOP_S if self.is_parked else MEAN_DRIVE_S):
            self.is_parked = not self.is_parked
        readings = []
        for name, (low, high, step, decimals) in WALKS.items():
            value = min(high, max(low, self.walks[name] + step * (2 * rng.random() - 1)))
            self.walks[name] = value = 0 if self.is_parked and name == "velocity" else value
            readings.append(f"{name}={value:.{decimals}f}")
        self.fuel = (self.fuel - 0.001 * rng.random()) % 1
        self.load = rng.randrange(5000) if rng.random() < 0.05 else self.load
        self.status = min(5, max(0, self.status + rng.gauss(0, 1)))
        diagnostics = [
            f"fuel_state={self.fuel:.1f}",
            f"current_load={self.load}",
            f"status={int(self.status)}i",
        ]
        return self.constants + readings, self.constants + diagnostics


def generate(trucks, rows, start_ns, span_s):
    """Yields about `rows` lines, in order of arrival. No two have the same tags and time."""
    rng = random.Random(1)
    fleet = [Truck(number, rng) for number in range(trucks)]
    ticks = max(1, round(rows / (trucks * len(TABLES) * (1 - LOST))))
    interval_ms = span_s * 1000 // ticks
    late = []
    for tick in range(ticks):
        time_ns = start_ns + tick * interval_ms * 1_000_000
        has_lost_name = False
        for truck in fleet:
            for table, fields in zip(TABLES, truck.report(interval_ms / 1000, rng), strict=True):
                if rng.random() < LOST:
                    continue
                if rng.random() < WITHOUT_FIELD:
                    del fields[rng.randrange(len(fields))]
                tags = truck.tags
                if rng.random() < WITHOUT_TAG:
                    # Two lines without a name could overwrite each other, but not in all engines.
                    index = rng.randrange(1 if has_lost_name else 0, len(tags))
                    has_lost_name |= index == 0
                    tags = tags[:index] + tags[index + 1 :]
                line = f"{table},{','.join(tags)} {','.join(fields)} {time_ns}\n"
                if rng.random() < LATE:
                    heapq.heappush(late, (tick + rng.randint(0, 2), line))
                else:
                    yield line
        while late and (late[0][0] <= tick or tick == ticks - 1):
            yield heapq.heappop(late)[1]
