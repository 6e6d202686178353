"""Every aggregate of a view is the same from rows, from dirty, stored and frozen buckets, and after
a replacement of the view.

The random test compares with a twin table that has neither views nor a retention. The other tests
compare with DuckDB, Python's `decimal` and the C++ library of Apache DataSketches.
"""

import base64
import collections
import contextlib
import datetime
import decimal
import itertools
import json
import math
import os
import random
import re
import shutil
import subprocess
import time

import duckdb
import pyarrow.parquet
import pytest

from harness.view_nodes import Cluster, Node, assert_same, instant, plan, values

MINUTE, HOUR, DAY = 60, 3600, 86_400
TODAY = int(time.time()) // DAY * DAY
# The retention shrinks in these steps. Rows are far from them, so that midnight does not matter.
RETENTION_DAYS = [30, 20, 10]
ROW_DAYS = [36, 35, 27, 25, 16, 15, 6, 5, 3]
# A condition that is true, and keeps a query from taking steps from beyond its range.
NO_BOUND = "time_bucket('1h', time) <> '2000-01-01'"

MERGEABLE = [
    "count(*)",
    "avg(i)",
    "count(DISTINCT device_id)",
    "count(DISTINCT site) FILTER (WHERE i > 0)",
    "approx_distinct(device_id) FILTER (WHERE b)",
    "stddev(f)",
    "var_pop(i)",
    "variance(f) FILTER (WHERE NOT b OR i IS NULL)",
    "avg(f) FILTER (WHERE f > 0)",
    "sum(i) FILTER (WHERE i BETWEEN -3 AND 4 AND site = 'a')",
    "count(*) FILTER (WHERE s IN ('s1', 's2') AND f <> 0.25)",
    "max(f) FILTER (WHERE site IS NULL)",
    "last(s, time) FILTER (WHERE i NOT IN (1, 2))",
    "approx_percentile(f, 0.95)",
    "approx_percentile(i, 0.5, 2) FILTER (WHERE b)",
    "approx_distinct(i)",
    "approx_distinct(s)",
    # Frozen buckets are not computed again, so these keep their values if `i` is widened.
    "avg(exp(f / 500))",
    "sum(i * 2 + 1)",
    "stddev(f - i)",
    "sum(ln(f)) FILTER (WHERE f > 0)",
    "sum(CASE WHEN b THEN 1 ELSE 0 END)",
    "max(length(s) + 1) FILTER (WHERE site = 'a')",
    "last(upper(s) || site, time)",
    "min(time) FILTER (WHERE b)",
    "approx_percentile(f * 2, 0.5)",
    "approx_distinct(i * i)",
    "avg(f) FILTER (WHERE abs(i) % 2 = 0)",
    "count(DISTINCT site) FILTER (WHERE f > i)",
    "count(*) FILTER (WHERE extract(hour FROM time) < 2 AND site = 'a')",
]
STEPS = [
    "delta(f, time)",
    "increase(c, time)",
    "increase(c, time, 'strict')",
    "rate(c, time)",
    "increase(i, time) FILTER (WHERE i > 0)",
    "integral(f, time, '1h')",
    "integral(i, time, '1m', '2h')",
    "time_weighted_avg(f, time)",
    "increase(c + 1, time)",
    "integral(f * i, time, '1h')",
]
HELD = [
    "time_weighted_avg(f, time, 'locf')",
    "time_weighted_avg(b, time, 'locf', '90m')",
    "time_weighted_avg(abs(f), time, 'locf')",
]
# The conditions of `time_in_state`, and the seconds for which a value holds at most.
STATES = {"b": None, "f > 100": None, "s IN ('s1', 's2', 's3', 's4')": 90 * MINUTE}
DURATIONS = [
    f"time_in_state({state}, time, '{gap}s')" if gap else f"time_in_state({state}, time)"
    for state, gap in STATES.items()
]
# Each of these needs a state that no other aggregate has.
ADDED = [
    "count(f) FILTER (WHERE f < 0)",
    "min(i)",
    "approx_percentile(f, 0.1, 4)",
    "approx_distinct(f)",
    "delta(c, time)",
    "integral(c, time)",
    "sum(f * f) FILTER (WHERE f < i)",
]
FLEET_KEYS = "time_bucket('1d', time) AS day, site"
SERIES_KEYS = "time_bucket('1h', time) AS hour, device_id, site"


