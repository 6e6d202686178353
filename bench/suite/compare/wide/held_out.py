"""A third of each family of the suite `wide`, held out to show whether a gain is general.

Do not read, profile or tune for these queries. The report has only their means.
"""

from suite.compare.wide.visible import (
    BY_DEVICE,
    counter,
    few,
    filtering,
    for_peers,
    grouping,
    join,
    raw,
    window,
)

WINDOWS = [
    window(
        "held-out-1",
        f"""SELECT region, count(*) AS outliers
            FROM (SELECT region, power, avg(power) OVER w AS mean, stddev_pop(power) OVER w AS sigma
                  FROM readings WHERE $window
                  WINDOW w AS ({BY_DEVICE} ROWS BETWEEN $rows PRECEDING AND 1 PRECEDING))
            WHERE abs(power - mean) > 1.5 * sigma + $low GROUP BY 1""",
        span="quarter",
    ),
    window(
        "held-out-2",
        f"""SELECT device_id, min(time) AS started, count(*) AS reports
            FROM (SELECT device_id, time, charging, row_number() OVER ({BY_DEVICE})
                      - row_number() OVER (PARTITION BY device_id, charging ORDER BY time) AS island
                  FROM readings WHERE $window AND region = $region)
            WHERE charging GROUP BY device_id, island ORDER BY 3 DESC, 1, 2 LIMIT $top""",
    ),
    window(
        "held-out-3",
        f"""SELECT device_id, count(*) AS reports
            FROM (SELECT device_id, avg(rssi) OVER w AS mean, min(battery) OVER w AS lowest
                  FROM readings WHERE $window AND model = $model WINDOW w AS ({BY_DEVICE}
                      RANGE BETWEEN INTERVAL '$frame_s seconds' PRECEDING AND CURRENT ROW))
            WHERE mean < -$jump AND lowest < $low GROUP BY 1""",
        clickhouse="""
            SELECT device_id, count(*) AS reports
            FROM (SELECT device_id, avg(rssi) OVER w AS mean, min(battery) OVER w AS lowest
                  FROM readings WHERE $window AND model = $model
                  WINDOW w AS (PARTITION BY device_id ORDER BY toUnixTimestamp64Milli(time)
                      RANGE BETWEEN ${frame_s}000 PRECEDING AND CURRENT ROW))
            WHERE mean < -$jump AND lowest < $low GROUP BY 1""",
    ),
    window(
        "held-out-4",
        f"""SELECT model, max(driven) AS farthest, avg(drained) AS mean
            FROM (SELECT model, km - first_value(km) OVER ({BY_DEVICE}) AS driven,
                      max(battery) OVER (PARTITION BY device_id) - battery AS drained
                  FROM readings WHERE $window)
            GROUP BY 1""",
        span="quarter",
    ),
    window(
        "held-out-5",
        """SELECT device_id, time, battery, status
           FROM (SELECT device_id, time, battery, status,
                     rank() OVER (PARTITION BY device_id, $period ORDER BY time DESC) AS place
                 FROM readings WHERE $window)
           WHERE place <= 2 AND battery < $low""",
    ),
]

GROUPING = [
    grouping(
        "held-out-6",
        """SELECT device_id, min_by(status, power) AS state, last(temp, time) AS newest,
               count(*) FILTER (WHERE rssi < $weak) AS weak
           FROM readings WHERE $window GROUP BY 1""",
        duckdb="""SELECT device_id, arg_min(status, power) AS state, arg_max(temp, time) AS newest,
                      count(*) FILTER (WHERE rssi < $weak) AS weak
                  FROM readings WHERE $window GROUP BY 1""",
        clickhouse="""SELECT device_id, argMin(status, power) AS state,
                          argMax(temp, time) AS newest, countIf(rssi < $weak) AS weak
                      FROM readings WHERE $window GROUP BY 1""",
    ),
    grouping(
        "held-out-7",
        """SELECT extract(dow FROM time) AS weekday, extract(hour FROM time) AS hour_of_day, region,
               var_pop(speed) AS variance, bool_and(battery > $low) AS healthy
           FROM readings WHERE $window GROUP BY 1, 2, 3""",
        clickhouse="""SELECT toDayOfWeek(time, 2) AS weekday, toHour(time) AS hour_of_day, region,
                          varPop(speed) AS variance, min(battery > $low) AS healthy
                      FROM readings WHERE $window GROUP BY 1, 2, 3""",
    ),
    grouping(
        "held-out-8",
        """SELECT model, width_bucket(power, 0, 1000, 20) AS bin, count(*) AS reports,
               avg(temp) AS mean
           FROM readings WHERE $window GROUP BY 1, 2""",
        **for_peers(
            """SELECT model, floor(power / 50) + 1 AS bin, count(*) AS reports, avg(temp) AS mean
               FROM readings WHERE $window GROUP BY 1, 2"""
        ),
    ),
    grouping(
        "held-out-9",
        """SELECT substr(region, 1, 2) AS continent, CAST(time AS DATE) AS day,
               count(DISTINCT status) AS states,
               avg(CASE WHEN status = 'moving' THEN speed END) AS pace
           FROM readings WHERE $window GROUP BY 1, 2""",
    ),
    grouping(
        "held-out-10",
        """SELECT device_id, stddev_pop(battery) AS deviation,
               covar_pop(power, speed) AS covariance, count(voltage) AS samples
           FROM readings WHERE $window GROUP BY 1 HAVING max(speed) > $fast""",
        clickhouse="""SELECT device_id, stddevPopStable(battery) AS deviation,
                          covarPop(power, speed) AS covariance, count(voltage) AS samples
                      FROM readings WHERE $window GROUP BY 1 HAVING max(speed) > $fast""",
    ),
]

