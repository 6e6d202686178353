"""Ten queries that a dashboard sends for a fleet of phones and watches."""

import dataclasses

from suite.compare.queries import DAY, HOUR, MINUTE, Inexpressible, Query

# The fields that every row of a phone has.
FIELDS = [
    "battery_pct",
    "charging",
    "cpu_temp",
    "cpu_load",
    "mem_free_mb",
    "signal_dbm",
    "steps",
    "screen_on",
]
COLUMNS = ", ".join(FIELDS)
METRICS = f'{{__name__=~"phone_({"|".join(FIELDS)})", device_id="$device"}}'

SUMMARY_FIELDS = ["battery_pct", "cpu_temp", "cpu_load", "mem_free_mb", "$integer_field"]
SUMMARY = ", ".join(f"avg({f}) AS avg_{f}, max({f}) AS max_{f}" for f in SUMMARY_FIELDS)
SUMMARY_METRICS = ", ".join(
    f"""alias(sum(sum_over_time(phone_{f}[1h])) by (region, model)
            / sum(count_over_time(phone_{f}[1h])) by (region, model), "avg_{f}"),
        alias(max(max_over_time(phone_{f}[1h])) by (region, model), "max_{f}")"""
    for f in SUMMARY_FIELDS
)
TOP_TEN = """SELECT device_id, max($field) AS value FROM phone
             GROUP BY device_id ORDER BY value DESC LIMIT 10"""
LOW_BATTERY = "SELECT DISTINCT device_id FROM phone WHERE $window AND battery_pct < $percent"

LAST_POINT = f"""SELECT time, {COLUMNS} FROM phone WHERE device_id = '$device'
                 ORDER BY time DESC LIMIT 1"""
ONE_HOUR = f"""SELECT time, {COLUMNS} FROM phone WHERE device_id = '$device' AND $window
               ORDER BY time"""
COUNT = "SELECT count(*) AS value FROM $table"


def choose_parameters(devices, round_number, rng):
    """Returns the parameters of one round. The simulator's phones have even numbers."""
    return {
        "device": f"phone-{rng.randrange(0, devices, 2):06}",
        "percent": rng.randint(15, 25),
        "quantile": (0.95, 0.94, 0.96)[round_number % 3],
        "percentile": (95, 94, 96)[round_number % 3],
        "field": ("cpu_temp", "cpu_load", "battery_pct")[round_number % 3],
        "integer_field": ("signal_dbm", "steps")[round_number % 2],
        "table": ("phone", "watch")[round_number % 2],
    }


