"""The ratios of one run that the project's goals refer to."""

import statistics

from suite.contestants import (
    AFTER_COMPACT,
    ALLUVIUM,
    BASELINE,
    DUCKDB,
    QUESTDB,
    compacted,
    on_files_of,
)
from suite.report import ratio_row


def time_ratio(results, engine, rivals):
    """Returns the time of `engine` for one query divided by that of the fastest of `rivals`.

    Returns None if any of these times is missing, so that a failure cannot improve a ratio.
    """
    times = [results.get(name, {}).get("median_ms") for name in (engine, *rivals)]
    return None if None in times else times[0] / min(times[1:])


def better_peers(suite):
    """Returns the peers that the dashboard goals refer to, as far as they were selected."""
    return [name for name in (QUESTDB, DUCKDB) if name in suite["engines"]]


def query_ratios(suite, engine, rivals, mean_goal=None, worst_goal=None):
    ratios = [time_ratio(results, engine, rivals) for results in suite["queries"].values()]
    is_complete = None not in ratios
    to = rivals[0] if len(rivals) == 1 else f"the better of {' and '.join(rivals)}"
    mean = statistics.geometric_mean(ratios) if is_complete else None
    yield ratio_row(f"{engine} to {to}, geometric mean", mean, mean_goal)
    yield ratio_row(f"{engine} to {to}, worst", max(ratios) if is_complete else None, worst_goal)


def baseline_ratio(suite, suffixes, read):
    """Returns a figure of alluvium divided by that of the baseline, or None after a failure.

    Each figure is the mean of `read(result)` over the nodes whose names have one of `suffixes`.
    """
    means = []
    for build in (ALLUVIUM, BASELINE):
        results = [suite["engines"][build + suffix] for suffix in suffixes]
        if any("error" in result for result in results):
            return None
        means.append(statistics.mean(map(read, results)))
    return means[0] / means[1]


def suite_ratios(name, suite):
    """Yields the ratios of one suite. Those without a `goal` are for information."""
    has_baseline = BASELINE in suite["engines"]
    for build in [ALLUVIUM, BASELINE] if has_baseline else [ALLUVIUM]:
        if name == "iot":
            goal = 0.6 if build == ALLUVIUM else None
            yield from query_ratios(suite, compacted(build), [on_files_of(build)], goal)
        elif suite["queries"]:
            goals = (0.8, 1.5) if build == ALLUVIUM and QUESTDB in suite["engines"] else ()
            for engine in (build, compacted(build)):
                yield from query_ratios(suite, engine, better_peers(suite), *goals)
    if not has_baseline:
        return
    suffixes = ["", AFTER_COMPACT] if suite["queries"] else [""]
    rate = baseline_ratio(suite, suffixes, lambda result: result["ingest"]["rows_per_s"])
    yield ratio_row("ingest rate to baseline", rate, at_least=0.95 if suite["queries"] else None)
    if suite["queries"]:
        for suffix in suffixes:
            size = baseline_ratio(suite, [suffix], lambda result: result["bytes_per_row"])
            yield ratio_row(f"bytes{suffix} to baseline", size, at_most=1.1)
            yield from query_ratios(suite, ALLUVIUM + suffix, [BASELINE + suffix])