COUNTERS = [
    counter(
        "held-out-11",
        """SELECT region, avg(pace) AS mean, sum(change) AS total
           FROM (SELECT device_id, region, rate(km, time) * 3600 AS pace,
                     delta(battery, time) AS change
                 FROM readings WHERE $window GROUP BY 1, 2)
           GROUP BY 1""",
        duckdb="""
            SELECT region, avg(pace) AS mean, sum(change) AS total
            FROM (SELECT device_id, region,
                      (max(km) - min(km)) / nullif(epoch(max(time) - min(time)), 0) * 3600 AS pace,
                      arg_max(battery, time) - arg_min(battery, time) AS change
                  FROM readings WHERE $window GROUP BY 1, 2)
            GROUP BY 1""",
        clickhouse="""
            SELECT region, avg(pace) AS mean, sum(change) AS total
            FROM (SELECT device_id, region, (max(km) - min(km)) * 3.6e6
                          / nullif(dateDiff('millisecond', min(time), max(time)), 0) AS pace,
                      argMax(battery, time) - argMin(battery, time) AS change
                  FROM readings WHERE $window GROUP BY 1, 2)
            GROUP BY 1""",
    ),
    counter(
        "held-out-12",
        """SELECT model, sum(seconds) / 3600 AS hours
           FROM (SELECT device_id, model,
                     time_in_state(status = 'idle', time, '${gap_s}s') AS seconds
                 FROM readings WHERE $window AND region LIKE 'us-%' GROUP BY 1, 2)
           GROUP BY 1""",
        **for_peers(
            f"""SELECT model, sum(least(held, 1000 * $gap_s)) / 3.6e6 AS hours
                FROM (SELECT model, status,
                          lead({{ms}}(time), 1, $stop_ms) OVER ({BY_DEVICE}) - {{ms}}(time) AS held
                      FROM readings WHERE $window AND region LIKE 'us-%')
                WHERE status = 'idle' GROUP BY 1"""
        ),
    ),
    counter(
        "held-out-13",
        span="quarter",
        sql="""SELECT device_id, count(*) AS missing
               FROM (SELECT device_id, time_bucket_gapfill('${bucket_s}s', time) AS bucket,
                         max(voltage) AS volts
                     FROM readings WHERE $window GROUP BY 1, 2)
               WHERE volts IS NULL GROUP BY 1""",
        **for_peers(
            """SELECT device_id, ($stop_ms - $start_ms) / 1000 / $bucket_s - count(volts) AS missing
               FROM (SELECT device_id, $bucket AS bucket, max(voltage) AS volts
                     FROM readings WHERE $window GROUP BY 1, 2)
               GROUP BY 1 HAVING missing > 0"""
        ),
    ),
]

OTHERS = [
    filtering(
        "held-out-14",
        """SELECT device_id, min(time) AS entered, count(*) AS reports FROM readings
           WHERE $window AND lat BETWEEN $lat AND $lat + 1.5 AND lon BETWEEN $lon AND $lon + 2.5
           GROUP BY 1""",
    ),
    filtering(
        "held-out-15",
        """SELECT device_id, time, status, message FROM readings
           WHERE $window AND status IN ('fault', 'charging') AND temp IS NULL AND rssi < $weak""",
    ),
    join(
        "held-out-16",
        """SELECT region, avg(temp) AS mean, count(*) AS reports FROM readings
           WHERE $window AND device_id IN (
               SELECT device_id FROM events WHERE $window AND kind = 'alarm' AND severity = 5)
           GROUP BY 1""",
    ),
    join(
        "held-out-17",
        """SELECT coalesce(d.zone, 'unknown') AS place, r.status, sum(r.power) AS total
           FROM readings r LEFT JOIN devices d ON r.device_id = d.device_id
           WHERE $window GROUP BY 1, 2""",
    ),
    raw(
        "held-out-18",
        """SELECT device_id, time, temp * 1.8 + 32 AS fahrenheit, voltage, message FROM readings
           WHERE $window AND model = $model AND firmware = '2.8' ORDER BY device_id, time""",
    ),
    few(
        "held-out-19",
        """SELECT time, message FROM readings
           WHERE $window AND device_id = $device AND message IS NOT NULL
           ORDER BY time DESC LIMIT $rows""",
    ),
    few(
        "held-out-20",
        """SELECT device_id, status, count(*) AS reports, avg(power) AS mean FROM readings
           WHERE $window AND device_id IN ($ten_devices) GROUP BY 1, 2""",
    ),
]

QUERIES = [*WINDOWS, *GROUPING, *COUNTERS, *OTHERS]
