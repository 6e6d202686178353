"""The 13 queries of the `iot` use case of the Time Series Benchmark Suite (TSBS).

They follow the intent of TSBS's TimescaleDB queries. The last value of a truck is that of its last
row, even if the field is NULL there. `breakdown-frequency` counts rows whose status is 0, whereas
TSBS counts all rows by mistake. A row without a driver forms its own group in every engine.
"""

from suite.compare.queries import DAY, HOUR, MINUTE, Inexpressible, Query
from suite.compare.trucks import FLEETS

IN_FLEET = "fleet = '$fleet' AND name IS NOT NULL"
INFLUX_IN_FLEET = """fleet = '$fleet' AND "name" != ''"""
# InfluxDB combines the means of series, which can round a mean of exactly 1 up or down.
INFLUX_IS_MOVING = "v > 1.000000001"
LABELS = '{fleet="$fleet", name!=""}'
TEN_MINUTES = "date_bin(INTERVAL '10 minutes', time)"
QUESTDB_TEN_MINUTES = "timestamp_floor('10m', timestamp)"
LATEST = "LATEST ON timestamp PARTITION BY name, driver"
NO_ROWS = Inexpressible("Each field is a separate series, so there are no rows to filter or count.")
NO_LAST_ROW = Inexpressible("Each field is a separate series, so there is no last row with NULLs.")
NO_NEIGHBORS = Inexpressible("There is no lag or lead over the buckets that have rows.")
NO_FIELD_GROUPS = Inexpressible("Only tags can be grouped by, and the capacity is a field.")


def choose_parameters(trucks, round_number, rng):
    """Returns the parameters of one round. TSBS gives the last six queries none."""
    return {"truck": f"truck_{rng.randrange(trucks)}", "fleet": FLEETS[round_number % len(FLEETS)]}


def with_last_values(sql):
    """Returns the texts for alluvium and for DuckDB, where `arg_max_null` is the usual form."""
    duckdb = sql.replace("last_value(", "arg_max_null(").replace(" ORDER BY time)", ", time)")
    return {"sql": sql, "duckdb": duckdb}


def average_velocity(labels, window, groups):
    """Returns MetricsQL for an average over all values of several series."""
    return f"""(sum(sum_over_time(readings_velocity{labels}{window})) by ({groups})
              / sum(count_over_time(readings_velocity{labels}{window})) by ({groups}))"""


def long_sessions(name, window_s, buckets):
    """Returns the query for trucks that drove in more than `buckets` periods of ten minutes."""
    velocity = average_velocity(LABELS, "[10m] offset 1ms", "name, driver")
    return Query(
        name,
        window_s=window_s,
        sql=f"""SELECT name, driver FROM (
                    SELECT name, driver, {TEN_MINUTES} AS b FROM readings
                    WHERE $window AND {IN_FLEET} GROUP BY 1, 2, 3 HAVING avg(velocity) > 1)
                GROUP BY 1, 2 HAVING count(*) > {buckets}""",
        questdb=f"""SELECT name, driver FROM (SELECT name, driver, count(*) n FROM (
                        SELECT name, driver, {QUESTDB_TEN_MINUTES} b, avg(velocity) v FROM readings
                        WHERE $window AND {IN_FLEET}) WHERE v > 1) WHERE n > {buckets}""",
        influxql=f"""SELECT n FROM (SELECT count(v) AS n FROM (
                         SELECT mean(velocity) AS v FROM readings
                         WHERE $window AND {INFLUX_IN_FLEET}
                         GROUP BY time(10m), "name", driver fill(none))
                     WHERE {INFLUX_IS_MOVING} GROUP BY "name", driver)
                     WHERE n > {buckets} GROUP BY "name", driver""",
        metricsql=f"count_over_time(({velocity} > 1)[$length:10m] offset -1ms) > {buckets}",
    )


FUEL_CONSUMPTION = """
    SELECT fleet, avg(fuel_consumption) AS actual, avg(nominal_fuel_consumption) AS nominal
    FROM readings WHERE velocity > 1 AND fleet IS NOT NULL AND name IS NOT NULL
        AND nominal_fuel_consumption IS NOT NULL GROUP BY fleet"""
AVERAGE_LOAD = """
    SELECT fleet, model, load_capacity, avg(a / load_capacity) AS value FROM (
        SELECT name, fleet, model, load_capacity, avg(current_load) AS a FROM diagnostics
        WHERE name IS NOT NULL GROUP BY name, fleet, model, load_capacity)
    GROUP BY fleet, model, load_capacity"""

