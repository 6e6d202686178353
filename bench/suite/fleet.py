"""Files of lines from the simulator's phones and watches, with a check that they were stored."""

import itertools
import os
import re

from install import run

# An integer field of each table.
CHECKED_FIELDS = {"phone": "mem_free_mb", "watch": "heart_rate"}
FIELD_PATTERNS = [re.compile(rf"{field}=(\d+)i".encode()) for field in CHECKED_FIELDS.values()]
DEVICE_PATTERN = re.compile(rb"device_id=([^, ]+)")
CHUNK_LINES = 50_000
SAMPLED_ROWS = 5


class FleetLines:
    """Consecutive files of lines. `paths[i]` has `counts[i]` lines, and each line is a new row."""

    def __init__(self, binary, directory, devices, counts):
        self.counts, self.total, self.samples = counts, 0, []
        self.paths = [directory / f"lines-{number}.lp" for number in range(len(counts))]
        source = directory / "lines.lp"
        run(binary, "simulate", "--devices", devices, "--points", sum(counts), "--out", source)
        with source.open("rb") as lines:
            for path, count in zip(self.paths, counts):
                with path.open("wb") as part:
                    for start in range(0, count, CHUNK_LINES):
                        chunk = list(itertools.islice(lines, min(CHUNK_LINES, count - start)))
                        part.write(self.summarize(chunk))
        os.remove(source)

    def summarize(self, lines):
        """Adds `lines` to the expected results, and returns their text."""
        text = b"".join(lines)
        self.total += sum(sum(map(int, pattern.findall(text))) for pattern in FIELD_PATTERNS)
        self.samples.append(
            (DEVICE_PATTERN.search(lines[-1])[1].decode(), int(lines[-1].split()[2]))
        )
        return text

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
