"""Runs `bench scale` on tiny data. Times are not judged."""

import json
import statistics
import xml.etree.ElementTree

import pytest

from harness import BINARY
from harness.bench import run_bench

CASES = [
    "nodes",
    "connections",
    "cores",
    "aggregates",
    "devices",
    "latest",
    "shards",
    "idle",
    "restart",
    "cpu",
]

pytestmark = [pytest.mark.slow, pytest.mark.serial]


def scale(directory, *flags):
    """Returns the exit code, and the report of each case."""
    code = run_bench(directory, "scale", "--percent", "0.1", *flags).returncode
    assert all(path.suffix in (".json", ".svg") for path in directory.iterdir())
    return code, {path.stem: json.loads(path.read_text()) for path in directory.glob("*.json")}


def labels(path):
    return "\n".join(xml.etree.ElementTree.parse(path).getroot().itertext())


def test_case_has_a_curve_and_ratios_without_a_baseline(tmp_path):
    code, reports = scale(tmp_path, "--cases", ",".join(CASES), "--rounds", "1")

    assert code == 0
    assert reports.keys() == set(CASES)
    for name, report in reports.items():
        points = report["curves"]["alluvium"]
        assert len(points) >= 3
        assert all(point["medians"].keys() == report["figures"].keys() for point in points)

        chart = labels(tmp_path / f"{name}.svg")
        assert "baseline" not in chart
        assert bool(report["ratios"]) == (name != "cpu")
        for row in report["ratios"]:
            assert row["value"] is not None
            assert row["ratio"] in chart


def test_history_relates_each_query_and_the_settled_size(tmp_path):
    code, reports = scale(tmp_path, "--cases", "history", "--rounds", "2", "--settle-seconds", "1")

    assert code == 0
    report = reports["history"]
    short, long = (point["medians"] for point in report["curves"]["alluvium"])
    assert short.keys() == long.keys() == report["figures"].keys()
    assert long["million_rows"] == pytest.approx(10 * short["million_rows"], rel=0.01)

    ratios = {row["ratio"]: row["value"] for row in report["ratios"]}
    size = ratios.pop("bytes 1 s after loading 30 days to those after COMPACT")
    assert size == pytest.approx(long["settled_bytes"] / long["compacted_bytes"])
    shorthand = ratios.pop("device_state() to last() of every field")
    assert shorthand == pytest.approx(long["device_state()"] / long["last() of every field"])

    assert len(ratios) > 10
    for label, value in ratios.items():
        query = label.removesuffix(", 30 days to 3")
        assert value == pytest.approx((long[query] + 5) / (short[query] + 5))
        assert label in labels(tmp_path / "history.svg")


def test_year_is_related_to_a_week_for_each_query(tmp_path):
    code, reports = scale(tmp_path, "--cases", "year", "--rounds", "1")

    assert code == 0
    week, year = (point["medians"] for point in reports["year"]["curves"]["alluvium"])
    ratios = {row["ratio"]: row["value"] for row in reports["year"]["ratios"]}
    assert len(ratios) == 5
    for label, value in ratios.items():
        query = label.removesuffix(" in CPU-ms, 365 days to 7")
        assert value == pytest.approx(year[query] / week[query])


def test_phones_have_every_figure_and_ratio(tmp_path):
    code, reports = scale(tmp_path, "--cases", "phones", "--rounds", "1")

    assert code == 0
    report = reports["phones"]
    assert all(
        p["medians"].keys() == report["figures"].keys() for p in report["curves"]["alluvium"]
    )
    assert len(report["ratios"]) > 10 and all(row["value"] for row in report["ratios"])


def test_second_binary_takes_part_in_every_round_of_the_cpu_case(tmp_path):
    code, reports = scale(tmp_path, "--cases", "cpu", "--rounds", "2", "--against", BINARY)

    assert code == 0
    curves = reports["cpu"]["curves"]
    new, old = (curves[build][-1]["samples"]["rows_per_s"] for build in ("alluvium", "baseline"))
    assert len(new) == len(old) == 2
    ratios = {row["ratio"]: row["value"] for row in reports["cpu"]["ratios"]}
    expected = statistics.median(a / b for a, b in zip(new, old, strict=True))
    assert ratios["bulk rows/s to baseline"] == pytest.approx(expected)


@pytest.mark.parametrize(("flag", "exit_code"), [("--against-timeout", 0), ("--timeout", 1)])
def test_timeout_is_plotted_and_fails_the_run_unless_it_is_the_baselines(tmp_path, flag, exit_code):
    flags = ["--cases", "devices", "--rounds", "1", "--against", BINARY, flag, "0.001"]
    code, reports = scale(tmp_path, *flags)

    assert code == exit_code
    is_measured = [row["value"] is not None for row in reports["devices"]["ratios"]]
    assert is_measured == [exit_code == 0, exit_code == 1]
    assert "took more than 0.001 s" in labels(tmp_path / "devices.svg")
