"""The bar chart and the query chart."""

import math

from suite.compare.ratios import describe_rivals, select_peers, time_ratio
from suite.contestants import ALLUVIUM, WITH_LATE_ROWS, WITH_RESENT_WRITES, compacted
from suite.report import format_number
from suite.svg import STYLES, WIDTH, document, marker, text

LEFT, RIGHT, ROW = 240, 750, 34


def bar_chart(title, values):
    """Draws one bar for each engine in `values`, on a linear scale."""
    parts, largest = [], max(values.values(), default=0) or 1
    for number, (engine, value) in enumerate(values.items()):
        y, length = 44 + 22 * number, (RIGHT - LEFT) * value / largest
        color = STYLES[engine][0]
        parts += [
            text(LEFT - 10, y, engine, "end"),
            f'<rect x="{LEFT}" y="{y - 8}" width="{length:.1f}" height="16" fill="{color}"/>',
            text(LEFT + length + 6, y, format_number(value)),
        ]
    return document(title, 44 + 22 * len(values), parts)


def choose_columns(suite):
    """Returns the title and the divisors of the ratio columns, and the heading for each engine."""
    if ALLUVIUM + WITH_LATE_ROWS in suite["engines"]:
        headings = {ALLUVIUM + WITH_LATE_ROWS: "late", ALLUVIUM + WITH_RESENT_WRITES: "resent"}
        return "÷ ordered rows", [ALLUVIUM], headings

    peers = select_peers(suite)
    if not peers:
        return "", [], {}
    headings = {ALLUVIUM: "live"}
    if compacted(ALLUVIUM) in suite["engines"]:
        headings = {ALLUVIUM: "as loaded", compacted(ALLUVIUM): "compacted"}
    headings = {node: heading for node, heading in headings.items() if node in suite["engines"]}
    return f"alluvium ÷ {describe_rivals(peers)}", peers, headings


def query_chart(suite, engines, notes=()):
    """Draws the median time of each query on a logarithmic scale, with a marker for each engine.

    Columns on the right give alluvium's ratios. Missing markers are explained below the chart,
    followed by `notes`.
    """
    queries = suite["queries"]
    ratio_title, rivals, headings = choose_columns(suite)
    times = [r[e]["median_ms"] for r in queries.values() for e in engines if "median_ms" in r[e]]
    low = math.floor(math.log10(min(times, default=1)))
    high = math.floor(math.log10(max(times, default=1))) + 1

    def position(ms):
        return LEFT + (RIGHT - LEFT) * (math.log10(ms) - low) / (high - low)

    parts = []
    for number, engine in enumerate(engines):
        x, y = 16 + number % 4 * 220, 42 + number // 4 * 18
        parts += [marker(engine, x, y, engine), text(x + 12, y, engine)]
    top = 72 + math.ceil(len(engines) / 4) * 18
    bottom = top + ROW * len(queries)
    parts.append(text(WIDTH - 10, top - 28, ratio_title, "end"))
    columns = dict(zip(headings, [RIGHT + 65, WIDTH - 10], strict=False))
    parts += [text(x, top - 12, headings[engine], "end") for engine, x in columns.items()]
    for power in range(low, high + 1):
        x = position(10**power)
        label = f"{10**power:g} ms" if power < 3 else f"{10 ** (power - 3)} s"
        parts.append(f'<path d="M{x:.1f} {top}V{bottom}" stroke="#ccc"/>')
        parts.append(text(x, bottom + 12, label, "middle"))
    missing = {}
    for number, (query, results) in enumerate(queries.items()):
        y = top + ROW * number + ROW // 2
        parts.append(f'<path d="M10 {y - ROW // 2}H{WIDTH - 10}" stroke="#e5e5e5"/>')
        parts.append(text(LEFT - 10, y, query, "end"))
        for index, engine in enumerate(engines):
            if ms := results[engine].get("median_ms"):
                # Each engine has its own height, so that equal times do not hide each other.
                offset = round(20 * (index + 0.5) / len(engines)) - 10
                tooltip = f"{engine}: {format_number(ms)} ms"
                parts.append(marker(engine, position(ms), y + offset, tooltip))
            else:
                verb = "cannot express" if "inexpressible" in results[engine] else "failed"
                missing.setdefault(f"{engine} {verb}", []).append(query)
        for engine, x in columns.items():
            ratio = time_ratio(results, engine, rivals)
            style = 'fill="#b00020" font-weight="bold"' if (ratio or 0) > 1 else 'fill="#222"'
            parts.append(text(x, y, format_number(ratio), "end", style))
    gaps = [
        f"{subject} {' and '.join(names) if len(names) < 3 else f'{len(names)} queries'}."
        for subject, names in missing.items()
    ]
    lines = [*gaps, *notes]
    parts += [
        text(10, bottom + 36 + 16 * n, line, style='fill="#555"') for n, line in enumerate(lines)
    ]
    title = f"{suite['title']}, {suite['rows']:,} rows: median time, lower is better"
    return document(title, bottom + 36 + 16 * len(lines), parts)
