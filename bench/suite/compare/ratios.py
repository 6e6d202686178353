"""The ratios that summarize each suite of a run."""

import statistics

from suite.contestants import (
    AFTER_COMPACT,
    ALLUVIUM,
    BASELINE,
    CLICKHOUSE,
    DUCKDB,
    QUESTDB,
    WITH_LATE_ROWS,
    WITH_RESENT_WRITES,
    compacted,
    on_files_of,
)
from suite.report import ratio_row

DASHBOARD_PEERS = [QUESTDB, DUCKDB, CLICKHOUSE]


def time_ratio(results, engine, rivals, figure="median_ms"):
    """Returns the time of `engine` for one query divided by that of the fastest of `rivals`.

    Returns None if any of these times is missing, so that a failure cannot improve a ratio.
    """
    times = [results.get(name, {}).get(figure) for name in (engine, *rivals)]
    return None if None in times else times[0] / min(times[1:])


def select_peers(suite):
    """Returns those of `DASHBOARD_PEERS` that took part in a suite."""
    return [name for name in DASHBOARD_PEERS if name in suite["engines"]]


def describe_rivals(rivals):
    *others, last = rivals
    return f"the best of {', '.join(others)} and {last}" if others else last


def query_ratios(suite, engine, rivals):
    ratios = [time_ratio(results, engine, rivals) for results in suite["queries"].values()]
    is_complete = None not in ratios
    to = describe_rivals(rivals)
    mean = statistics.geometric_mean(ratios) if is_complete else None
    yield ratio_row(f"{engine} to {to}, geometric mean", mean)
    if is_complete:
        worst, query = max(zip(ratios, suite["queries"], strict=True))
        yield ratio_row(f"{engine} to {to}, worst ({query})", worst)
    else:
        yield ratio_row(f"{engine} to {to}, worst", None)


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


def late_ratios(suite):
    for build in (ALLUVIUM, BASELINE):
        if build in suite["engines"]:
            for suffix in (WITH_LATE_ROWS, WITH_RESENT_WRITES):
                yield from query_ratios(suite, build + suffix, [build])


def live_ratios(suite):
    for name, result in suite["engines"].items():
        # A comparison with an overloaded server would say little.
        share = result.get("live", {}).get("sustained_share")
        yield ratio_row(f"{name}, sustained share of the offered load", share)
    if QUESTDB in suite["engines"]:
        yield from query_ratios(suite, ALLUVIUM, [QUESTDB])
    if BASELINE in suite["engines"]:
        yield from query_ratios(suite, ALLUVIUM, [BASELINE])


def suite_ratios(name, suite):
    """Yields the ratios of one suite."""
    if name == "late":
        return late_ratios(suite)
    if name == "live":
        return live_ratios(suite)
    # The fleets of `wide` have their own tables of means.
    return () if "means" in suite else loaded_ratios(name, suite)


def loaded_ratios(name, suite):
    """Yields the ratios of a suite that queries after its load."""
    has_baseline = BASELINE in suite["engines"]
    for build in [ALLUVIUM, BASELINE] if has_baseline else [ALLUVIUM]:
        if name == "iot":
            yield from query_ratios(suite, compacted(build), [on_files_of(build)])
        elif suite["queries"]:
            peers = select_peers(suite)
            for engine in (build, compacted(build)):
                yield from query_ratios(suite, engine, peers)
    if not has_baseline:
        return
    suffixes = ["", AFTER_COMPACT] if suite["queries"] else [""]
    rate = baseline_ratio(suite, suffixes, lambda result: result["ingest"]["rows_per_s"])
    yield ratio_row("ingest rate to baseline", rate)
    if suite["queries"]:
        for suffix in suffixes:
            size = baseline_ratio(suite, [suffix], lambda result: result["bytes_per_row"])
            yield ratio_row(f"bytes{suffix} to baseline", size)
            yield from query_ratios(suite, ALLUVIUM + suffix, [BASELINE + suffix])
