"""The CPU time of a small and a large result in each format, against DuckDB and ClickHouse.

A result has eleven columns of the cars of `bench compare --suites wide`: the rows of one car, or of
all. Its literals change in each request. The first result of each format and size must equal
DuckDB's. The peers write the most similar format, without a network, and DuckDB has none like
`postgres-binary`.

    cpu_ms            the CPU time of a request in each engine, without that of a client
    to_better_peer    the time of alluvium to the lower one of the peers
"""

from typing import Any

from suite.cases.results.formats import FORMATS
from suite.context import Case, Context
from suite.options import number, subset, two_sizes


def measure(context: Context) -> dict[str, Any]:
    # This imports DuckDB and PyArrow, which other cases do not need.
    from suite.cases.results.turns import measure_formats

    return measure_formats(context)


CASE = Case(
    __doc__,
    measure,
    [
        subset("--formats", "formats to measure", FORMATS),
        *two_sizes("result, approximately", 500_000),
        number("--rounds", "turns of each engine", 3),
        number("--requests", "requests for the small result in one turn", 20),
    ],
    needs_packages=True,
)
