"""The error of forecast() for the next day, against the rules that need no model.

For each series, it predicts 48 half-hours from seven days, at six midnights. The rules are "the
last value" and "the same time yesterday".

    to_better_rule  the mean absolute error, to that of the rule that is better for the series
    coverage        the share of the true values that are within the 95 % interval
"""

import statistics

from suite import fleet
from suite.context import Case
from suite.node import start_node
from suite.progress import step
from suite.sensors import STEP_S, STEPS_PER_DAY, all_series

HISTORY_DAYS = 7
MIDNIGHTS = 6
QUERY = f"""SELECT p['value'] AS value, p['lower'] AS lower, p['upper'] AS upper
FROM (SELECT unnest(forecast(x, time, {STEPS_PER_DAY})) AS p FROM sensor WHERE device_id = '{{}}'
      AND time >= to_timestamp_nanos({{}}) AND time < to_timestamp_nanos({{}}))
ORDER BY p['time']"""


def time_ns(index):
    return fleet.START_NS + index * STEP_S * fleet.SECOND_NS


def evaluate(node, device, values):
    errors = {"forecast": 0, "last value": 0, "yesterday": 0}
    covered = []
    for day in range(MIDNIGHTS):
        start, end = day * STEPS_PER_DAY, (day + HISTORY_DAYS) * STEPS_PER_DAY
        predictions = node.rows(QUERY.format(device, time_ns(start), time_ns(end)))
        for index, prediction in zip(range(end, end + STEPS_PER_DAY), predictions, strict=True):
            true = values[index]
            errors["forecast"] += abs(prediction["value"] - true)
            errors["last value"] += abs(values[end - 1] - true)
            errors["yesterday"] += abs(values[index - STEPS_PER_DAY] - true)
            covered.append(prediction["lower"] <= true <= prediction["upper"])

    return {
        "to_better_rule": errors.pop("forecast") / min(errors.values()),
        "coverage": statistics.fmean(covered),
    }


def measure(context):
    with step("reading the series"):
        series = all_series(context.builds[0].binary, HISTORY_DAYS + MIDNIGHTS)
    lines = [
        f"sensor,device_id={device} x={value!r} {time_ns(index)}"
        for device, values in enumerate(series.values())
        for index, value in enumerate(values)
    ]

    reports = {}
    for build in context.builds:
        with (
            step("forecasting"),
            context.scratch() as scratch,
            start_node(scratch, build=build) as node,
        ):
            node.load(fleet.write_lines(scratch.directory / "lines.lp", lines))
            results = {
                name: evaluate(node, device, values)
                for device, (name, values) in enumerate(series.items())
            }
        ratios = [result["to_better_rule"] for result in results.values()]
        results["all series"] = {
            "geometric_mean": statistics.geometric_mean(ratios),
            "worst": max(ratios),
            "coverage": statistics.fmean(result["coverage"] for result in results.values()),
        }
        reports[context.label(build)] = results
    return reports


CASE = Case(__doc__, measure, compares_builds=True)
