"""The elements of all charts, as SVG without scripts or external files."""

from html import escape

from suite.contestants import (
    ALLUVIUM,
    BASELINE,
    CLICKHOUSE,
    DUCKDB,
    NEWER_VICTORIAMETRICS,
    QUESTDB,
    TUNED_CLICKHOUSE,
    WITH_LATE_ROWS,
    WITH_RESENT_WRITES,
    compacted,
    on_files_of,
)

WIDTH = 900
CIRCLE = "M-5 0a5 5 0 1 0 10 0a5 5 0 1 0-10 0z"
SQUARE, DIAMOND = "M-4-4h8v8h-8z", "M0-6l6 6-6 6-6-6z"
UP, DOWN = "M0-5l5 9h-10z", "M0 5l5-9h-10z"
CROSS = "M-4-4l8 8m0-8l-8 8"
# The color (Okabe and Ito's palette), shape and fill of each engine, in the order of the report.
STYLES = {
    ALLUVIUM: ("#0072b2", CIRCLE, True),
    compacted(ALLUVIUM): ("#0072b2", CIRCLE, False),
    ALLUVIUM + WITH_LATE_ROWS: ("#0072b2", SQUARE, False),
    ALLUVIUM + WITH_RESENT_WRITES: ("#0072b2", UP, False),
    BASELINE: ("#777777", CIRCLE, True),
    compacted(BASELINE): ("#777777", CIRCLE, False),
    BASELINE + WITH_LATE_ROWS: ("#777777", SQUARE, False),
    BASELINE + WITH_RESENT_WRITES: ("#777777", UP, False),
    QUESTDB: ("#cc79a7", SQUARE, True),
    DUCKDB: ("#e69f00", DIAMOND, True),
    on_files_of(ALLUVIUM): ("#e69f00", DIAMOND, False),
    on_files_of(BASELINE): ("#777777", DIAMOND, False),
    CLICKHOUSE: ("#000000", CROSS, True),
    TUNED_CLICKHOUSE: ("#000000", CROSS, False),
    "VictoriaMetrics": ("#009e73", UP, True),
    NEWER_VICTORIAMETRICS: ("#009e73", UP, False),
    "InfluxDB": ("#d55e00", DOWN, True),
}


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
