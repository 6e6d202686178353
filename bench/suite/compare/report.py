"""Turns the results of a run into text for the terminal, JSON, one HTML page and SVG charts."""

from html import escape

from suite.compare.charts import bar_chart, query_chart
from suite.compare.ratios import select_peers, time_ratio
from suite.compare.wide import means
from suite.contestants import AFTER_COMPACT, ALLUVIUM, BASELINE, WITH_LATE_ROWS, WITH_RESENT_WRITES
from suite.report import describe_run, format_number, ratio_table, text_table, write_json
from suite.svg import STYLES

CSS = """
body { font: 15px/1.5 sans-serif; color: #222; background: #fff; max-width: 960px;
       margin: 2em auto; padding: 0 1em }
table { border-collapse: collapse; margin: 1em 0; font-size: 13px; width: 100% }
th, td { border-bottom: 1px solid #ddd; padding: 3px 8px; text-align: left; vertical-align: top }
.numbers :is(th, td):not(:first-child) { text-align: right; font-variant-numeric: tabular-nums }
h2 { margin-top: 2em }
svg { margin: 1em 0 }
"""


def query_engines(suite):
    """Returns the engines that took part in the queries of a suite."""
    return [name for name in STYLES if any(name in r for r in suite["queries"].values())]


def suite_engines(suite):
    return {name: suite["engines"][name] for name in STYLES if name in suite["engines"]}


def describe_suite(suite):
    size = f"{suite['rows']:,} rows of {suite['devices']:,} devices in {suite['hours']:,.1f} hours"
    return f"{suite['title']}: {size}"


def list_errors(report):
    """Returns a message for each failed load, failed query and wrong result."""
    return [
        f"{name}, {subject}, {engine}: {result['error']}"
        for name, suite in report["suites"].items()
        for subject, results in [("load", suite["engines"]), *suite["queries"].items()]
        for engine, result in results.items()
        if "error" in result
    ] + [
        f"{name}, {error}"
        for name, suite in report["suites"].items()
        for error in suite.get("errors", [])
    ]


def ingest_table(suite):
    keys = ["rows_per_s", "ack_p50_ms", "ack_p99_ms", "cpu_s_per_million_rows"]
    rows = [["Engine", "Rows/s", "p50 ms", "p99 ms", "CPU-s per million rows", "Bytes per row"]]
    for name, result in suite_engines(suite).items():
        values = [*map(result.get("ingest", {}).get, keys), result.get("bytes_per_row")]
        if "error" in result:
            rows.append([name, *["failed"] * len(values)])
        elif any(values):
            rows.append([name, *map(format_number, values)])
    return rows


def live_table(suite):
    columns = {
        "rows_per_s": "Rows/s",
        "queries_per_s": "Queries/s",
        "catch_up_s": "Seconds until all rows are visible",
        "query_p95_ms": "p95 of all queries, ms",
    }
    rows = [
        [name, *(format_number(result["live"][key]) for key in columns)]
        for name, result in suite_engines(suite).items()
        if "live" in result
    ]
    return [["Engine", *columns.values()], *rows]


def query_table(suite, figure="median_ms", title="Median, ms"):
    def cell(result):
        if "inexpressible" in result:
            return "cannot express"
        return "failed" if "error" in result else format_number(result.get(figure))

    engines = query_engines(suite)
    rows = [[query, *(cell(r[e]) for e in engines)] for query, r in suite["queries"].items()]
    return [[title, *engines], *rows]


def peer_table(suite):
    """Returns the time of alluvium for each query, divided by that of each peer."""
    peers = select_peers(suite)
    if "means" in suite or not peers:
        return []
    return [[f"{ALLUVIUM} to", *peers]] + [
        [query, *(format_number(time_ratio(results, ALLUVIUM, [peer])) for peer in peers)]
        for query, results in suite["queries"].items()
    ]


def first_run_table(suite):
    results = (result for query in suite["queries"].values() for result in query.values())
    is_measured = any("first_ms" in result for result in results)
    return query_table(suite, "first_ms", "First run, ms") if is_measured else []


def wide_tables(suite):
    """Returns the further tables of a fleet of `wide`. The last ones are its summary."""
    if "means" not in suite:
        return []
    cpu_table = query_table(suite, "cpu_ms", "Median CPU time, ms")
    return [cpu_table, *means.ratio_tables(suite), *means.mean_tables(suite)]


