"""The curves of a case, as a text table and as an SVG chart with one panel for each figure."""

import math

from suite.report import describe_run, format_number, ratio_table
from suite.svg import STYLES, WIDTH, document, marker, text

PANELS = 3
PANEL_WIDTH = WIDTH // PANELS
# The margins of a panel's plot area, and its vertical extent.
LEFT, RIGHT, TOP, BOTTOM = 80, 38, 68, 248
GRAY = 'fill="#555"'
# A figure whose values differ by more than this factor gets a logarithmic axis.
MAX_LINEAR_RANGE = 30
# A table with more figures has a row for each, instead of a column.
MAX_FIGURE_COLUMNS = 6


def list_failures(report, build):
    return [
        f"{build}, {report['dimension']} = {point['size']:,}: {point['error']}"
        for point in report["curves"][build]
        if point["error"]
    ]


def curve_table(report):
    rows = [["Build", report["dimension"], *report["figures"].values(), ""]]
    for build, points in report["curves"].items():
        for point in points:
            values = [format_number(point["medians"].get(name)) for name in report["figures"]]
            rows.append([build, f"{point['size']:,}", *values, "failed" if point["error"] else ""])
    is_too_wide = len(report["figures"]) > MAX_FIGURE_COLUMNS
    return list(zip(*rows, strict=True)) if is_too_wide else rows


def vertical_axis(values):
    """Returns the ticks, and a function that maps a value to its height between 0 and 1."""
    low, high = min(values, default=0), max(values, default=0) or 1
    if low > 0 and high / low > MAX_LINEAR_RANGE:
        first, last = math.floor(math.log10(low)), math.ceil(math.log10(high))
        ticks = [10**power for power in range(first, last + 1)]
        return ticks, lambda value: (math.log10(value) - first) / (last - first)
    unit = 10 ** math.floor(math.log10(high / 5))
    interval = next(factor * unit for factor in (1, 2, 5, 10) if high <= 5 * factor * unit)
    ticks = [interval * number for number in range(math.ceil(high / interval) + 1)]
    return ticks, lambda value: value / ticks[-1]


def panel(report, figure, offset):
    """Draws the medians of one figure over a logarithmic axis, with a bar for the samples."""
    curves = report["curves"]
    sizes = [point["size"] for point in next(iter(curves.values()))]
    ticks, height = vertical_axis(
        [
            v
            for curve in curves.values()
            for point in curve
            for v in point["samples"].get(figure, [])
        ]
    )
    left, right = offset + LEFT, offset + PANEL_WIDTH - RIGHT

    def x_of(size):
        return left + (right - left) * math.log(size / sizes[0], sizes[-1] / sizes[0])

    def y_of(value):
        return round(BOTTOM - (BOTTOM - TOP) * height(value))

    middle, label = (left + right) / 2, report["figures"][figure]
    label += " (log scale)" if ticks[0] else ""
    parts = [
        text(middle, TOP - 20, label, "middle", 'fill="#222" font-weight="bold"'),
        text(middle, BOTTOM + 32, report["dimension"], "middle", GRAY),
        *(text(x_of(size), BOTTOM + 14, f"{size:,}", "middle") for size in sizes),
    ]
    for tick in ticks:
        parts.append(f'<path d="M{left} {y_of(tick)}H{right}" stroke="#ddd"/>')
        parts.append(text(left - 8, y_of(tick), f"{tick:,.10g}", "end"))
    # The baseline is drawn first, so that it does not hide alluvium.
    for build, curve in reversed(curves.items()):
        points = [point for point in curve if figure in point["medians"]]
        stroke = f'stroke="{STYLES[build][0]}" stroke-width="1.5" fill="none"'
        positions = [(x_of(point["size"]), y_of(point["medians"][figure])) for point in points]
        line = " ".join(f"{x:.1f},{y}" for x, y in positions)
        parts.append(f'<polyline points="{line}" {stroke}/>')
        for point, (x, y) in zip(points, positions, strict=True):
            low, high = (y_of(extreme(point["samples"][figure])) for extreme in (min, max))
            parts.append(f'<path d="M{x:.1f} {low}V{high}" {stroke}/>')
            parts.append(marker(build, x, y, f"{build}: {format_number(point['medians'][figure])}"))
    return parts


def curve_chart(report):
    """Draws the first figures of a case, above its ratios and failures."""
    parts = []
    for number, build in enumerate(report["curves"]):
        x = WIDTH - 180 + 90 * number
        parts += [marker(build, x, 16, build), text(x + 12, 16, build)]
    for number, figure in enumerate(list(report["figures"])[:PANELS]):
        parts += panel(report, figure, number * PANEL_WIDTH)
    notes = [f"{label}: {value}" for label, value in ratio_table(report["ratios"])[1:]]
    notes += [
        failure.partition("\n")[0][:140]
        for build in report["curves"]
        for failure in list_failures(report, build)
    ]
    percent = report["options"]["percent"]
    notes.append(describe_run(report) + (f" {percent:g} % of full size." if percent != 100 else ""))
    parts += [text(10, BOTTOM + 58 + 16 * n, note, style=GRAY) for n, note in enumerate(notes)]
    return document(report["title"], BOTTOM + 58 + 16 * len(notes), parts)
