"""Runs each case of `bench` that prints JSON on tiny data. Times are not judged."""

import json
import re
import shutil
import subprocess
import sys

import pytest

from harness import BINARY, ROOT
from harness.bench import run_bench

SMALL = "--rows 4000 --devices 20"
# The flags of each case, and one figure of its results.
NODE_CASES = {
    "ndjson": (f"{SMALL} --rounds 1", "ndjson_to_line_protocol"),
    "remote-write": ("--metrics 20 --gateways 10 --scrapes 5 --rounds 1 --peers=", "samples_per_s"),
    "copy": (f"{SMALL} --rounds 1", "copy_to_line_protocol"),
    "import": (f"{SMALL} --small 100 --rounds 1", "large"),
    "insert": ("--small 10 --rows 1100 --devices 20 --rounds 1", "large"),
    "results": ("--small 100 --rows 4000 --rounds 1 --requests 1", "large"),
    "planning": ("--narrow 3 --wide 30 --rounds 1", "wide_to_narrow"),
    "mqtt": (f"{SMALL} --rounds 2 --idle-connections 50", "one_line_messages"),
    "erasures": (f"{SMALL} --pending 5 --remembered 100 --rounds 1", "max_time_ratio"),
    "device-tokens": (f"{SMALL} --rounds 1", "own_to_shared"),
    "scopes": (f"{SMALL} --rounds 1 --requests 1", "max_scope_to_where"),
    "assignments": (f"{SMALL} --small 4 --large 500 --rounds 1 --requests 1", "max_large_to_small"),
    "device-views": ("--small 5 --large 50 --rounds 2", "large_to_small"),
    "backup": ("--rows 2000 --devices 20", "second_to_first"),
    "restore": (f"{SMALL} --others 1 --rounds 1", "restore_to_ingest"),
    "replication": (f"{SMALL} --rounds 2 --rate 1000 --seconds 3", "sent_to_written"),
    "delete": ("--rows 100000 --devices 1000 --rounds 1", "rows_deleted"),
    "undo": (f"{SMALL} --deletes 3 --rounds 1", "update_to_insert"),
    "views": ("--rows 20000 --loads 2 --rounds 1", "max_view_to_rows"),
    "view-states": ("--devices 3 --days 4 --rounds 1", "view_to_rows"),
    "alerts": (f"{SMALL} --rounds 1 --interval 2 --runs 2", "ingest_ratio"),
    "live": (f"{SMALL} --subscribers 5 --rounds 1", "ingest_ratio"),
    "attributes": (f"{SMALL} --cars 100 --rounds 1", "map_to_latest"),
    "tier": (f"{SMALL} --rounds 1", "one_device_share_of_day"),
    "asof": (f"{SMALL} --rounds 1", "ratio_to_duckdb"),
    "protocols": (f"{SMALL} --rounds 1", "flight_to_http_arrow"),
    "spellings": ("--devices 5 --rounds 1 --requests 2", "slowest_to_fastest_filter"),
    "scan": ("--rows 60000 --devices 20 --rounds 1", "ratio_to_duckdb"),
    "size": (f"{SMALL} --data tv,single", "to_clickhouse"),
    "switches": (f"{SMALL} --rounds 1 --requests 1", "page_cache"),
    "memory": (SMALL, "peak_anonymous_mib"),
}
CLUSTER_CASES = {
    "failover": ("--kills 1 --hangs 1 --transfers 0 --rolling 1", "events"),
    "query-node": (f"{SMALL} --rounds 1 --shards 2", "queries"),
    "capacity": (f"{SMALL} --idle-seconds 1", "c3"),
    "traffic": (SMALL, "by_purpose"),
}

pytestmark = pytest.mark.slow


def measure(directory, command, *flags):
    """Returns the printed results. The run must leave nothing behind but its report."""
    result = run_bench(directory, *command.split(), *flags)
    assert result.returncode == 0, result.stdout
    assert [path.suffix for path in directory.iterdir()] == [".json"]
    return json.loads(result.stdout)


@pytest.mark.parametrize(
    "case", [*NODE_CASES, *(pytest.param(case, marks=pytest.mark.serial) for case in CLUSTER_CASES)]
)
def test_case_reports_its_figure(case, tmp_path):
    flags, figure = (NODE_CASES | CLUSTER_CASES)[case]
    assert measure(tmp_path, f"{case} {flags}")[case][figure]


def test_flags_are_parsed_without_any_package():
    environment = {"PYTHONPATH": f"{ROOT / 'bench'}:{ROOT / 'tests/python'}"}
    subprocess.run([sys.executable, "-BS", "-m", "suite", "--help"], env=environment, check=True)


@pytest.mark.serial
def test_leaders_and_writes_survive_32_busy_loops_per_core(tmp_path):
    level = measure(tmp_path, "busy --loops 32 --seconds 30")["busy"]["loops_per_core"]["32"]

    assert level["writes"] >= 3
    assert level["elections"] <= 64


def test_forecast_beats_the_rules_that_need_no_model(tmp_path):
    result = measure(tmp_path, "forecast")["forecast"]["all series"]

    assert result["geometric_mean"] <= 0.85
    assert result["worst"] <= 1.35
    assert 0.85 <= result["coverage"] <= 0.99


@pytest.mark.skipif(not shutil.which("kafka-java"), reason="needs Kafka from tests/install-tools")
def test_kafka_is_compared_with_http(tmp_path):
    assert measure(tmp_path, f"kafka {SMALL} --rounds 1")["kafka"]["kafka_to_http"]


def test_write_workloads_run_by_default_and_store_every_row(tmp_path):
    results = measure(tmp_path, SMALL)

    assert results["baseline_sync_4k"]["p50_ms"] > 0
    for name, rows in {"hundred": 200, "one": 400, "ten": 800, "bulk": 4000}.items():
        assert results[name]["rows"] == results[name]["rows_stored"] == rows
        assert results[name]["failed_requests"] == 0
        assert results[name]["ratio_to_null_server"] > 0


def test_write_speed_is_relative_to_the_baseline(tmp_path):
    baseline, build = measure(tmp_path, f"--case one {SMALL}", "--against", BINARY)["one"]

    assert baseline["relative_speed"] == {"p25": 1, "p50": 1, "p75": 1}
    assert build["relative_speed"]["p50"] > 0


def test_other_cases_run_once_for_each_build(tmp_path):
    results = measure(tmp_path, f"copy {SMALL} --rounds 1", "--against", BINARY)

    assert list(results) == ["copy", "copy (baseline)"]


def test_builds_take_turns_with_ndjson(tmp_path, capfd):
    results = measure(tmp_path, f"ndjson {SMALL} --rounds 2", "--against", BINARY)

    turns = re.findall(r"writing NDJSON to (\w+)", capfd.readouterr().err)
    assert turns == ["alluvium", "baseline", "baseline", "alluvium"]
    assert results["ndjson"]["speed_to_baseline"]["NDJSON"]["p50"] > 0
    assert results["ndjson (baseline)"]["ndjson_rows_per_s"] > 0
