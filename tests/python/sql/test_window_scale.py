"""Windows over long devices take bounded memory and linear time, and can be cancelled.

The longest device has 50 million rows, or a tenth of that with a debug build. ALLUVIUM_WINDOW_ROWS
sets another number, and the other tables follow in proportion.
"""

import itertools
import json
import os
import pathlib
from concurrent.futures import ThreadPoolExecutor

import numpy
import pyarrow
import pytest

from harness import BINARY, wait_until
from harness.process import cpu_seconds, peak_anonymous_mib
from harness.random_aggregates import REGRESSIONS, SPREADS
from harness.readers import start_nodes
from harness.routines import list_functions

pytestmark = [pytest.mark.slow, pytest.mark.serial]

IS_DEBUG_BUILD = "debug" in pathlib.Path(BINARY).parts
ROWS = int(os.environ.get("ALLUVIUM_WINDOW_ROWS", 5_000_000 if IS_DEBUG_BUILD else 50_000_000))
# The rows of the device in each table. Each has ten times those of the one before.
SIZES = [ROWS // 5000, ROWS // 500, ROWS // 50]
MAX_RATIO = 12
# In a frame without a bound, these calls keep all values. A million of them no longer fit in the
# processor's caches, so each costs up to three times as much. Quadratic time would give 100.
MAX_UNCACHED_RATIO = 30
UNCACHED_CALLS = ["count(DISTINCT", "sum(DISTINCT", "mode(", "percentile_disc(", "anomaly_score("]
# A call that takes longer than this per row is not measured on a larger table.
CHEAP_S_PER_ROW = 500e-9
REQUEST_ROWS = 200_000
START_NS = 1_767_225_600 * 10**9
STEP_NS = 10_000_000
DEVICE = "PARTITION BY device_id ORDER BY time"

# In these frames, the rows of a list would grow with the device.
GROWING_FRAMES = [
    "ROWS UNBOUNDED PRECEDING",
    "RANGE UNBOUNDED PRECEDING",
    "ROWS BETWEEN CURRENT ROW AND UNBOUNDED FOLLOWING",
    "ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING",
]
SLIDING_FRAMES = [
    "ROWS BETWEEN 20 PRECEDING AND 5 FOLLOWING",
    "RANGE INTERVAL '200 milliseconds' PRECEDING",
    "GROUPS BETWEEN 20 PRECEDING AND 1 PRECEDING",
]
# The output of these calls is quadratic in a growing frame.
LIST_CALLS = ["array_agg(n)"]
FRAMELESS_CALLS = [
    *["row_number()", "rank()", "dense_rank()", "percent_rank()", "cume_dist()", "ntile(7)"],
    *["lag(v)", "lag(s, 100, 'none')", "lag(rare) IGNORE NULLS"],
    *["lead(v)", "lead(s, 100, 'none')", "lead(rare) IGNORE NULLS"],
    *["session_number(time, '1s')", "state_number(s)"],
]
FRAMED_CALLS = [
    *["first_value(v)", "last_value(s)", "nth_value(v, 3)", "any_value(rare)"],
    *[f"{call} IGNORE NULLS" for call in ["first_value(rare)", "last_value(rare)"]],
    *["nth_value(rare, 2) IGNORE NULLS", "anomaly_score(v)"],
    *["count(v)", "count(DISTINCT v)", "sum(n)", "sum(v)", "sum(DISTINCT n)", "avg(v)"],
    *["sum(v) FILTER (WHERE n > 0)", "min(v)", "min(time)", "max(n)", "max(time)", "max(s)"],
    *["bool_and(n > 0)", "bool_or(n > 0)", "bit_and(n)", "bit_or(n)", "bit_xor(n)"],
    *[f"{name}(v)" for name in SPREADS],
    *[f"{name}(v, n)" for name in ["corr", "covar_pop", "covar_samp"]],
    *[f"regr_{name}(v, n)" for name in REGRESSIONS],
    *["median(v)", "quantile_cont(v, 0.9)", "percentile_disc(v, 0.9)", "mode(v)"],
    "median(v::DECIMAL(9, 3))",
    *["approx_median(v)", "approx_percentile(v, 0.9)", "approx_percentile_cont(v, 0.9)"],
    *["approx_percentile_cont_with_weight(v, 1.0, 0.9)", "approx_distinct(n)"],
    *["arg_min(n, v)", "arg_max(n, v)", "time_in_state(n > 0, time)"],
    *[f"{name}(v, time)" for name in ["first", "last", "delta", "increase", "rate", "integral"]],
    "time_weighted_avg(v, time)",
]
# `string_agg` takes only frames in which its output is quadratic. The others do not take OVER.
EXEMPT_FUNCTIONS = {"string_agg", "forecast", "grouping", "lttb"}


def write_device(node, table, rows, fields_of, tags=()):
    """Writes the rows of one device. `fields_of` maps their numbers to their other columns."""
    for start in range(0, rows, REQUEST_ROWS):
        numbers = numpy.arange(start, min(rows, start + REQUEST_ROWS))
        device = pyarrow.DictionaryArray.from_arrays(numpy.zeros(len(numbers), "int8"), ["d"])
        time = pyarrow.array(START_NS + numbers * STEP_NS, pyarrow.timestamp("ns"))
        batch = pyarrow.table({"time": time, "device_id": device, **fields_of(numbers)})
        sink = pyarrow.BufferOutputStream()
        with pyarrow.ipc.new_stream(sink, batch.schema) as writer:
            writer.write_table(batch)

        def is_written():
            options = {"table": table} | ({"tags": ",".join(tags)} if tags else {})
            body = sink.getvalue().to_pybytes()
            status, _, error = node.request("/api/v1/write/arrow", body, **options)
            assert status in (204, 503), error
            return status == 204

        wait_until("the node accepts the rows", is_written)


def timed(node, sql, **options):
    """Returns the status and the body of a response, and the CPU time that the node used."""
    before = cpu_seconds(node)
    status, _, body = node.request("/sql", sql, **options)
    return status, json.loads(body), cpu_seconds(node) - before


@pytest.fixture(scope="module", params=["one series", "interleaved series"])
def long_device(request, tmp_path_factory):
    """A node of 512 MiB that was restarted after the load. `v` is the number of the row."""

    def fields_of(numbers):
        is_second = (numbers % 3 == 0) & (request.param == "interleaved series")
        link = pyarrow.DictionaryArray.from_arrays(is_second.astype("int8"), ["cell", "wifi"])
        return {"link": link, "v": numbers.astype("float64")}

    # On a busy machine, these queries can take longer than the default minute.
    flags = ["--memory-bytes", "512MiB", "--query-timeout", "10m"]
    with (
        pytest.MonkeyPatch.context() as patch,
        start_nodes(tmp_path_factory.mktemp("long"), 1, *flags) as [node],
    ):
        patch.setattr("harness.server.TIMEOUT_S", 600)
        write_device(node, "m", ROWS, fields_of, tags=["link"])
        node.sql("FLUSH")
        assert node.stop() == 0
        node.start()
        yield node


def moving_averages(frames):
    """Returns a query for the number of rows and of wrong averages. `frames` have their widths."""
    errors = [
        f"avg(v) OVER ({DEVICE} {frame} PRECEDING) <> v - least(v, {width}) / 2"
        for frame, width in frames.items()
    ]
    return (
        "SELECT count(*) AS total, count(*) FILTER (WHERE is_wrong IS NOT FALSE) AS wrong "
        f"FROM (SELECT {' OR '.join(errors)} AS is_wrong FROM m)"
    )


@pytest.mark.parametrize(("frame", "width"), [("ROWS 9", 9), ("RANGE INTERVAL '1 minute'", 6000)])
def test_moving_average_of_a_long_device_stays_within_the_memory(long_device, frame, width):
    assert long_device.sql(moving_averages({frame: width})) == [{"total": ROWS, "wrong": 0}]
    peak_mib = peak_anonymous_mib(long_device)
    print(f"peak memory: {peak_mib} MiB")
    assert peak_mib <= 512


def test_moving_average_of_a_long_device_can_be_cancelled(long_device):
    node = long_device
    sql = moving_averages({"ROWS 9": 9, "ROWS 99": 99})
    status, rows, full_s = timed(node, sql)
    assert (status, rows) == (200, [{"total": ROWS, "wrong": 0}])

    start_s = cpu_seconds(node)
    with ThreadPoolExecutor(1) as pool:
        response = pool.submit(timed, node, sql)
        wait_until("a tenth is computed", lambda: cpu_seconds(node) - start_s > full_s / 10)
        running = node.sql("SELECT query_id, sql FROM system.queries WHERE state = 'running'")
        [query_id] = [row["query_id"] for row in running if "is_wrong" in row["sql"]]
        node.sql(f"KILL QUERY {query_id}")
        assert response.result()[0] == 499

    # Work that had not stopped would be added to that of this query.
    assert timed(node, sql)[0] == 200
    assert cpu_seconds(node) - start_s < 1.7 * full_s


@pytest.fixture(scope="module")
def devices(tmp_path_factory):
    """A node with a compacted table for each of `SIZES`, whose pages are cached."""
    rng = numpy.random.default_rng(1)
    with start_nodes(tmp_path_factory.mktemp("sizes"), 1) as [node]:
        for rows in SIZES:

            def fields_of(numbers):
                states = (numbers // 7 % 2).astype("int8")
                return {
                    "n": rng.integers(-(10**6), 10**6, len(numbers)),
                    "v": rng.normal(20, 5, len(numbers)),
                    "s": pyarrow.DictionaryArray.from_arrays(states, ["eco", "boost"]),
                    "rare": pyarrow.array(numbers * 1.0, mask=numbers % (rows // 3) != 5),
                }

            write_device(node, f"m{rows}", rows, fields_of)
        node.sql("COMPACT")
        yield node


def measure_growth(node, call, frame):
    """Returns by how much ten times the rows multiply the CPU time, or None if it is refused."""

    def run(rows, timeout_s):
        # The optimizer could count values that are never NULL without computing them.
        total = "count(r)" if call in LIST_CALLS else "max(r)"
        sql = f"SELECT {total} FROM (SELECT {call} OVER ({DEVICE} {frame}) AS r FROM m{rows})"
        status, body, seconds = timed(node, sql, timeout=f"{timeout_s}s")
        assert status in (200, 400, 501, 504), body
        return {200: seconds, 504: float("inf")}.get(status)

    if run(SIZES[0], 20) is None:
        return None
    worst = 0
    for few, many in itertools.pairwise(SIZES):
        # Other work on the machine only adds time, so the fastest run counts.
        few_s = min(run(few, 20) for _ in range(2))
        many_s = float("inf")
        for _ in range(5):
            many_s = min(many_s, run(many, round(min(50, 5 + 40 * few_s))))
            if not MAX_RATIO < many_s / few_s < 3 * MAX_RATIO:
                break
        worst = max(worst, many_s / few_s if many_s < float("inf") else many_s)
        if many_s > many * CHEAP_S_PER_ROW:
            break
    return worst


@pytest.mark.parametrize("call", FRAMELESS_CALLS + FRAMED_CALLS + LIST_CALLS)
def test_ten_times_the_rows_take_at_most_twelve_times_the_cpu_time(devices, call):
    frames = SLIDING_FRAMES + ([] if call in LIST_CALLS else GROWING_FRAMES)
    frames = [""] if call in FRAMELESS_CALLS else frames
    ratios = {frame: measure_growth(devices, call, frame) for frame in frames}
    print(ratios)
    assert any(ratios.values()), "every frame is refused"

    def is_too_slow(frame):
        keeps_all = "UNBOUNDED" in frame and call.startswith(tuple(UNCACHED_CALLS))
        return (ratios[frame] or 0) > (MAX_UNCACHED_RATIO if keeps_all else MAX_RATIO)

    assert {frame: ratios[frame] for frame in frames if is_too_slow(frame)} == {}


def test_every_function_is_measured(devices):
    measured = {call.partition("(")[0] for call in FRAMELESS_CALLS + FRAMED_CALLS + LIST_CALLS}
    assert list_functions(devices) - measured == EXEMPT_FUNCTIONS