def select(keys, calls, table, where=""):
    columns = [keys] * bool(keys) + [f"{call} AS a{n}" for n, call in enumerate(calls)]
    positions = ", ".join(str(n + 1) for n in range(len(re.findall(" AS |device_id|site", keys))))
    group_by = f" GROUP BY {positions}" if keys else ""
    return f"SELECT {', '.join(columns)} FROM {table}{where and ' WHERE '}{where}{group_by}"


def seconds_by_hour(rows, max_gap):
    """Returns the time in state of each hour that has some, or one of the sorted `rows`."""
    seconds = {at // HOUR * HOUR: 0 for at, _ in rows}
    reports = [row for row in rows if row[1] is not None]
    for (start, is_in_state), (end, _) in itertools.pairwise(reports):
        end = min(end, start + (max_gap or math.inf)) if is_in_state else start
        while start < end:
            hour = start // HOUR * HOUR
            share = min(end, hour + HOUR) - start
            seconds[hour] = seconds.get(hour, 0) + share
            start += share
    return seconds


def epoch(text):
    return int(datetime.datetime.fromisoformat(text).timestamp())


class History:
    """The table `m` with three views, and its twin, which keeps the rows of frozen buckets."""

    def __init__(self, db):
        seed = int(os.environ.get("SEED", random.randrange(2**32)))
        print(f"SEED={seed}")
        self.rng = random.Random(seed)
        self.db = db
        self.retentions = list(RETENTION_DAYS)
        self.cutoff = TODAY - 40 * DAY
        # The retention cutoff at the time when each of these aggregates was added.
        self.added = {}
        self.devices = 6

        self.write(400)
        db.sql(f"CREATE MATERIALIZED VIEW fleet AS {select(FLEET_KEYS, MERGEABLE, 'm')}")
        db.sql(f"CREATE MATERIALIZED VIEW series AS {self.series_query()}")
        db.sql(f"CREATE MATERIALIZED VIEW states AS {select(SERIES_KEYS, DURATIONS, 'm')}")

    def series_query(self):
        return select(SERIES_KEYS, [*MERGEABLE, *STEPS, *HELD, *self.added], "m")

    def random_time(self):
        """Returns one of few times, so that rows are overwritten and meet the ends of buckets."""
        rng = self.rng
        day = rng.choice([day for day in ROW_DAYS if TODAY - day * DAY > self.cutoff])
        hour = TODAY - day * DAY + rng.choice([0, 1, 2, 22, 23]) * HOUR
        return hour + rng.choice([0, 0, 1, 20 * MINUTE, HOUR - 1])

    def random_range(self):
        first, last = sorted([self.random_time(), self.random_time()])
        lower, upper = self.rng.choice([">", ">="]), self.rng.choice(["<", "<="])
        return f"time {lower} {instant(first)} AND time {upper} {instant(last)}"

    def random_point(self):
        rng, at = self.rng, self.random_time()
        # A counter with jitter, and with low readings that are reboots or resets.
        counter = rng.choice([at // 600 % 9000 + 5000 + rng.randrange(-20, 20)] * 3 + [0, 7])
        fields = [
            f"f={rng.randrange(-4000, 4000) / 4}",
            f"i={rng.randrange(-9, 9)}i",
            f"c={counter}i",
        ]
        fields += [f's="s{rng.randrange(9)}"', f"b={rng.choice('tf')}"]

        # The tag of d2 changes once, and those of d3 and later alternate.
        device = rng.randrange(self.devices)
        changed = ",site=a" if at < TODAY - 5 * DAY + HOUR + 1 else ",site=b"
        site = ["", ",site=a", changed, *[rng.choice(["", ",site=a", ",site=b"])] * 3][device]
        chosen = ",".join(rng.sample(fields, rng.randint(2, 5)))
        return f",device_id=d{device}{site} {chosen} {at}"

    def write(self, count=None):
        points = [self.random_point() for _ in range(count or self.rng.choice([1, 5, 60]))]
        self.db.write("\n".join(table + point for table in ("m", "twin") for point in points))

    def change_both(self, statement, condition):
        """Changes the rows that have not expired."""
        self.db.sql(f"{statement.format('m')} WHERE {condition}")
        self.db.sql(
            f"{statement.format('twin')} WHERE {condition} AND time > {instant(self.cutoff)}"
        )

    def delete(self):
        device = f"device_id = 'd{self.rng.randrange(6)}'"
        conditions = [f"{device} AND {self.random_range()}", f"f > {self.rng.randrange(800, 999)}"]
        self.change_both("DELETE FROM {}", self.rng.choice(conditions))

    def update(self):
        self.change_both("UPDATE {} SET f = 2.5, b = NULL", f"i = 3 AND {self.random_range()}")

    def widen(self):
        for table in ("m", "twin"):
            for field in "ic":
                self.db.sql(f"ALTER TABLE {table} ALTER COLUMN {field} TYPE DOUBLE")

    def erase(self):
        self.db.sql("ERASE DEVICE 'd5'")
        self.devices = 5

    def expire(self):
        days = self.retentions.pop(0)
        self.db.sql(f"ALTER TABLE m SET retention = '{days}d' {self.rng.choice(['', 'PURGE'])}")
        self.cutoff = TODAY - days * DAY

    def replace(self):
        call = self.rng.choice([call for call in ADDED if call not in self.added])
        self.added[call] = self.cutoff
        self.db.sql(f"CREATE OR REPLACE MATERIALIZED VIEW series AS {self.series_query()}")

    def flush(self):
        self.db.sql("FLUSH")

    def compact(self):
        self.db.sql("COMPACT")

    def disturb(self):
        self.db.disturb(self.rng)

    def verify_views(self):
        db = self.db
        expected = values(db, select(FLEET_KEYS, MERGEABLE, "twin"))
        assert_same(values(db, "SELECT * FROM fleet"), expected, "fleet")

        expected = values(db, select(SERIES_KEYS, [*MERGEABLE, *STEPS, *HELD], "twin"))
        for call, since in self.added.items():
            condition = f"time > {instant(since)} AND {NO_BOUND}"
            later = values(db, select(SERIES_KEYS, [call], "twin", condition))
            results = {row[:3]: row[3] for row in later}
            expected = [(*row, results.get(row[:3])) for row in expected]
        assert_same(values(db, "SELECT * FROM series"), expected, "series")

        # A step that enters the range is part of its first bucket.
        first = instant(self.random_time())
        later = [row for row in expected if f"'{row[0]}'" >= first]
        assert_same(values(db, f"SELECT * FROM series WHERE hour >= {first}"), later, first)

    def verify_states(self):
        db, rng = self.db, self.rng
        flags = ", ".join(f"{state} AS a{n}" for n, state in enumerate(STATES))
        series = collections.defaultdict(list)
        for row in values(db, f"SELECT device_id, site, time, {flags} FROM twin ORDER BY time"):
            series[row[:2]].append(row[2:])

        stored = values(db, "SELECT * FROM states")
        for n, (state, max_gap) in enumerate(STATES.items()):
            expected = {}
            for key, rows in series.items():
                hours = seconds_by_hour([(epoch(row[0]), row[1 + n]) for row in rows], max_gap)
                expected |= {(hour, *key): seconds for hour, seconds in hours.items()}
            actual = {(epoch(row[0]), *row[1:3]): row[3 + n] or 0 for row in stored}
            # Another condition may have added an hour.
            assert actual == pytest.approx(dict.fromkeys(actual, 0) | expected), state

        # The twin would take a state from rows that have expired in the table.
        if self.retentions == RETENTION_DAYS:
            first, last = sorted([self.random_time(), self.random_time()])
            where = f"time >= {instant(first)} AND time <= {instant(last)}"
            keys = rng.choice(["time_bucket_gapfill('6h', time) AS k, ", ""]) + "device_id, site"
            query, twin_query = (select(keys, DURATIONS, t, where) for t in ("m", "twin"))
            assert "default.states" in plan(db, query), query
            assert_same(values(db, query), values(db, twin_query), query)

    def verify_query(self):
        """Compares a query on the table, which a view must answer."""
        rng = self.rng
        bucket = rng.choice(
            ["time_bucket('1h', time)", "date_bin('3 hours', time)", "date_trunc('day', time)"]
        )
        keys = rng.choice([f"{bucket} AS k, device_id", f"{bucket} AS k, device_id, site"])
        keys = rng.choice([keys, keys, "device_id", f"{bucket} AS k", ""])
        # The twin would take a held value from rows that have expired in the table.
        has_expired = self.retentions != RETENTION_DAYS
        calls = rng.sample(MERGEABLE, 4) + rng.sample(STEPS + HELD * (not has_expired), 3)
        terms = [self.random_range(), "device_id IN ('d0', 'd1', 'd2')"]
        terms = [f"time > {instant(self.cutoff)}", *rng.sample(terms, rng.randrange(3))]
        terms.append(f"time < {instant(TODAY)}")
        # It would take steps from them too, unless a condition is not a bound.
        terms += [NO_BOUND] * has_expired
        # Each group must be one counter.
        if "device_id" not in keys:
            terms.append(f"device_id = 'd{rng.randrange(3)}'")
        elif "site" not in keys:
            terms.append("device_id IN ('d0', 'd1', 'd2')")

        query, twin_query = (select(keys, calls, t, " AND ".join(terms)) for t in ("m", "twin"))
        # An empty time range reads nothing.
        explained = plan(self.db, query)
        assert "default.series" in explained or "EmptyExec" in explained, query
        assert_same(values(self.db, query), values(self.db, twin_query), query)

    def run(self, actions):
        self.rng.shuffle(actions)
        for action in actions:
            print(action)
            getattr(self, action)()
            self.verify_views()
            self.verify_states()
            self.verify_query()


ALL_ACTIONS = (
    ["write"] * 8
    + ["delete", "update", "flush", "compact", "expire", "disturb"] * 3
    + ["replace"] * len(ADDED)
    + ["widen", "erase"]
)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with contextlib.closing(Node(tmp_path_factory.mktemp("aggregates"))) as node:
        yield node


def test_aggregates_equal_those_of_the_rows_while_the_view_is_replaced(tmp_path):
    with contextlib.closing(Node(tmp_path, "--cores", 16)) as node:
        History(node).run(["write", "delete", "compact", "expire", "replace", "widen", "erase"])


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--cores", 16)])
def test_aggregates_equal_those_of_the_rows_across_crashes(tmp_path, flags):
    with contextlib.closing(Node(tmp_path, *flags)) as node:
        History(node).run(list(ALL_ACTIONS))


@pytest.mark.slow
@pytest.mark.serial
def test_aggregates_equal_those_of_the_rows_across_splits_and_leader_changes(tmp_path):
    with contextlib.closing(Cluster(tmp_path / "cluster")) as cluster:
        History(cluster).run(list(ALL_ACTIONS))


def each_source(node, table, calls):
    """Yields the relation that has the result of `calls` per device, once for each way to get it.

    The rows of `table` must be from 1970.
    """
    query = select("time_bucket('1d', time) AS day, device_id", calls, table)
    yield f"({query})"
    node.sql(f"CREATE MATERIALIZED VIEW {table}_daily AS {query}")
    assert f"{table}_daily" in plan(node, query)
    yield f"({query})"
    node.sql(f"ALTER TABLE {table} SET retention = '1d' PURGE")
    node.sql("COMPACT")
    assert values(node, f"SELECT count(*) FROM {table}") == [(0,)]
    yield f"{table}_daily"


def test_variance_filters_and_distinct_tags_equal_those_of_duckdb(node):
    rng = random.Random(1)
    oracle = duckdb.connect()
    oracle.sql("CREATE TABLE t (device_id TEXT, site TEXT, x DOUBLE, n BIGINT, s TEXT, ok BOOL)")
    lines, points = [], []
    for second in range(600):
        # A large offset cancels in a sum of squares. A float cannot tell the large integers apart.
        x = rng.choice([1e9 + rng.randrange(100) / 8] * 3 + [None])
        n = rng.choice([0, 1, 2, 3, -5, 2**53, 2**53 + 1, None])
        s, ok = rng.choice(["", "a", "it's", "Z", None]), rng.choice([True, False, None])
        device, site = f"d{rng.randrange(3)}", f"s{rng.randrange(9)}"
        points.append((device, site, x, n, s, ok))
        fields = {"x": x, "n": n if n is None else f"{n}i", "s": s if s is None else f'"{s}"'}
        fields = "".join(f",{k}={v}" for k, v in (fields | {"ok": ok}).items() if v is not None)
        lines.append(f"exact,device_id={device},site={site} one=1{fields} {second}")
    oracle.executemany("INSERT INTO t VALUES (?, ?, ?, ?, ?, ?)", points)
    node.write("\n".join(lines))

    calls = [f"{function}(x)" for function in ("stddev", "stddev_pop", "var_samp", "var_pop")]
    for condition in [
        "n > 0",
        "n > 1.5",
        "n = 9007199254740993",
        "n >= -5 AND NOT n IN (0, 2)",
        "2 >= n",
        "n NOT BETWEEN 1 AND 3",
        "x < 1000000005",
        "x IS NULL OR ok",
        "NOT (ok AND n = 1)",
        "ok IS NOT TRUE",
        "ok = false",
        "s >= 'a'",
        "s IN ('', 'it''s')",
        "site <> 's1' AND s IS NOT NULL",
        "site = 's1' OR n = 0",
    ]:
        heads = ("count(*)", "count(DISTINCT site)", "avg(x)")
        calls += [f"{head} FILTER (WHERE {condition})" for head in heads]
    expected = oracle.sql(select("device_id", calls, "t")).fetchall()

    for source in each_source(node, "exact", calls):
        actual = [row[1:] for row in values(node, f"SELECT * FROM {source} ORDER BY device_id")]
        assert_same(actual, expected, source, tolerance=1e-7)

    # The stored text of the definition means the same.
    [(text,)] = values(
        node, "SELECT definition FROM system.materialized_views WHERE name = 'exact_daily'"
    )
    node.sql(f"CREATE OR REPLACE MATERIALIZED VIEW exact_daily AS {text}")
    assert_same([row[1:] for row in values(node, "SELECT * FROM exact_daily")], actual)


def test_percentiles_are_those_of_the_values_rounded_in_decimal(node):
    rng = random.Random(2)
    generators = [
        lambda: rng.randrange(40, 200),
        lambda: rng.randrange(3500, 4100) / 100,
        lambda: rng.randrange(-20000, 20000) * 5 / 10 ** rng.randrange(8),
        lambda: rng.uniform(-10, 10) * 10.0 ** rng.randrange(-300, 300),
        lambda: rng.choice([0.0, 999.5, 99.95, 0.001, 1.005, 5e-324]),
    ]
    samples = [[float(generate()) for _ in range(700)] for generate in generators]
    node.write(
        "\n".join(
            f"spread,device_id=d{device} x={x!r} {second}"
            for device, sample in enumerate(samples)
            for second, x in enumerate(sample)
        )
    )

    def percentile(sample, fraction, digits):
        context = decimal.Context(digits, decimal.ROUND_HALF_UP)
        rounded = sorted(float(context.create_decimal(repr(x))) for x in sample)
        return rounded[max(0, math.ceil(fraction * len(rounded)) - 1)]

    options = [(n / 16, digits) for n in range(17) for digits in (2, 3, 4, 5)]
    calls = [f"approx_percentile(x, {fraction}, {digits})" for fraction, digits in options]
    expected = [tuple(percentile(sample, *option) for option in options) for sample in samples]
    for source in each_source(node, "spread", calls):
        actual = values(node, f"SELECT * FROM {source} ORDER BY device_id")
        assert [row[2:] for row in actual] == expected


DATASKETCHES = """
import json, sys, datasketches

def describe(items):
    result = datasketches.update_theta_sketch(12)
    for item in items:
        result.update(item)
    result.trim()
    return {"estimate": round(result.get_estimate()), "hashes": list(result.compact())}

def sketch(count):
    forms = [lambda k: k * 7 - 9, lambda k: k + 0.5, "user {}".format]
    return [describe(map(form, range(count))) for form in forms]

def decode(text):
    return list(datasketches.compact_theta_sketch.deserialize(bytes.fromhex(text)))

json.dump(list(map(globals()[sys.argv[1]], json.load(sys.stdin))), sys.stdout)
"""


def datasketches(function, arguments):
    """Calls a function of `DATASKETCHES` for each argument, in the library's own interpreter."""
    command = ["datasketches-python", "-c", DATASKETCHES, function]
    return json.loads(subprocess.check_output(command, input=json.dumps(arguments), text=True))


@pytest.mark.skipif(
    not shutil.which("datasketches-python"),
    reason="DataSketches is missing; install micromamba and run tests/install-tools python",
)
def test_distinct_counts_and_their_stored_bytes_are_those_of_datasketches(node):
    counts = [1, 100, 4096, 20_000]
    node.write(
        "\n".join(
            f'seen,device_id=d{device} n={k * 7 - 9}i,x={k + 0.5},s="user {k}" {k}'
            for device, count in enumerate(counts)
            for k in range(count)
        )
    )

    sketches = datasketches("sketch", counts)
    expected = [tuple(one["estimate"] for one in row) for row in sketches]
    assert expected[:3] == [(count,) * 3 for count in counts[:3]]
    for source in each_source(node, "seen", [f"approx_distinct({field})" for field in "nxs"]):
        actual = values(node, f"SELECT * FROM {source} ORDER BY device_id")
        assert [row[2:] for row in actual] == expected

    stored = set()
    for path in node.server.data_dir.rglob("seen_daily/**/*.parquet"):
        file = pyarrow.parquet.ParquetFile(path)
        columns = [name for name in file.schema_arrow.names if name.startswith("distinct(")]
        for column in file.read(columns):
            stored |= {base64.b64decode(text + "==") for text in column.to_pylist()}
    assert {state[0] for state in stored} == {1}
    decoded = datasketches("decode", [state[1:].hex() for state in stored])
    assert sorted(decoded) == sorted(one["hashes"] for row in sketches for one in row)


def test_overlapping_series_are_null_in_the_view_and_refused_on_the_table(node):
    # The link alternates on the second day, and changes once on the fourth.
    links = {0: "wwww", 1: "wcwc", 2: "wwww", 3: "wwcc"}
    points = [(day * 4 + n, link) for day, text in links.items() for n, link in enumerate(text)]
    node.write("\n".join(f"trip,device_id=a,link={k} km={n}i {n * 6 * HOUR}" for n, k in points))
    query = select("time_bucket('1d', time) AS day, device_id", ["increase(km, time)"], "trip")
    node.sql(f"CREATE MATERIALIZED VIEW trip_daily AS {query}")

    assert values(node, "SELECT a0 FROM trip_daily ORDER BY day") == [(4,), (None,), (4,), (3,)]
    assert "differ in link" in node.error(query)
    merged = "(SELECT time, max(km) AS km FROM trip GROUP BY time)"
    assert values(node, f"SELECT increase(km, time) FROM {merged}") == [(15,)]


def test_percentile_reads_one_row_per_series_and_bucket(node):
    node.write(
        "\n".join(
            f"band,device_id=d{device},model=m{device % 2} pulse={60 + hour % 50}i {hour * HOUR}"
            for device in range(4)
            for hour in range(30 * 24)
        )
    )
    node.sql(
        "CREATE MATERIALIZED VIEW band_daily AS SELECT time_bucket('1d', time) AS time, "
        "approx_percentile(pulse, 0.5) AS median FROM band GROUP BY 1"
    )
    node.sql("COMPACT")

    query = "SELECT model, approx_percentile(pulse, 0.95) AS p95 FROM band GROUP BY 1"
    assert sorted(values(node, query)) == [("m0", 107), ("m1", 107)]
    scanned = f"SELECT rows_scanned FROM system.queries WHERE sql = '{query}'"
    assert values(node, scanned) == [(4 * 30,)]


def test_refusals_show_what_to_write_instead(node):
    node.write("tap,device_id=t,site=s v=1,w=2,ok=t 1\nnet,host=h,nic=eth0 v=1 1")
    hour = "time_bucket('1h', time)"
    for call, remedy in {
        "median(v)": "approx_percentile(field, 0.5)",
        "percentile_cont(0.9) WITHIN GROUP (ORDER BY v)": "approx_percentile(field, fraction)",
        "approx_percentile_cont(v, 0.9)": "approx_percentile(field, fraction)",
        "count(DISTINCT v)": "approx_distinct(field)",
        "max(time - time)": "cast it to DOUBLE, BIGINT or TEXT",
        "max(v) - min(v)": "CREATE VIEW",
        "time_in_state(ok, time)": "add device_id to SELECT and GROUP BY",
        "increase(v, time)": "add device_id to SELECT and GROUP BY",
        "avg(v) FILTER (WHERE time > now())": "when you read the view",
        f"sum({' + '.join(['v'] * 70)})": "may nest 64 operations",
        "approx_percentile(v, 95)": "approx_percentile(x, 0.95, 3)",
    }.items():
        query = f"SELECT {hour}, {call} AS x FROM tap GROUP BY 1"
        assert remedy in node.error(f"CREATE MATERIALIZED VIEW bad AS {query}"), call

    for query, remedy in {
        f"SELECT {hour}, avg(v) FROM tap WHERE v > 0 GROUP BY 1": "FILTER (WHERE",
        "SELECT date_trunc('day', time), avg(v) FROM tap GROUP BY 1": "time_bucket('1d', time)",
        f"SELECT {hour}, host, increase(v, time) FROM net GROUP BY 1, 2": "add nic to SELECT",
    }.items():
        assert remedy in node.error(f"CREATE MATERIALIZED VIEW bad AS {query}"), query


def test_field_of_a_condition_can_be_renamed_but_not_dropped(node):
    node.write("fan,device_id=a rpm=10,worn=t 1\nfan,device_id=a rpm=90,worn=f 2")
    node.sql(
        "CREATE MATERIALIZED VIEW fan_daily AS SELECT time_bucket('1d', time) AS time, "
        "avg(rpm) FILTER (WHERE worn) AS rpm FROM fan GROUP BY 1"
    )
    assert "fan_daily" in node.error("ALTER TABLE fan DROP COLUMN worn")

    node.sql("ALTER TABLE fan RENAME COLUMN worn TO is_old")
    assert values(node, "SELECT rpm FROM fan_daily") == [(10,)]
    assert "fan_daily" in plan(node, "SELECT avg(rpm) FILTER (WHERE is_old) FROM fan")
