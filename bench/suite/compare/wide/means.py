"""The geometric means of the suite `wide`, and its tables in the report."""

import statistics
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Any

from suite.compare.ratios import describe_rivals, time_ratio
from suite.contestants import ALLUVIUM, BASELINE, CLICKHOUSE, DUCKDB
from suite.report import format_number

# This imports DuckDB, which `bench` installs only after it has parsed its flags.
if TYPE_CHECKING:
    from suite.compare.wide.query import WideQuery

# The figures of one query, by engine.
type Results = dict[str, dict[str, Any]]

FAMILIES = ["windows", "grouping", "counters", "filters", "joins", "raw", "few"]
FIGURES = {
    "cpu_ms": "CPU",
    "median_ms": "Latency",
    "first_cpu_ms": "CPU after a restart",
    "first_ms": "Latency after a restart",
}


def list_comparisons(engines: Collection[str]) -> Iterator[tuple[str, list[str]]]:
    """Yields each node with the engines whose best time it is divided by."""
    peers = [name for name in engines if name in (DUCKDB, CLICKHOUSE)]
    for node in engines:
        if node not in peers:
            yield node, peers
        if node.startswith(ALLUVIUM) and (old := node.replace(ALLUVIUM, BASELINE)) in engines:
            yield node, [old]


def mean_ratio(results: list[Results], node: str, rivals: list[str], figure: str) -> float | None:
    """Returns None if a time is missing, so that a failure cannot improve a mean."""
    ratios = [time_ratio(result, node, rivals, figure) for result in results]
    return None if None in ratios else statistics.geometric_mean(ratios)


def compute_means(
    groups: dict[str, list[WideQuery]], results: dict[WideQuery, Results]
) -> dict[str, list[dict[str, Any]]]:
    """Returns the means of each comparison, for each family and overall.

    `groups` maps names to lists of queries. `results` maps each query to its results by engine.
    """
    groups = {"all": list(results)} | groups
    means: dict[str, list[dict[str, Any]]] = {}
    for node, rivals in list_comparisons(next(iter(results.values()))):
        rows = means[f"{node} to {describe_rivals(rivals)}"] = []
        for group, queries in groups.items():
            for family in [*FAMILIES, "overall"]:
                if chosen := [results[q] for q in queries if family in (q.family, "overall")]:
                    ratios = {name: mean_ratio(chosen, node, rivals, name) for name in FIGURES}
                    rows.append({"group": group, "family": family, "queries": len(chosen)} | ratios)
    return means


def mean_tables(suite: dict[str, Any]) -> Iterator[list[list[str]]]:
    for comparison, rows in suite["means"].items():
        yield [[comparison, "Queries", *FIGURES.values()]] + [
            [
                f"{row['group']}: {row['family']}",
                str(row["queries"]),
                *(format_number(row[figure]) for figure in FIGURES),
            ]
            for row in rows
        ]


def ratio_tables(suite: dict[str, Any]) -> Iterator[list[list[str]]]:
    """Yields the ratios of each visible query, in one table for each comparison."""
    for node, rivals in list_comparisons(suite["engines"]):
        yield [[f"{node} to {describe_rivals(rivals)}", *FIGURES.values()]] + [
            [query, *(format_number(time_ratio(results, node, rivals, name)) for name in FIGURES)]
            for query, results in suite["queries"].items()
        ]
