"""The parts that all reports share: the machine, ratios and tables."""

import datetime
import json
import os
import pathlib
import re


def describe_machine():
    """Returns the CPU model and the number of usable cores."""
    model = re.search(r"^model name\s*: (.*)", pathlib.Path("/proc/cpuinfo").read_text(), re.M)
    return {"cpu": model and model[1], "cores": len(os.sched_getaffinity(0))}


def report_header(arguments, *options):
    """Returns the date, the machine and the values of `options`."""
    return {
        "date": datetime.date.today().isoformat(),
        "machine": describe_machine(),
        "options": {option: getattr(arguments, option) for option in options},
    }


def write_json(path, report):
    path.write_text(json.dumps(report, indent=1) + "\n")


def describe_run(report):
    machine = report["machine"]
    return f"{report['date']}, {machine['cores']} cores of {machine['cpu']}."


def format_number(value):
    """Formats a measurement with at least three significant digits, and None as a dash."""
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def ratio_row(label, value):
    return {"ratio": label, "value": value}


def ratio_table(ratios):
    rows = [["Ratio", "Value"]]
    for row in ratios:
        value = "not measured" if row["value"] is None else format_number(row["value"])
        rows.append([row["ratio"], value])
    return rows


def text_table(rows, align=str.rjust):
    if len(rows) < 2:
        return ""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = (
        [row[0].ljust(widths[0]), *map(align, row[1:], widths[1:], strict=True)] for row in rows
    )
    return "".join("  ".join(line).rstrip() + "\n" for line in lines) + "\n"
