"""Runs `bench compare` on tiny data, with the real peers. Times are not judged."""

import json
import shutil
import statistics
import xml.etree.ElementTree

import pytest

from harness import BINARY
from harness.bench import run_bench

SERVERS = {"alluvium", "QuestDB", "VictoriaMetrics", "InfluxDB"}

pytestmark = [pytest.mark.slow, pytest.mark.serial]
needs_peers = pytest.mark.skipif(
    not all(map(shutil.which, ["apt-get", "java", "mvn"])), reason="needs apt-get, java and mvn"
)


def compare(directory, *flags, charts=("ingest", "queries", "size")):
    """Returns the suites of the report. The command fails if any result differs from DuckDB's."""
    size = ["--rows", "10000", "--devices", "20", "--rounds", "1", "--serve-flag=--shards=2"]
    assert run_bench(directory, "compare", *size, "--settle-seconds=0", *flags).returncode == 0
    files = {"report.json", "report.html", *(f"{chart}.svg" for chart in charts)}
    assert {path.name for path in directory.iterdir()} == files
    return json.loads((directory / "report.json").read_text())["suites"]


def read_ratios(suite):
    return {row["ratio"]: row for row in suite["ratios"]}


def mean_ratio(suite, engine, *rivals):
    """Returns the geometric mean of the times of `engine` to those of its fastest rival."""
    return statistics.geometric_mean(
        results[engine]["median_ms"] / min(results[rival]["median_ms"] for rival in rivals)
        for results in suite["queries"].values()
    )


@needs_peers
def test_all_peers_agree_with_duckdb(tmp_path):
    suites = compare(tmp_path, "--suites", "month,percentile,iot,one-line")

    assert [len(suite["queries"]) for suite in suites.values()] == [10, 1, 13, 0]
    for suite in suites.values():
        for name in SERVERS | {"newer VictoriaMetrics"}:
            assert suite["engines"][name]["ingest"]["rows_per_s"] > 0
        for query, results in suite["queries"].items():
            timed = {name for name, result in results.items() if "median_ms" in result}
            inexpressible = {name for name, result in results.items() if "inexpressible" in result}
            assert timed | inexpressible >= SERVERS | {"alluvium after COMPACT", "DuckDB"}, query
            assert inexpressible <= {"VictoriaMetrics", "InfluxDB"}, query
    assert "DuckDB on files of alluvium" in suites["iot"]["queries"]["avg-load"]
    assert all(result["bytes_per_row"] > 0 for result in suites["month"]["engines"].values())

    row = read_ratios(suites["month"])[
        "alluvium to the best of QuestDB, DuckDB and ClickHouse, geometric mean"
    ]
    expected = mean_ratio(suites["month"], "alluvium", "QuestDB", "DuckDB", "ClickHouse")
    assert row["value"] == pytest.approx(expected)

    assert "cannot express" in (tmp_path / "report.html").read_text()
    labels = set(xml.etree.ElementTree.parse(tmp_path / "queries.svg").getroot().itertext())
    assert labels >= SERVERS | {"ClickHouse"} | set(suites["month"]["queries"])


@needs_peers
def test_queries_during_late_and_repeated_writes_agree_with_duckdb(tmp_path):
    load = ["--live-rows", "1000", "--live-queries", "10"]
    # These suites measure neither a load nor a size.
    flags = ["--suites", "late,live", "--peers", "questdb", *load]
    suites = compare(tmp_path, *flags, charts=["queries"])

    for suite, engine, rival in [
        ("late", "alluvium with late rows", "alluvium"),
        ("late", "alluvium with resent writes", "alluvium"),
        ("live", "alluvium", "QuestDB"),
    ]:
        row = read_ratios(suites[suite])[f"{engine} to {rival}, geometric mean"]
        assert row["value"] == pytest.approx(mean_ratio(suites[suite], engine, rival))

    for name in ("alluvium", "QuestDB"):
        assert 0 < suites["live"]["engines"][name]["live"]["rows_per_s"] <= 1000
        for results in suites["live"]["queries"].values():
            # Each of the four clients has timed the query, and each round has checked it.
            assert len(results[name]["ms"]) == 4
            assert results[name]["checked"] >= 2


def test_second_binary_is_reported_as_the_baseline(tmp_path):
    day = compare(tmp_path, "--suites", "day", "--peers", "", "--against", BINARY)["day"]

    ratios = {row["ratio"]: row["value"] for row in day["ratios"]}
    assert ratios["bytes after COMPACT to baseline"] == pytest.approx(1, abs=0.1)
    assert ratios["ingest rate to baseline"] > 0
    expected = mean_ratio(day, "alluvium", "baseline")
    assert ratios["alluvium to baseline, geometric mean"] == pytest.approx(expected)
    assert any(label.startswith("alluvium to baseline, worst (") for label in ratios)
    for results in day["queries"].values():
        assert all(result["first_ms"] > 0 and len(result["ms"]) == 1 for result in results.values())
    assert all(results["DuckDB"]["rows"] != [0] for results in list(day["queries"].values())[:6])


def test_wide_queries_agree_with_duckdb_and_held_out_ones_have_only_means(tmp_path):
    flags = ["--suites", "wide", "--wide-rounds=1", "--wide-no-restarts"]
    suites = compare(tmp_path, *flags, charts=["queries"])

    assert list(suites) == ["wide-cars", "wide-phones"]
    for suite in suites.values():
        rows = suite["means"]["alluvium after COMPACT to the best of DuckDB and ClickHouse"]
        means = {(row["group"], row["family"]): row for row in rows}
        assert len(means) == 3 * 8
        for (group, family), row in means.items():
            assert row["cpu_ms"] > 0
            assert group != "held out" or 3 * row["queries"] == means["all", family]["queries"]

        assert len(suite["queries"]) == means["visible", "overall"]["queries"] == 40
        expected = mean_ratio(suite, "alluvium after COMPACT", "DuckDB", "ClickHouse")
        assert means["visible", "overall"]["median_ms"] == pytest.approx(expected)
    assert not any("held-out-" in path.read_text() for path in tmp_path.iterdir())


def test_wide_compares_builds_after_restarts_and_reuses_its_data(tmp_path_factory):
    data = tmp_path_factory.mktemp("data")
    flags = ["--suites", "wide", "--wide-rounds=1", "--wide-fleets=cars", "--wide-families=raw"]
    flags += ["--peers", "", "--against", BINARY, "--wide-data", data]

    def run(*more):
        suites = compare(tmp_path_factory.mktemp("run"), *flags, *more, charts=["queries"])
        loaded_at = {path: path.stat().st_mtime_ns for path in data.glob("*/*.complete")}
        return suites["wide-cars"]["means"], loaded_at

    means, loaded_at = run()
    assert len(loaded_at) == 3
    rows = means["alluvium after COMPACT to baseline after COMPACT"]
    assert all(row["first_cpu_ms"] > 0 for row in rows)

    means, reloaded_at = run("--wide-no-restarts", "--wide-as-loaded")
    assert reloaded_at == loaded_at
    assert all(row["first_cpu_ms"] is None for row in means["alluvium to baseline"])
