"""Files of lines, mostly from the simulator's phones and watches."""

import itertools
import re

from suite.process import run

# 2026-01-01T00:00:00Z, the default of the simulator.
START_NS = 1_767_225_600_000_000_000
SECOND_NS = 1_000_000_000
DAY_NS = 86_400 * SECOND_NS
TABLES = ("phone", "watch")
# An integer field of each table.
CHECKED_FIELDS = {"phone": "mem_free_mb", "watch": "heart_rate"}
FIELD_PATTERNS = [re.compile(rf"{field}=(\d+)i".encode()) for field in CHECKED_FIELDS.values()]
DEVICE_PATTERN = re.compile(rb"device_id=([^, ]+)")
CHUNK_LINES = 50_000
SAMPLED_ROWS = 5


def simulate(binary, path, devices, rows, *flags):
    """Writes simulated lines to `path` and returns it. By default, devices report every 10 s."""
    run(binary, "simulate", "--devices", devices, "--points", rows, *flags, "--out", path)
    return path


def write_lines(path, lines):
    """Writes lines that have no line feeds to `path`, and returns it."""
    with path.open("w") as file:
        file.writelines(f"{line}\n" for line in lines)
    return path


def split_lines(path, counts, name="part"):
    """Copies consecutive lines to one file for each count, and returns the paths of these files.

    A count of None takes all remaining lines.
    """
    paths = [path.with_suffix(f".{name}-{number}") for number in range(len(counts))]
    with path.open("rb") as lines:
        for part, count in zip(paths, counts, strict=True):
            with part.open("wb") as file:
                file.writelines(itertools.islice(lines, count))
    return paths


def first_lines(path, count):
    """Returns the path of a copy of the first lines. They create the tables before a timed load."""
    return split_lines(path, [count], "first")[0]


class FleetLines:
    """Consecutive files of lines. `paths[i]` has `counts[i]` lines, and each line is a new row."""

    def __init__(self, binary, directory, devices, counts):
        source = simulate(binary, directory / "lines.lp", devices, sum(counts))
        self.counts = counts
        self.paths = split_lines(source, counts)
        source.unlink()

        self.total = 0
        self.samples = []
        for path in self.paths:
            with path.open("rb") as lines:
                while chunk := list(itertools.islice(lines, CHUNK_LINES)):
                    self.summarize(chunk)

    def summarize(self, lines):
        """Adds `lines` to the expected results."""
        text = b"".join(lines)
        self.total += sum(sum(map(int, pattern.findall(text))) for pattern in FIELD_PATTERNS)
        self.samples.append(
            (DEVICE_PATTERN.search(lines[-1])[1].decode(), int(lines[-1].split()[2]))
        )

    def check(self, node):
        """Checks the number of rows, the sum of a field, and the device and time of some rows."""
        samples = self.samples[:: -max(1, len(self.samples) // SAMPLED_ROWS)]
        is_sample = " OR ".join(
            f"device_id = '{device}' AND time = to_timestamp_nanos({time_ns})"
            for device, time_ns in samples
        )
        rows = " UNION ALL ".join(
            f"SELECT time, device_id, {field} AS value FROM {table}"
            for table, field in CHECKED_FIELDS.items()
        )
        node.check(
            "the stored rows",
            f"SELECT count(*) AS n, sum(value) AS total, count(*) FILTER (WHERE {is_sample}) "
            f"AS samples FROM ({rows})",
            {"n": sum(self.counts), "total": self.total, "samples": len(samples)},
        )
