"""The two kinds of chart, as SVG without scripts or external files."""

import math
from html import escape

from goals import (
    ALLUVIUM,
    BASELINE,
    DUCKDB,
    QUESTDB,
    better_peers,
    compacted,
    on_files_of,
    time_ratio,
)

WIDTH, LEFT, RIGHT, ROW = 900, 240, 750, 34
CIRCLE = "M-5 0a5 5 0 1 0 10 0a5 5 0 1 0-10 0z"
SQUARE, DIAMOND = "M-4-4h8v8h-8z", "M0-6l6 6-6 6-6-6z"
UP, DOWN = "M0-5l5 9h-10z", "M0 5l5-9h-10z"
# The color (Okabe and Ito's palette), shape and fill of each engine, in the order of the report.
STYLES = {
    ALLUVIUM: ("#0072b2", CIRCLE, True),
    compacted(ALLUVIUM): ("#0072b2", CIRCLE, False),
    BASELINE: ("#777777", CIRCLE, True),
    compacted(BASELINE): ("#777777", CIRCLE, False),
    QUESTDB: ("#cc79a7", SQUARE, True),
    DUCKDB: ("#e69f00", DIAMOND, True),
    on_files_of(ALLUVIUM): ("#e69f00", DIAMOND, False),
    on_files_of(BASELINE): ("#777777", DIAMOND, False),
    "VictoriaMetrics": ("#009e73", UP, True),
    "InfluxDB": ("#d55e00", DOWN, True),
}


def format_number(value):
    """Formats a measurement with at least three significant digits, and None as a dash."""
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def text(x, y, content, anchor="start", style='fill="#222"'):
    return f'<text x="{x:.0f}" y="{y + 4}" text-anchor="{anchor}" {style}>{escape(content)}</text>'


def marker(engine, x, y, tooltip):
    color, shape, is_filled = STYLES[engine]
    return (
        f'<path d="{shape}" transform="translate({x:.1f} {y})" stroke="{color}" stroke-width="1.5" '
        f'fill="{color if is_filled else "#fff"}"><title>{escape(tooltip)}</title></path>'
    )


def document(title, height, parts):
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img" '
            f'font-family="sans-serif" font-size="12"><title>{escape(title)}</title>',
            f'<rect width="{WIDTH}" height="{height}" fill="#fff"/>',
            text(10, 16, title, style='fill="#222" font-size="14" font-weight="bold"'),
            *parts,
            "</svg>\n",
        ]
    )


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


def query_chart(suite, engines, notes=()):
    """Draws the median time of each query on a logarithmic scale, with a marker for each engine.

    Two columns give alluvium's ratios to the better peer. Missing markers are explained below the
    chart, followed by `notes`.
    """
    queries, peers = suite["queries"], better_peers(suite)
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
    parts.append(text(WIDTH - 10, top - 28, f"alluvium ÷ best of {', '.join(peers)}", "end"))
    columns = [(RIGHT + 65, ALLUVIUM, "as loaded"), (WIDTH - 10, compacted(ALLUVIUM), "compacted")]
    parts += [text(x, top - 12, heading, "end") for x, _, heading in columns]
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
        for x, engine, _ in columns:
            ratio = time_ratio(results, engine, peers)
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
