"""Overwrites, deletes, updates and erasures on devices of their own, compared with a model."""

import collections
import contextlib
import dataclasses
import itertools
import re
import time

import pyarrow.fs
import pyarrow.parquet

from soak.fleets import TIME_SCALE
from soak.workload import DAY_S, TIERED, Workload, difference, run_command

WRITABLE_DEVICES = 20
HOUR_S = 3_600
# The ids of this workload and of `Cars`.
ID_PATTERN = re.compile(rb"(?:meter|truck)-\d{6}")
# Manifests have series keys in hex.
HEX_ID_PATTERN = re.compile(rf"(?:{b'meter-'.hex()}|{b'truck-'.hex()})(?:3\d){{6}}".encode())


@dataclasses.dataclass
class Row:
    level: int | None = None
    volume: int | None = None


class Changes(Workload):
    """Changes one device in each step, and then checks the table, its view and `latest`.

    A statement that got no response can still take effect later. Its device therefore gets no more
    writes or updates, so that the repetition cannot change anything.
    """

    pause_s = 2

    def __init__(self, cluster, args, s3, cars):
        super().__init__(cluster, args)
        self.s3 = s3
        self.cars = cars
        self.new_ids = (f"meter-{number:06}" for number in itertools.count())
        self.writable = []
        self.erased = []
        # The rows by device and time in seconds.
        self.model = collections.defaultdict(dict)
        self.schedule = []
        # An erasure also purges logs and deletes orphaned files, which would hide their growth.
        # By default, the second half of the run therefore has none.
        offsets = range(10, args.seconds // 2, max(60, args.seconds // 12))
        if args.erase_every:
            offsets = range(args.erase_every, args.seconds, args.erase_every)
        self.erasure_times = [time.monotonic() + offset for offset in offsets]

        # One day is tiered from the start, one is tiered during the run, and one stays local.
        span_s = TIME_SCALE * args.seconds
        today = int(time.time()) // DAY_S * DAY_S
        days = [today - span_s - 70 * DAY_S, today - span_s // 2 - 3 * DAY_S, today]
        self.times = [day + offset for day in days for offset in range(0, 3 * HOUR_S, 300)]

        self.execute(
            "CREATE TABLE meter (time TIMESTAMP, device_id TAG, level BIGINT, volume BIGINT)"
        )
        self.execute(
            "CREATE MATERIALIZED VIEW meter_hourly AS SELECT time_bucket('1h', time) AS time, "
            "device_id, count(*) AS readings, sum(level) AS level FROM meter GROUP BY 1, 2"
        )
        self.add_devices()

    def execute(self, statement):
        return self.client.sql(TIERED, statement)

    def add_devices(self):
        while len(self.writable) < WRITABLE_DEVICES:
            self.writable.append(next(self.new_ids))
            self.write(self.writable[-1])

    def step(self):
        if not self.schedule:
            statements = [self.delete_by_time, self.delete_by_field, self.update]
            later = 14 * [self.write] + 2 * statements
            # Even a short run has every kind of operation.
            self.schedule = [*statements, *self.rng.sample(later, len(later))]
        if self.erasure_times and self.erasure_times[0] < time.monotonic():
            del self.erasure_times[0]
            self.schedule.insert(0, self.erase)
        operation = self.schedule.pop(0)
        device = self.rng.choice(self.writable)

        retries = self.client.retries
        operation(device)
        self.counts[operation.__name__] += 1
        if operation == self.erase or (operation != self.write and self.client.retries > retries):
            self.writable.remove(device)
            self.add_devices()

        self.verify(self.client)

    def write(self, device):
        lines = []
        for time_s in self.rng.sample(self.times, 20):
            names = self.rng.choice([["level"], ["volume"], ["level", "volume"]])
            fields = {name: self.rng.randrange(1000) for name in names}
            row = self.model[device].get(time_s, Row())
            self.model[device][time_s] = dataclasses.replace(row, **fields)
            text = ",".join(f"{name}={value}i" for name, value in fields.items())
            lines.append(f"meter,device_id={device} {text} {time_s}")
        self.client.write(TIERED, lines)

    def pick_range(self, device):
        """Returns a condition on the time, and the times of the rows that match it."""
        start, end = sorted(self.rng.sample(self.times, 2))
        condition = f"time BETWEEN to_timestamp({start}) AND to_timestamp({end})"
        return condition, [time_s for time_s in self.model[device] if start <= time_s <= end]

    def delete(self, device, condition, times):
        self.execute(f"DELETE FROM meter WHERE device_id = '{device}' AND {condition}")
        for time_s in times:
            del self.model[device][time_s]

    def delete_by_time(self, device):
        self.delete(device, *self.pick_range(device))

    def delete_by_field(self, device):
        times = [time_s for time_s, row in self.model[device].items() if (row.volume or 0) > 600]
        self.delete(device, "volume > 600", times)

    def update(self, device):
        condition, times = self.pick_range(device)
        level = self.rng.choice([None, self.rng.randrange(1000, 2000)])
        self.execute(
            f"UPDATE meter SET level = {level or 'NULL'} "
            f"WHERE device_id = '{device}' AND {condition}"
        )
        for time_s in times:
            self.model[device][time_s].level = level

    def erase(self, device):
        self.execute(f"ERASE DEVICE '{device}'")
        del self.model[device]
        self.erased.append(device)

    def verify(self, client):
        rows = [
            (device, time_s, row.level, row.volume)
            for device, by_time in self.model.items()
            for time_s, row in sorted(by_time.items())
        ]
        buckets = []
        for key, group in itertools.groupby(rows, lambda row: (row[0], row[1] // HOUR_S * HOUR_S)):
            levels = [level for _, _, level, _ in group]
            present = [level for level in levels if level is not None]
            buckets.append((*key, len(levels), sum(present) if present else None))

        expectations = {
            "level, volume FROM meter": rows,
            "level, volume FROM latest(meter)": list({row[0]: row for row in rows}.values()),
            "readings, level FROM meter_hourly": buckets,
        }
        for source, expected in expectations.items():
            actual = client.sql(TIERED, f"SELECT device_id, to_unixtime(time), {source}")
            problem = difference(actual, expected)
            assert not problem, f"{source}: {problem}"

    def finish(self):
        assert self.erased, "no device was erased; increase --minutes"
        # This completes all earlier erasures. It can take longer than a request of the client.
        run_command(self.cluster, "sql", "--db", TIERED, "ERASE DEVICE 'nobody' WAIT")
        pending = self.execute("SELECT id FROM system.erasures WHERE state <> 'complete'")
        assert not pending, f"erasures are still pending: {pending}"

        local = pyarrow.fs.LocalFileSystem()
        for node in self.cluster.nodes:
            self.search_directory(local, str(self.cluster.directory / node))
            self.assert_no_erased_id(f"the log of {node}", self.cluster.log(node).read_bytes())
        self.search_directory(self.s3.filesystem, f"{self.s3.bucket}/tier")
        assert self.counts["files with other ids"], "the search finds no id at all"

    def search_directory(self, filesystem, directory):
        """Searches all files, and the decoded strings of those that are Parquet."""
        for file in filesystem.get_file_info(pyarrow.fs.FileSelector(directory, recursive=True)):
            if not file.is_file:
                continue

            # Compaction may be deleting or still writing the file.
            with contextlib.suppress(FileNotFoundError), filesystem.open_input_file(file.path) as f:
                content = f.read()
                if len(content) > 4 and content.startswith(b"PAR1") and content.endswith(b"PAR1"):
                    content += decode_strings(content)
                self.assert_no_erased_id(file.path, content)

    def assert_no_erased_id(self, subject, content):
        found = {id.decode() for id in ID_PATTERN.findall(content)}
        found |= {bytes.fromhex(id.decode()).decode() for id in HEX_ID_PATTERN.findall(content)}
        erased = found & {*self.erased, *self.cars.erased}
        assert not erased, f"{subject} has {erased}"
        self.counts["files with other ids"] += bool(found)


def decode_strings(parquet):
    """Returns the distinct values of the string columns of a Parquet file."""
    file = pyarrow.parquet.ParquetFile(pyarrow.BufferReader(parquet))
    names = [column.name for column in file.schema if column.physical_type == "BYTE_ARRAY"]
    columns = file.read(names).columns
    return repr([c.cast(pyarrow.string()).unique().to_pylist() for c in columns]).encode()
