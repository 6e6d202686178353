"""The lines of the suites `late` and `live`: a bulk load, followed by small writes.

The same rows arrive in three ways. A position in the stream is the number of small writes that a
server has received, and DuckDB has the correct rows for every position.
"""

import collections
import dataclasses
import itertools
import random

import pyarrow

from suite import fleet
from suite.compare.oracle import DuckDb, find_difference
from suite.compare.queries import HOUR, MINUTE
from suite.compare.suites import simulate
from suite.contestants import DUCKDB
from suite.process import BenchmarkError

INTERVAL_S = 10
# The share of the lines, and the shortest and longest delay. The delays are the simulator's.
LATE = (0.01, MINUTE, 3 * HOUR)
REPEATED = (0.001, 1, 2 * MINUTE)
# The nodes of a suite take turns with the parts of the load, so that none is idle for longer.
LOAD_PARTS = 12


@dataclasses.dataclass
class Delivery:
    """One way in which the rows arrive."""

    # The files of the bulk load, and the body of each small write.
    parts: list = dataclasses.field(default_factory=list)
    writes: list = dataclasses.field(default_factory=list)
    # The number of times that each small write is sent.
    copies: int = 1
    has_late_rows: bool = False

    def send(self, client, number):
        for _ in range(self.copies):
            client.write(self.writes[number])


class Disorder:
    """Delays some of `count` lines, and repeats others.

    The arrivals are spread evenly, so the small writes have the same shares as the load.
    """

    def __init__(self, count, lines_per_s):
        rng = random.Random(1)
        # These map the number of a line to that of the line after which it arrives.
        self.late = {}
        self.repeated = {}
        for arrivals, (share, *delays_s) in [(self.late, LATE), (self.repeated, REPEATED)]:
            shortest, longest = (max(1, round(delay * lines_per_s)) for delay in delays_s)
            for arrival in rng.sample(range(1, count), round(share * count)):
                delay = rng.randint(min(shortest, arrival), min(longest, arrival))
                arrivals[arrival - delay] = arrival

        self.position = 0
        self.pending = collections.defaultdict(list)

    def deliver(self, lines):
        """Takes the next lines in order, and returns the lines that arrive in their place."""
        arrived = []
        for number, line in enumerate(lines, self.position):
            if number in self.late:
                self.pending[self.late[number]].append(line)
            else:
                arrived.append(line)
                if number in self.repeated:
                    self.pending[self.repeated[number]].append(line)
            if number in self.pending:
                arrived += self.pending.pop(number)
        self.position += len(lines)
        return arrived


class Stream:
    """A load of `rows` rows and `writes` small writes, delivered `ordered`, `late` or `resent`."""

    def __init__(self, context, rows, writes, lines_per_write):
        devices = context.arguments.devices
        total = rows + writes * lines_per_write
        path = context.directory / "lines.lp"
        dataset = simulate("", path, context.build.binary, total, devices, INTERVAL_S)
        self.dataset = dataclasses.replace(dataset, rows=rows, has_repeats=True)
        self.lines_per_write = lines_per_write

        disorder = Disorder(total, devices / INTERVAL_S)
        self.ordered = Delivery()
        self.late = Delivery(has_late_rows=True)
        self.split(writes, disorder)
        self.resent = dataclasses.replace(self.ordered, copies=2)

        self.oracle = DuckDb(DUCKDB, context.directory / "duckdb")
        self.load_oracle(disorder)
        self.answers = {}
        path.unlink()

    def split(self, writes, disorder):
        """Fills the deliveries from the file of all lines."""
        path = self.dataset.path
        ends = [self.dataset.rows * number // LOAD_PARTS for number in range(LOAD_PARTS + 1)]
        with path.open("rb") as file:
            for start, stop in itertools.pairwise(ends):
                lines = list(itertools.islice(file, stop - start))
                for delivery, part in [(self.ordered, lines), (self.late, disorder.deliver(lines))]:
                    delivery.parts.append(path.with_suffix(f".{start}-{delivery.has_late_rows}"))
                    delivery.parts[-1].write_bytes(b"".join(part))

            # The time of the last row that was generated before each position.
            self.last_ms = [read_time_ms(lines[-1])]
            for _ in range(writes):
                lines = list(itertools.islice(file, self.lines_per_write))
                self.ordered.writes.append(b"".join(lines))
                self.late.writes.append(b"".join(disorder.deliver(lines)))
                self.last_ms.append(read_time_ms(lines[-1]))

    def load_oracle(self, disorder):
        """Loads all rows, and hides each table behind a view of the rows that have arrived."""
        oracle = self.oracle
        oracle.load_lines(self.dataset, is_numbered=True)
        late = pyarrow.table({"line": list(disorder.late), "arrival": list(disorder.late.values())})
        oracle.connection.from_arrow(late).create("late")

        oracle.execute("SET VARIABLE next_line = 0; SET VARIABLE has_late_rows = false")
        for table in self.dataset.tables:
            oracle.execute(f"ALTER TABLE {table} RENAME TO all_{table}")
            oracle.execute(
                f"""CREATE VIEW {table} AS SELECT * FROM all_{table}
                    WHERE line < getvariable('next_line') AND line NOT IN (
                        SELECT line FROM late WHERE getvariable('has_late_rows')
                            AND arrival >= getvariable('next_line'))"""
            )

    def select(self, delivery, position):
        """Returns the oracle, with the rows that a server has at `position`."""
        next_line = self.dataset.rows + position * self.lines_per_write
        self.oracle.execute(f"SET VARIABLE next_line = {next_line}")
        self.oracle.execute(f"SET VARIABLE has_late_rows = {delivery.has_late_rows}")
        return self.oracle

    def time_range(self, position):
        """Returns the milliseconds at which the rows start and end, apart from clock skew."""
        return fleet.START_NS // 1_000_000, self.last_ms[position] + 1

    def expected_rows(self, request, delivery, position, dialect=DuckDb.dialect):
        statement = request.bind(request.query.checked_by(dialect))
        key = (statement.text, delivery.has_late_rows, position)
        if key not in self.answers:
            self.answers[key] = self.select(delivery, position).query(statement)[1]
        return self.answers[key]

    def check(self, request, delivery, position, engine, rows):
        """Raises BenchmarkError unless `rows` are the result of `request` at `position`."""
        expected = self.expected_rows(request, delivery, position, engine.dialect)
        if difference := find_difference(request.query, engine.dialect, expected, rows):
            raise BenchmarkError(f"wrong result of {engine.name}: {difference}")

    def close(self):
        self.oracle.close()


def read_time_ms(line):
    return int(line.rpartition(b" ")[2]) // 1_000_000
