"""The suites that run the dashboard queries while rows arrive.

In `late`, one client alternates between a small write and a query, on a node for each delivery of
the same rows. In `live`, four clients query while a fifth writes late and repeated rows, all on a
fixed schedule. The servers take turns, and each turn has the same writes and queries for all.

Results are checked after the last round. A pause for DuckDB would let an idle node compact.
"""

import concurrent.futures
import contextlib
import dataclasses
import math
import os
import random
import statistics
import time

from suite.compare import dashboard_queries, engines
from suite.compare.measure import (
    VISIBLE_TIMEOUT_S,
    add_medians,
    describe,
    describe_dataset,
    record,
    wait_for_result,
    warm_up,
)
from suite.compare.queries import Query
from suite.compare.stream import LOAD_PARTS, Stream
from suite.contestants import WITH_LATE_ROWS, WITH_RESENT_WRITES
from suite.process import BenchmarkError
from suite.progress import step
from suite.server import Client
from suite.timing import quantile, turn_order

QUERIES = dashboard_queries.QUERIES
CLIENTS = 4
WRITES_PER_S = 4
# The share of `--rows` that is loaded before the small writes.
LOADED_SHARE = 0.6
VISIBILITY_POLL_S = 0.05


@dataclasses.dataclass(frozen=True)
class Request:
    """A query with its window and parameters."""

    query: Query
    window: tuple
    parameters: dict

    def bind(self, dialect):
        return self.query.bind(dialect, self.window, self.parameters)


@dataclasses.dataclass(frozen=True)
class Response:
    engine: engines.Engine
    request: Request
    seconds: float
    body: bytes
    # The positions in the stream between which the rows of the result must lie.
    first_position: int
    last_position: int
    is_timed: bool


def turn_seconds(arguments):
    """Returns the length of a turn of `live`, in which each client sends each query once."""
    return CLIENTS * len(QUERIES) / arguments.live_queries


def writes_per_turn(arguments):
    return math.ceil(turn_seconds(arguments) * WRITES_PER_S)