def engine_table(report):
    engines = {n: r for suite in report["suites"].values() for n, r in suite_engines(suite).items()}
    rows = {}
    for name, result in engines.items():
        for suffix in (AFTER_COMPACT, WITH_LATE_ROWS, WITH_RESENT_WRITES):
            name = name.removesuffix(suffix)
        rows[name] = [name, result["version"], result["durability"]]
    return [["Engine", "Version", "Durability"], *rows.values()]


def html_table(rows, kind="numbers"):
    if len(rows) < 2:
        return ""
    lines = (
        "<tr>" + "".join(f"<{'td' if number else 'th'}>{escape(cell)}" for cell in row)
        for number, row in enumerate(rows)
    )
    return f'<table class="{kind}">\n' + "\n".join(lines) + "\n</table>"


def to_text(report):
    parts = [describe_run(report), "\n\n", text_table(engine_table(report), str.ljust)]
    for suite in report["suites"].values():
        parts.append(f"== {describe_suite(suite)}\n\n")
        tables = [
            ingest_table(suite),
            live_table(suite),
            first_run_table(suite),
            query_table(suite),
            peer_table(suite),
            *wide_tables(suite),
        ]
        parts += map(text_table, [*tables, ratio_table(suite["ratios"])])
    return "".join(parts)


def bar_charts(engines):
    """Returns the charts `ingest` and `size`, as far as the results of `engines` have figures."""
    charts = {}
    # The node that is compacted later takes its load like the other one.
    loaded = {n: r for n, r in engines.items() if "ingest" in r and not n.endswith(AFTER_COMPACT)}
    if rates := {name: result["ingest"]["rows_per_s"] for name, result in loaded.items()}:
        charts["ingest"] = bar_chart("Acknowledged rows per second, higher is better", rates)
    if sizes := {name: r["bytes_per_row"] for name, r in engines.items() if "bytes_per_row" in r}:
        charts["size"] = bar_chart("Bytes per row on disk, lower is better", sizes)
    return charts


def suite_to_html(suite):
    engines = suite_engines(suite)
    parts = [f"<h2>{escape(describe_suite(suite))}</h2>", html_table(ratio_table(suite["ratios"]))]
    if suite["queries"]:
        texts = [
            [query, engine, result.get("text") or f"Cannot express: {result.get('inexpressible')}"]
            for query, results in suite["queries"].items()
            for engine, result in results.items()
        ]
        parts += [
            query_chart(suite, query_engines(suite)),
            html_table(query_table(suite)),
            html_table(first_run_table(suite)),
            *map(html_table, wide_tables(suite)),
            "<details><summary>Query texts of the last round</summary>",
            html_table([["Query", "Engine", "Text"], *texts], "texts"),
            "</details>",
        ]
    parts += bar_charts(engines).values()
    return "\n".join([*parts, html_table(ingest_table(suite)), html_table(live_table(suite))])


def to_html(report):
    return "\n".join(
        [
            '<!doctype html>\n<html lang="en">\n<meta charset="utf-8">',
            '<meta name="viewport" content="width=device-width, initial-scale=1">',
            f"<title>alluvium and its peers</title>\n<style>{CSS}</style>",
            f"<h1>alluvium and its peers</h1>\n<p>{escape(describe_run(report))} All engines got "
            "the same lines, and the results were checked against DuckDB. A ratio of times "
            "below 1 means that alluvium is faster.</p>",
            html_table(engine_table(report), "texts"),
            html_table([["Errors"], *([error] for error in list_errors(report))], "texts"),
            *map(suite_to_html, report["suites"].values()),
            "</html>\n",
        ]
    )


def write_files(report, directory):
    """Writes report.json, report.html and the charts of the first suite that has queries."""
    write_json(directory / "report.json", report)
    (directory / "report.html").write_text(to_html(report), encoding="utf-8")
    for name in ("queries", "ingest", "size"):
        (directory / f"{name}.svg").unlink(missing_ok=True)

    if suite := next((s for s in report["suites"].values() if s["queries"]), None):
        engines = [name for name in query_engines(suite) if BASELINE not in name]
        versions = [f"{n} {v}" for n, v, _ in engine_table(report)[1:] if n in engines]
        charts = bar_charts({n: r for n, r in suite_engines(suite).items() if BASELINE not in n})
        notes = [describe_run(report), ", ".join(versions) + "."]
        for name, chart in (charts | {"queries": query_chart(suite, engines, notes)}).items():
            (directory / f"{name}.svg").write_text(chart, encoding="utf-8")
