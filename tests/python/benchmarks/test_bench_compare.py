"""Runs `bench compare` on tiny data, with the real peers. Times are not judged."""

import json
import math
import shutil
import statistics
import xml.etree.ElementTree

import pytest

from harness import BINARY
from harness.bench import run_bench

SERVERS = {"alluvium", "QuestDB", "VictoriaMetrics", "InfluxDB"}

pytestmark = [pytest.mark.slow, pytest.mark.serial]


def compare(directory, *flags):
    """Returns the suites of the report. The command fails if any result differs from DuckDB's."""
    size = ["--rows", "10000", "--devices", "20", "--rounds", "1", "--serve-flag=--shards=2"]
    assert run_bench(directory, "compare", *size, *flags).returncode == 0
    assert {path.name for path in directory.iterdir()} == {
        "report.json",
        "report.html",
        "queries.svg",
    }
    return json.loads((directory / "report.json").read_text())["suites"]


@pytest.mark.skipif(
    not all(map(shutil.which, ["apt-get", "java", "mvn"])), reason="needs apt-get, java and mvn"
)
def test_all_peers_agree_with_duckdb(tmp_path):
    suites = compare(tmp_path, "--suites", "month,iot,one-line")

    assert [len(suite["queries"]) for suite in suites.values()] == [10, 13, 0]
    for suite in suites.values():
        assert all(suite["engines"][name]["ingest"]["rows_per_s"] > 0 for name in SERVERS)
        for query, results in suite["queries"].items():
            timed = {name for name, result in results.items() if "median_ms" in result}
            inexpressible = {name for name, result in results.items() if "inexpressible" in result}
            assert timed | inexpressible >= SERVERS | {"alluvium after COMPACT", "DuckDB"}, query
            assert inexpressible <= {"VictoriaMetrics", "InfluxDB"}, query
    assert "DuckDB on files of alluvium" in suites["iot"]["queries"]["avg-load"]
    assert all(result["bytes_per_row"] > 0 for result in suites["month"]["engines"].values())

    assert "cannot express" in (tmp_path / "report.html").read_text()
    labels = set(xml.etree.ElementTree.parse(tmp_path / "queries.svg").getroot().itertext())
    assert labels >= SERVERS | set(suites["month"]["queries"])


def test_second_binary_is_reported_as_the_baseline(tmp_path):
    day = compare(tmp_path, "--suites", "day", "--peers", "", "--against", BINARY)["day"]

    ratios = {row["ratio"]: row["value"] for row in day["ratios"]}
    assert ratios["bytes after COMPACT to baseline"] == pytest.approx(1, abs=0.1)
    assert ratios["ingest rate to baseline"] > 0
    logarithms = [
        math.log(results["alluvium"]["median_ms"] / results["baseline"]["median_ms"])
        for results in day["queries"].values()
    ]
    expected = math.exp(statistics.mean(logarithms))
    assert ratios["alluvium to baseline, geometric mean"] == pytest.approx(expected)
    assert all(results["DuckDB"]["rows"] != [0] for results in list(day["queries"].values())[:6])