QUERIES = [
    Query(
        "last point of one device",
        sql=LAST_POINT,
        clickhouse=LAST_POINT,
        questdb=f"""SELECT timestamp AS time, {COLUMNS} FROM phone WHERE device_id = '$device'
                    LATEST ON timestamp PARTITION BY device_id""",
        influxql=f"""SELECT {COLUMNS} FROM phone WHERE device_id = '$device'
                     ORDER BY time DESC LIMIT 1""",
        metricsql=f"""union(last_over_time({METRICS}[$length]),
            alias(1000 * tlast_over_time(phone_steps{{device_id="$device"}}[$length]), "time"))""",
    ),
    Query(
        "one hour of one device",
        window_s=HOUR,
        sql=ONE_HOUR,
        clickhouse=ONE_HOUR,
        questdb=f"""SELECT timestamp AS time, {COLUMNS} FROM phone
                    WHERE device_id = '$device' AND $window""",
        influxql=f"SELECT {COLUMNS} FROM phone WHERE device_id = '$device' AND $window",
        metricsql=f"{METRICS}[$length]",
    ),
    Query(
        "one device by minute",
        window_s=DAY,
        step_s=MINUTE,
        sql="""SELECT date_bin(INTERVAL '1 minute', time) AS bucket,
                   avg($field) AS avg, min($field) AS min, max($field) AS max
               FROM phone WHERE device_id = '$device' AND $window GROUP BY 1 ORDER BY 1""",
        clickhouse="""SELECT toStartOfMinute(time) AS bucket,
                          avg($field) AS avg, min($field) AS min, max($field) AS max
                      FROM phone WHERE device_id = '$device' AND $window GROUP BY 1 ORDER BY 1""",
        questdb="""SELECT timestamp AS bucket, avg($field) avg, min($field) min, max($field) max
                   FROM phone WHERE device_id = '$device' AND $window SAMPLE BY 1m""",
        influxql="""SELECT mean($field) AS avg, min($field), max($field) FROM phone
                    WHERE device_id = '$device' AND $window GROUP BY time(1m) fill(none)""",
        metricsql="""WITH (m = phone_$field{device_id="$device"})
                     union(alias(avg_over_time(m[1m]), "avg"), alias(min_over_time(m[1m]), "min"),
                           alias(max_over_time(m[1m]), "max"))""",
    ),
    Query(
        "5-minute average of all",
        step_s=5 * MINUTE,
        sql="""SELECT date_bin(INTERVAL '5 minutes', time) AS bucket, avg($field) AS value
               FROM phone GROUP BY 1 ORDER BY 1""",
        clickhouse="""SELECT toStartOfFiveMinutes(time) AS bucket, avg($field) AS value
                      FROM phone GROUP BY 1 ORDER BY 1""",
        questdb="SELECT timestamp AS bucket, avg($field) AS value FROM phone SAMPLE BY 5m",
        influxql="""SELECT mean($field) AS value FROM phone WHERE $window
                    GROUP BY time(5m) fill(none)""",
        metricsql="sum(sum_over_time(phone_$field[5m])) / sum(count_over_time(phone_$field[5m]))",
    ),
    Query(
        "latest of every device",
        sql="SELECT device_id, $field AS value FROM latest(phone)",
        duckdb="SELECT device_id, arg_max($field, time) AS value FROM phone GROUP BY 1",
        clickhouse="SELECT device_id, argMax($field, time) AS value FROM phone GROUP BY 1",
        questdb="""SELECT device_id, $field AS value FROM phone
                   LATEST ON timestamp PARTITION BY device_id""",
        influxql="SELECT last($field) AS value FROM phone GROUP BY device_id",
        metricsql="max(last_over_time(phone_$field[$length])) by (device_id)",
    ),
    Query(
        "region x model x hour",
        step_s=HOUR,
        sql=f"""SELECT region, model, date_bin(INTERVAL '1 hour', time) AS bucket, {SUMMARY}
                FROM phone GROUP BY 1, 2, 3""",
        clickhouse=f"""SELECT region, model, toStartOfHour(time) AS bucket, {SUMMARY}
                       FROM phone GROUP BY 1, 2, 3""",
        questdb=f"SELECT region, model, timestamp AS bucket, {SUMMARY} FROM phone SAMPLE BY 1h",
        influxql=f"""SELECT {SUMMARY.replace("avg(", "mean(")} FROM phone WHERE $window
                     GROUP BY time(1h), region, model fill(none)""",
        metricsql=f"union({SUMMARY_METRICS})",
    ),
    Query(
        "low battery in the last 10 minutes",
        window_s=10 * MINUTE,
        is_recent=True,
        sql=LOW_BATTERY,
        clickhouse=LOW_BATTERY,
        questdb=LOW_BATTERY,
        influxql="""SELECT battery_pct FROM phone WHERE $window AND battery_pct < $percent
                    GROUP BY device_id LIMIT 1""",
        metricsql="min(min_over_time(phone_battery_pct[$length])) by (device_id) < $percent",
    ),
    Query(
        "top 10 devices by max",
        has_ties=True,
        sql=TOP_TEN,
        clickhouse=TOP_TEN,
        questdb=TOP_TEN,
        influxql="""SELECT top(m, device_id, 10) AS value
                    FROM (SELECT max($field) AS m FROM phone GROUP BY device_id)""",
        metricsql="topk(10, max(max_over_time(phone_$field[$length])) by (device_id))",
    ),
    Query(
        "count(*)",
        sql=COUNT,
        clickhouse=COUNT,
        questdb=COUNT,
        influxql="SELECT count(battery_pct) AS value FROM $table",
        metricsql="sum(count_over_time(${table}_battery_pct[$length]))",
    ),
    Query(
        "p95 by region",
        approximate_in=("questdb", "influxql"),
        # Methods differ in rank, and the next rank can be a heart rate at rest or in a workout.
        bounds="""SELECT region,
                         quantile_disc(heart_rate, [$quantile - 0.005, $quantile + 0.005]) AS value
                  FROM watch GROUP BY 1""",
        sql="SELECT region, quantile_cont(heart_rate, $quantile) AS value FROM watch GROUP BY 1",
        clickhouse="""SELECT region, quantileExactInclusive($quantile)(heart_rate) AS value
                      FROM watch GROUP BY 1""",
        questdb="SELECT region, approx_percentile(heart_rate, $quantile, 2) AS value FROM watch",
        influxql="SELECT percentile(heart_rate, $percentile) AS value FROM watch GROUP BY region",
        metricsql=Inexpressible("A quantile spans one series, or one point of each series."),
    ),
]

# The last query with approximate functions. DuckDB stays exact, because it checks the results.
APPROXIMATE_PERCENTILE = dataclasses.replace(
    QUERIES[-1],
    name="approximate p95 by region",
    approximate_in=("sql", "clickhouse", "questdb", "influxql"),
    tolerance=0.1,
    sql="SELECT region, approx_percentile(heart_rate, $quantile) AS value FROM watch GROUP BY 1",
    duckdb=QUERIES[-1].sql,
    clickhouse="SELECT region, quantile($quantile)(heart_rate) AS value FROM watch GROUP BY 1",
)