@contextlib.contextmanager
def open_stream(context):
    """Yields a stream that is long enough for either suite."""
    arguments = context.arguments
    rows = round(LOADED_SHARE * arguments.rows)
    writes = (arguments.rounds + 1) * max(len(QUERIES), writes_per_turn(arguments))
    with context.scratch() as scratch:
        with step(f"generating {rows:,} rows with late and repeated ones, and loading DuckDB"):
            stream = Stream(scratch, rows, writes, arguments.live_rows // WRITES_PER_S)
        with contextlib.closing(stream):
            yield stream


class Session:
    """The servers of one suite with their deliveries, and the responses that they have given."""

    def __init__(self, name, stream, deliveries):
        self.name = name
        self.stream = stream
        self.deliveries = deliveries
        self.results = {engine.name: describe(engine) for engine in deliveries}
        self.responses = []
        self.rng = random.Random(name)

    def active(self):
        """Returns the servers that have not failed."""
        return [engine for engine in self.deliveries if "error" not in self.results[engine.name]]

    def guard(self, engine):
        """Ends the participation of `engine` if the block raises BenchmarkError."""
        return record(self.results[engine.name])

    def load(self, servers):
        """Starts `servers`, and sends them the parts of the bulk load in turns."""
        dataset = self.stream.dataset
        with step(f"{self.name}: loading {', '.join(server.name for server in servers)}"):
            for number in range(LOAD_PARTS):
                for server in turn_order([s for s in self.active() if s in servers], number):
                    with self.guard(server):
                        if number == 0:
                            server.start()
                            server.create_database(dataset)
                        server.load(self.deliveries[server].parts[number])

            for server in [s for s in self.active() if s in servers]:
                with self.guard(server):
                    server.wait_until_idle()
                    oracle = self.stream.select(self.deliveries[server], 0)
                    for query in dataset.checks:
                        window = query.choose_window(self.stream.time_range(0), None)
                        wait_for_result(server, oracle, query, window)
            os.sync()

    def choose_request(self, query, number, position):
        """Returns `query` with the parameters of round `number`."""
        window = query.choose_window(self.stream.time_range(position), self.rng)
        return Request(query, window, self.stream.dataset.choose_parameters(number, self.rng))

    def query_at_rest(self, engine, request, position, is_timed):
        """Sends a query to a server that has applied all writes before `position`."""
        seconds, body = engine.send(engine, request.bind(engine.dialect))
        response = Response(engine, request, seconds, body, position, position, is_timed)
        self.responses.append(response)

    def check(self, response):
        """Returns the number of rows of a response, and whether they could be checked exactly.

        A query that overlaps a write may see any part of it, so only its count has known bounds.
        """
        engine = response.engine
        request = response.request
        delivery = self.deliveries[engine]
        rows = engine.decode(response.body)

        if response.first_position == response.last_position:
            self.stream.check(request, delivery, response.last_position, engine, rows)
            return len(rows), True
        if request.query.sql == dashboard_queries.COUNT:
            low, high = (
                self.stream.expected_rows(request, delivery, position)[0]["value"]
                for position in (response.first_position, response.last_position)
            )
            if len(rows) != 1 or not low <= rows[0]["value"] <= high:
                raise BenchmarkError(f"wrong count of {engine.name}: {rows}, not {low} to {high}")
        return len(rows), False

    def finish(self, title):
        """Checks the responses, and returns the suite's part of the report."""
        active = self.active()
        queries = {
            query.name: {engine.name: {"ms": [], "rows": [], "checked": 0} for engine in active}
            for query in QUERIES
        }
        responses = [response for response in self.responses if response.engine in active]
        with step(f"{self.name}: checking {len(responses)} results"):
            for response in responses:
                result = queries[response.request.query.name][response.engine.name]
                result["text"] = response.request.bind(response.engine.dialect).text
                with record(result):
                    rows, is_exact = self.check(response)
                    result["checked"] += is_exact
                    if response.is_timed:
                        result["ms"].append(response.seconds * 1000)
                        result["rows"].append(rows)

        for results in queries.values():
            add_medians(results)
        summary = describe_dataset(self.stream.dataset, self.stream.time_range(0))
        return summary | {"title": title, "engines": self.results, "queries": queries}


def run_late(context, stream):
    """Returns the part of the report for `late`."""
    suffixes = {"": stream.ordered, WITH_LATE_ROWS: stream.late, WITH_RESENT_WRITES: stream.resent}
    with contextlib.ExitStack() as cleanup:
        deliveries = {
            cleanup.enter_context(engines.Alluvium(context, build, suffix)): delivery
            for build in context.builds
            for suffix, delivery in suffixes.items()
        }
        session = Session("late", stream, deliveries)
        session.load(list(deliveries))

        position = 0
        for number in range(context.arguments.rounds + 1):
            with step(f"late: round {number} of {context.arguments.rounds}"):
                for query in QUERIES:
                    position += 1
                    request = session.choose_request(query, number, position)
                    nodes = session.active()
                    for node in random.Random(position).sample(nodes, len(nodes)):
                        with session.guard(node):
                            deliveries[node].send(node, position - 1)
                            session.query_at_rest(node, request, position, is_timed=number > 0)
    return session.finish("Dashboard queries between small writes")


class Turn:
    """The writes and queries of one round of `live`, each with its time after the start."""

    def __init__(self, session, arguments, number):
        self.session = session
        self.is_timed = number > 0
        self.seconds = turn_seconds(arguments)
        self.start = number * writes_per_turn(arguments)
        self.stop = self.start + writes_per_turn(arguments)

        # Each query starts at a random time within its slot, so it is not in step with the writes.
        rng = session.rng
        slot_s = self.seconds / len(QUERIES)
        self.schedules = [[] for _ in range(CLIENTS)]
        for client, schedule in enumerate(self.schedules):
            for slot, query in enumerate(rng.sample(QUERIES, len(QUERIES))):
                at_s = (slot + rng.random()) * slot_s
                position = self.start + int(at_s * WRITES_PER_S)
                request = session.choose_request(query, number * CLIENTS + client, position)
                schedule.append((at_s, request))

        self.final_requests = [session.choose_request(q, number, self.stop) for q in QUERIES]
        self.final_counts = [
            (request, session.stream.expected_rows(request, session.stream.late, self.stop))
            for request in (
                session.choose_request(query, number, self.stop)
                for query in session.stream.dataset.checks
            )
        ]

    def run(self, engine):
        """Returns the seconds until the last response, and from then until all rows are visible."""
        progress = WriteProgress(self.start, self.start)
        started = time.monotonic()
        with concurrent.futures.ThreadPoolExecutor(CLIENTS + 1) as pool:
            tasks = [pool.submit(self.write, engine, started, progress)]
            tasks += [pool.submit(self.query, engine, started, progress, s) for s in self.schedules]
        answered = time.monotonic()
        for task in tasks:
            task.result()

        self.wait_until_visible(engine)
        visible = time.monotonic()
        for request in self.final_requests:
            self.session.query_at_rest(engine, request, self.stop, is_timed=False)
        engine.wait_until_idle()
        os.sync()
        return answered - started, visible - answered

    def write(self, engine, started, progress):
        with connect(engine) as client:
            for position in range(self.start, self.stop):
                sleep_until(started + (position - self.start) / WRITES_PER_S)
                progress.sent = position + 1
                self.session.deliveries[engine].send(client, position)
                progress.acknowledged = position + 1

    def query(self, engine, started, progress, schedule):
        with connect(engine) as client:
            for at_s, request in schedule:
                statement = request.bind(engine.dialect)
                sleep_until(started + at_s)
                # QuestDB applies a write at some time after it has acknowledged it.
                is_linearizable = isinstance(engine, engines.Alluvium)
                first = progress.acknowledged if is_linearizable else self.start
                seconds, body = engine.send(client, statement)
                self.session.responses.append(
                    Response(engine, request, seconds, body, first, progress.sent, self.is_timed)
                )

    def wait_until_visible(self, engine):
        deadline = time.monotonic() + VISIBLE_TIMEOUT_S
        for request, expected in self.final_counts:
            while (rows := engine.query(request.bind(engine.dialect))[1]) != expected:
                if time.monotonic() > deadline:
                    raise BenchmarkError(f"{engine.name} has {rows} instead of {expected}")
                time.sleep(VISIBILITY_POLL_S)


@dataclasses.dataclass
class WriteProgress:
    """The positions of the writer of a turn, which the other threads read."""

    sent: int
    acknowledged: int


@contextlib.contextmanager
def connect(engine):
    client = Client(engine.name, engine.address)
    with contextlib.closing(client.connection):
        yield client


def sleep_until(deadline):
    time.sleep(max(0, deadline - time.monotonic()))


def summarize_turns(session, engine, arguments, durations):
    """Returns the load that `engine` has sustained, given the results of `Turn.run`."""
    offered_s = turn_seconds(arguments)
    answered_s = statistics.mean(max(offered_s, answered) for answered, _ in durations)
    completed_s = statistics.mean(max(offered_s, sum(duration)) for duration in durations)
    times = [r.seconds for r in session.responses if r.engine is engine and r.is_timed]
    return {
        "rows_per_s": writes_per_turn(arguments) * session.stream.lines_per_write / answered_s,
        "queries_per_s": CLIENTS * len(QUERIES) / answered_s,
        "catch_up_s": statistics.mean(catch_up for _, catch_up in durations),
        "query_p95_ms": 1000 * quantile(times, 0.95),
        "sustained_share": offered_s / completed_s,
    }


def run_live(context, stream, peers):
    """Returns the part of the report for `live`. Of the `peers`, only QuestDB takes part."""
    arguments = context.arguments
    with contextlib.ExitStack() as cleanup:
        nodes = [cleanup.enter_context(engines.Alluvium(context, b)) for b in context.builds]
        rivals = []
        if "questdb" in peers:
            rivals.append(cleanup.enter_context(engines.QuestDb(context, *peers["questdb"])))
        session = Session("live", stream, dict.fromkeys(nodes + rivals, stream.late))
        turns = [Turn(session, arguments, number) for number in range(arguments.rounds + 1)]

        # The nodes load last, so that they have no idle time in which to compact.
        for rival in rivals:
            session.load([rival])
            if rival in session.active():
                with step(f"live: warming {rival.name} up"), session.guard(rival):
                    for query in QUERIES:
                        warm_up(rival, query, stream.dataset, stream.time_range(0))
        session.load(nodes)

        durations = {engine: [] for engine in session.deliveries}
        for number, turn in enumerate(turns):
            # A fixed order keeps the pauses of a server equally short.
            for engine in session.active():
                text = f"live: round {number} of {arguments.rounds}, {engine.name}"
                with step(text), session.guard(engine):
                    durations[engine].append(turn.run(engine))

    for engine in session.active():
        figures = summarize_turns(session, engine, arguments, durations[engine][1:])
        session.results[engine.name]["live"] = figures
    return session.finish("Dashboard queries of four clients during late and repeated writes")