QUERIES = [
    Query(
        "single-last-loc",
        sql="""SELECT name, driver, longitude, latitude FROM readings WHERE name = '$truck'
               ORDER BY time DESC LIMIT 1""",
        questdb="""SELECT name, driver, longitude, latitude FROM readings WHERE name = '$truck'
                   LATEST ON timestamp PARTITION BY name""",
        influxql="""SELECT "name", driver, longitude, latitude FROM readings
                    WHERE "name" = '$truck' ORDER BY time DESC LIMIT 1""",
        metricsql=NO_LAST_ROW,
    ),
    Query(
        "last-loc",
        **with_last_values(
            f"""SELECT name, driver, last_value(longitude ORDER BY time) AS longitude,
                    last_value(latitude ORDER BY time) AS latitude
                FROM readings WHERE {IN_FLEET} GROUP BY 1, 2"""
        ),
        questdb=f"SELECT name, driver, longitude, latitude FROM readings WHERE {IN_FLEET} {LATEST}",
        influxql=f"""SELECT longitude, latitude FROM readings WHERE {INFLUX_IN_FLEET}
                     GROUP BY "name", driver ORDER BY time DESC LIMIT 1""",
        metricsql=NO_LAST_ROW,
    ),
    Query(
        "low-fuel",
        **with_last_values(
            f"""SELECT name, driver, fuel_state FROM (
                    SELECT name, driver, last_value(fuel_state ORDER BY time) AS fuel_state
                    FROM diagnostics WHERE {IN_FLEET} GROUP BY 1, 2) WHERE fuel_state < 0.1"""
        ),
        questdb=f"""(SELECT name, driver, fuel_state FROM diagnostics WHERE {IN_FLEET} {LATEST})
                    WHERE fuel_state < 0.1""",
        # The second field keeps the rows that lack the first.
        influxql=f"""SELECT fuel_state FROM (
                         SELECT fuel_state, status FROM "diagnostics" WHERE {INFLUX_IN_FLEET}
                         GROUP BY "name", driver ORDER BY time DESC LIMIT 1)
                     WHERE fuel_state < 0.1 GROUP BY "name", driver ORDER BY time DESC""",
        metricsql=NO_LAST_ROW,
    ),
    Query(
        "high-load",
        **with_last_values(
            f"""SELECT name, driver, l FROM (
                    SELECT name, driver, last_value(current_load ORDER BY time) AS l,
                        max(load_capacity) AS c
                    FROM diagnostics WHERE {IN_FLEET} GROUP BY 1, 2) WHERE l / c > 0.9"""
        ),
        questdb=f"""SELECT name, driver, l FROM (
                        SELECT name, driver, last(current_load) l, max(load_capacity) c
                        FROM diagnostics WHERE {IN_FLEET}) WHERE l / c > 0.9""",
        influxql=Inexpressible("last() skips NULLs, and a row cannot be joined with a maximum."),
        metricsql=NO_LAST_ROW,
    ),
    Query(
        "stationary-trucks",
        window_s=10 * MINUTE,
        sql=f"""SELECT name, driver FROM readings WHERE $window AND {IN_FLEET}
                GROUP BY 1, 2 HAVING avg(velocity) < 1""",
        questdb=f"""SELECT name, driver FROM (SELECT name, driver, avg(velocity) v FROM readings
                    WHERE $window AND {IN_FLEET}) WHERE v < 1""",
        influxql=f"""SELECT v FROM (SELECT mean(velocity) AS v FROM readings
                         WHERE $window AND {INFLUX_IN_FLEET} GROUP BY "name", driver)
                     WHERE v < 0.999999999 GROUP BY "name", driver""",
        metricsql=f"{average_velocity(LABELS, '[$length]', 'name, driver')} < 1",
    ),
    long_sessions("long-driving-sessions", 4 * HOUR, 22),
    long_sessions("long-daily-sessions", DAY, 60),
    Query(
        "avg-vs-projected-fuel-consumption",
        sql=FUEL_CONSUMPTION,
        questdb=FUEL_CONSUMPTION,
        influxql="""SELECT mean(fuel_consumption) AS actual,
                        mean(nominal_fuel_consumption) AS nominal
                    FROM readings WHERE velocity > 1 AND fleet != '' AND "name" != ''
                        AND nominal_fuel_consumption > 0 GROUP BY fleet""",
        metricsql=NO_ROWS,
    ),
    Query(
        "avg-daily-driving-duration",
        sql=f"""WITH t AS (SELECT fleet, name, driver, {TEN_MINUTES} AS b FROM readings
                           GROUP BY 1, 2, 3, 4 HAVING avg(velocity) > 1),
                d AS (SELECT fleet, name, driver, date_bin(INTERVAL '24 hours', b) AS dd,
                          count(*) / 6.0 AS h FROM t GROUP BY 1, 2, 3, 4)
                SELECT fleet, name, driver, avg(h) AS value FROM d GROUP BY 1, 2, 3""",
        questdb=f"""SELECT fleet, name, driver, avg(n / 6.0) AS value FROM (
                        SELECT fleet, name, driver, timestamp_floor('d', b) dd, count(*) n FROM (
                            SELECT fleet, name, driver, {QUESTDB_TEN_MINUTES} b, avg(velocity) v
                            FROM readings) WHERE v > 1)""",
        influxql=f"""SELECT mean(n) / 6 AS value FROM (SELECT count(v) AS n FROM (
                            SELECT mean(velocity) AS v FROM readings WHERE $window
                            GROUP BY time(10m), fleet, "name", driver fill(none))
                        WHERE {INFLUX_IS_MOVING} AND $window
                        GROUP BY time(1d), fleet, "name", driver fill(none))
                    GROUP BY fleet, "name", driver""",
        metricsql=f"""avg_over_time(count_over_time(
                          ({average_velocity("", "[10m] offset 1ms", "fleet, name, driver")} > 1)
                          [1d:10m])[$length:1d] offset -1ms) / 6""",
    ),
    Query(
        "avg-daily-driving-session",
        sql=f"""WITH s AS (SELECT name, {TEN_MINUTES} AS b, avg(velocity) > 5 AS driving
                           FROM readings GROUP BY 1, 2),
                c AS (SELECT name, b, driving, lag(driving) OVER (PARTITION BY name ORDER BY b) AS p
                      FROM s),
                e AS (SELECT name, b, lead(b) OVER (PARTITION BY name ORDER BY b) AS stop, driving
                      FROM c WHERE driving <> p)
                SELECT name, date_bin(INTERVAL '24 hours', b) AS bucket,
                    avg(date_part('epoch', stop) - date_part('epoch', b)) AS value
                FROM e WHERE driving AND name IS NOT NULL GROUP BY 1, 2 ORDER BY 1, 2""",
        # QuestDB's booleans cannot be NULL, so the state is a number.
        questdb=f"""WITH a AS (SELECT name, {QUESTDB_TEN_MINUTES} b, avg(velocity) v FROM readings),
                    s AS (SELECT name, b, CASE WHEN v > 5 THEN 1L WHEN v <= 5 THEN 0L END driving
                          FROM a),
                    c AS (SELECT name, b, driving,
                              lag(driving) OVER (PARTITION BY name ORDER BY b) p FROM s),
                    e AS (SELECT name, b, lead(b) OVER (PARTITION BY name ORDER BY b) stop, driving
                          FROM c WHERE driving + p = 1)
                    SELECT name, timestamp_floor('d', b) bucket,
                        avg(datediff('s', b, stop)) AS value
                    FROM e WHERE driving = 1 AND name IS NOT NULL ORDER BY 1, 2""",
        influxql=NO_NEIGHBORS,
        metricsql=NO_NEIGHBORS,
    ),
    Query(
        "avg-load",
        sql=AVERAGE_LOAD,
        questdb=AVERAGE_LOAD,
        influxql=NO_FIELD_GROUPS,
        metricsql=NO_FIELD_GROUPS,
    ),
    Query(
        "daily-activity",
        sql=f"""SELECT fleet, model, bucket, sum(n) / 144.0 AS value FROM (
                    SELECT fleet, model, name, date_bin(INTERVAL '24 hours', time) AS bucket,
                        {TEN_MINUTES} AS b, count(*) AS n
                    FROM diagnostics WHERE name IS NOT NULL
                    GROUP BY 1, 2, 3, 4, 5 HAVING avg(status) < 1)
                GROUP BY 1, 2, 3 ORDER BY 3""",
        questdb=f"""SELECT fleet, model, timestamp_floor('d', b) bucket, sum(n) / 144.0 AS value
                    FROM (SELECT fleet, model, name, {QUESTDB_TEN_MINUTES} b, count(*) n,
                              avg(status) s FROM diagnostics WHERE name IS NOT NULL)
                    WHERE s < 1 ORDER BY 3""",
        influxql=Inexpressible("count() counts the values of a field, and any field may be NULL."),
        metricsql=NO_ROWS,
    ),
    Query(
        "breakdown-frequency",
        sql=f"""WITH t AS (SELECT model, name, {TEN_MINUTES} AS b,
                        sum(CASE WHEN status = 0 THEN 1 ELSE 0 END) * 2 >= count(*) AS broken
                    FROM diagnostics WHERE name IS NOT NULL GROUP BY 1, 2, 3),
                x AS (SELECT model, broken,
                          lead(broken) OVER (PARTITION BY name, model ORDER BY b) AS following
                      FROM t)
                SELECT model, count(*) AS value FROM x WHERE NOT broken AND following GROUP BY 1""",
        questdb=f"""WITH t AS (SELECT model, name, {QUESTDB_TEN_MINUTES} b,
                            sum(CASE WHEN status = 0 THEN 1 ELSE -1 END) balance
                        FROM diagnostics WHERE name IS NOT NULL),
                    x AS (SELECT model, balance,
                              lead(balance) OVER (PARTITION BY name, model ORDER BY b) next_balance
                          FROM t)
                    SELECT model, count(*) AS value FROM x
                    WHERE balance < 0 AND next_balance >= 0""",
        influxql=NO_NEIGHBORS,
        metricsql=NO_ROWS,
    ),
]
