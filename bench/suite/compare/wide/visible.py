"""The queries of the suite `wide` that may be profiled and tuned for.

They are the questions of the query guide and of public forums on fleet telemetry. In ClickHouse,
`lag` and `lead` return NULL at the ends of a partition only if their argument is nullable.
"""

from functools import partial
from typing import Any

from suite.compare.wide.query import WideQuery

BY_DEVICE = "PARTITION BY device_id ORDER BY time"

window = partial(WideQuery, family="windows")
grouping = partial(WideQuery, family="grouping")
counter = partial(WideQuery, family="counters", span="all")
filtering = partial(WideQuery, family="filters")
join = partial(WideQuery, family="joins")
raw = partial(WideQuery, family="raw")
few = partial(WideQuery, family="few")

WINDOWS = [
    window(
        "harsh-braking",
        f"""SELECT device_id, count(*) AS brakings
            FROM (SELECT device_id, lag(speed) OVER ({BY_DEVICE}) - speed AS slowdown
                  FROM readings WHERE $window)
            WHERE slowdown > $jump GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT $top""",
    ),
    window(
        "temperature-peaks",
        f"""SELECT device_id, time, temp
            FROM (SELECT device_id, time, temp, lag(temp) OVER w AS earlier,
                      lead(temp) OVER w AS later
                  FROM readings WHERE $window WINDOW w AS ({BY_DEVICE}))
            WHERE temp > earlier AND temp > later AND temp > $hot""",
        span="quarter",
    ),
    window(
        "moving-average",
        f"""SELECT device_id, max(smooth) AS highest
            FROM (SELECT device_id, avg(temp) OVER (
                      {BY_DEVICE} ROWS BETWEEN $rows PRECEDING AND CURRENT ROW) AS smooth
                  FROM readings WHERE $window AND region LIKE 'us-%')
            GROUP BY 1 HAVING max(smooth) > $hot""",
    ),
    window(
        "maximum-by-time",
        f"""SELECT model, count(*) AS stops
            FROM (SELECT model, speed, max(speed) OVER ({BY_DEVICE}
                      RANGE BETWEEN INTERVAL '$frame_s seconds' PRECEDING AND CURRENT ROW) AS peak
                  FROM readings WHERE $window AND region = $region)
            WHERE speed = 0 AND peak > $fast GROUP BY 1""",
        clickhouse="""
            SELECT model, count(*) AS stops
            FROM (SELECT model, speed, max(speed) OVER (
                      PARTITION BY device_id ORDER BY toUnixTimestamp64Milli(time)
                      RANGE BETWEEN ${frame_s}000 PRECEDING AND CURRENT ROW) AS peak
                  FROM readings WHERE $window AND region = $region)
            WHERE speed = 0 AND peak > $fast GROUP BY 1""",
    ),
    window(
        "forward-fill",
        f"""SELECT status, avg(filled) AS volts, count(filled) AS known
            FROM (SELECT status, last_value(voltage) IGNORE NULLS OVER ({BY_DEVICE}) AS filled
                  FROM readings WHERE $window AND model = $model)
            GROUP BY 1""",
        duckdb=f"""
            SELECT status, avg(filled) AS volts, count(filled) AS known
            FROM (SELECT status, last_value(voltage IGNORE NULLS) OVER ({BY_DEVICE}) AS filled
                  FROM readings WHERE $window AND model = $model)
            GROUP BY 1""",
    ),
    window(
        "running-total",
        f"""SELECT device_id, min(time) AS reached
            FROM (SELECT device_id, time, sum(speed) OVER ({BY_DEVICE}) AS total
                  FROM readings WHERE $window)
            WHERE total > 5 * $fast GROUP BY 1""",
        span="quarter",
    ),
    window(
        "state-changes",
        f"""SELECT previous, status, count(*) AS changes
            FROM (SELECT status, lag(status) OVER ({BY_DEVICE}) AS previous
                  FROM readings WHERE $window)
            WHERE status <> previous GROUP BY 1, 2""",
        clickhouse=f"""
            SELECT previous, status, count(*) AS changes
            FROM (SELECT status, lag(status, 1, status) OVER ({BY_DEVICE}) AS previous
                  FROM readings WHERE $window)
            WHERE status <> previous GROUP BY 1, 2""",
        span="quarter",
    ),
    window(
        "longest-silences",
        f"""SELECT device_id, time, extract(epoch FROM silence) AS seconds
            FROM (SELECT device_id, time, time - lag(time) OVER ({BY_DEVICE}) AS silence
                  FROM readings WHERE $window)
            WHERE silence > INTERVAL '$gap_s seconds' ORDER BY silence DESC, 1, 2 LIMIT $top""",
        clickhouse=f"""
            SELECT device_id, time, silence / 1000 AS seconds
            FROM (SELECT device_id, time, dateDiff('millisecond',
                      lag(time, 1, time) OVER ({BY_DEVICE}), time) AS silence
                  FROM readings WHERE $window)
            WHERE silence > ${{gap_s}}000 ORDER BY silence DESC, 1, 2 LIMIT $top""",
    ),
    window(
        "sessions",
        f"""SELECT device_id, min(time) AS started, max(time) AS ended, count(*) AS reports
            FROM (SELECT device_id, time,
                      session_number(time, '${{gap_s}}s') OVER ({BY_DEVICE}) AS trip
                  FROM readings WHERE $window AND region = $region)
            GROUP BY device_id, trip ORDER BY 4 DESC, 1, 2 LIMIT $top""",
        duckdb=f"""
            SELECT device_id, min(time) AS started, max(time) AS ended, count(*) AS reports
            FROM (SELECT device_id, time,
                      sum(CASE WHEN silence > INTERVAL $gap_s SECOND THEN 1 ELSE 0 END)
                          OVER ({BY_DEVICE} ROWS UNBOUNDED PRECEDING) AS trip
                  FROM (SELECT device_id, time, time - lag(time) OVER ({BY_DEVICE}) AS silence
                        FROM readings WHERE $window AND region = $region))
            GROUP BY device_id, trip ORDER BY 4 DESC, 1, 2 LIMIT $top""",
        clickhouse=f"""
            SELECT device_id, min(time) AS started, max(time) AS ended, count(*) AS reports
            FROM (SELECT device_id, time, countIf(silence > ${{gap_s}}000)
                      OVER ({BY_DEVICE} ROWS UNBOUNDED PRECEDING) AS trip
                  FROM (SELECT device_id, time, dateDiff('millisecond',
                            lag(time, 1, time) OVER ({BY_DEVICE}), time) AS silence
                        FROM readings WHERE $window AND region = $region))
            GROUP BY device_id, trip ORDER BY 4 DESC, 1, 2 LIMIT $top""",
    ),
    window(
        "top-per-device",
        """SELECT device_id, time, power FROM readings WHERE $window
           QUALIFY row_number() OVER (PARTITION BY device_id ORDER BY power DESC) <= 3""",
    ),
]

GROUPING = [
    grouping(
        "time-of-peak",
        """SELECT device_id, max(power) AS peak, arg_max(time, power) AS reached
           FROM readings WHERE $window GROUP BY 1""",
        clickhouse="""SELECT device_id, max(power) AS peak, argMax(time, power) AS reached
                      FROM readings WHERE $window GROUP BY 1""",
    ),
    grouping(
        "candles",
        """SELECT device_id, $period AS period, first(battery, time) AS opening,
               max(battery) AS high, min(battery) AS low, last(battery, time) AS closing
           FROM readings WHERE $window GROUP BY 1, 2""",
        duckdb="""SELECT device_id, $period AS period, arg_min(battery, time) AS opening,
                      max(battery) AS high, min(battery) AS low, arg_max(battery, time) AS closing
                  FROM readings WHERE $window GROUP BY 1, 2""",
        clickhouse="""SELECT device_id, $period AS period, argMin(battery, time) AS opening,
                          max(battery) AS high, min(battery) AS low,
                          argMax(battery, time) AS closing
                      FROM readings WHERE $window GROUP BY 1, 2""",
    ),
    grouping(
        "ever-charged",
        """SELECT device_id, bool_or(charging) AS charged, bool_or(speed > $fast) AS sped,
               sum(power) AS total
           FROM readings WHERE $window GROUP BY 1""",
        clickhouse="""SELECT device_id, max(charging) AS charged, max(speed > $fast) AS sped,
                          sum(power) AS total
                      FROM readings WHERE $window GROUP BY 1""",
    ),
    grouping(
        "spread-and-correlation",
        """SELECT model, stddev_samp(temp) AS deviation, max(temp) - min(temp) AS spread,
               corr(temp, speed) AS correlation
           FROM readings WHERE $window GROUP BY 1""",
    ),
    grouping(
        "distinct-values",
        """SELECT device_id, count(DISTINCT rssi) AS levels
           FROM readings WHERE $window GROUP BY 1""",
    ),
    grouping(
        "active-devices",
        """SELECT $bucket AS bucket, region, count(DISTINCT device_id) AS active
           FROM readings WHERE $window GROUP BY 1, 2""",
    ),
    grouping(
        "histogram",
        """SELECT region, floor(speed / 10) * 10 AS from_speed, count(*) AS reports
           FROM readings WHERE $window GROUP BY 1, 2""",
    ),
    grouping(
        "case-sums",
        """SELECT device_id, sum(CASE WHEN speed = 0 THEN 1 ELSE 0 END) AS parked,
               sum(CASE WHEN speed > $fast THEN 1 ELSE 0 END) AS speeding,
               sum(CASE WHEN charging THEN power ELSE 0 END) AS charged
           FROM readings WHERE $window GROUP BY 1""",
        clickhouse="""SELECT device_id, countIf(speed = 0) AS parked,
                          countIf(speed > $fast) AS speeding, sumIf(power, charging) AS charged
                      FROM readings WHERE $window GROUP BY 1""",
    ),
    grouping(
        "local-days",
        """SELECT model, time_bucket('1d', time, $zone) AS day, avg(temp) AS mean,
               max(speed) AS peak
           FROM readings WHERE $window GROUP BY 1, 2""",
        # Converting only the groups back to UTC is much faster than `time_bucket` with a zone.
        duckdb="""SELECT model, timezone($zone, day), mean, peak
                  FROM (SELECT model, date_trunc('day', timezone($zone, time::TIMESTAMPTZ)) AS day,
                            avg(temp) AS mean, max(speed) AS peak
                        FROM readings WHERE $window GROUP BY 1, 2)""",
        clickhouse="""SELECT model, toStartOfDay(time, $zone) AS day, avg(temp) AS mean,
                          max(speed) AS peak
                      FROM readings WHERE $window GROUP BY 1, 2""",
    ),
    grouping(
        "hour-of-day",
        """SELECT extract(hour FROM time) AS hour_of_day, avg(speed) AS mean, count(*) AS reports
           FROM readings WHERE $window GROUP BY 1""",
    ),
]

# The counter at the end of each period is interpolated, as `increase` does it.
DISTANCE_PER_PERIOD = """
    SELECT period, sum(closing - coalesce(opening, lowest)) AS distance
    FROM (SELECT period, lowest, closing, lag({nullable}(closing)) OVER w AS opening
          FROM (SELECT device_id, period, lowest, highest + coalesce(
                    (lead(lowest) OVER w - highest) * (1000 * ({period_start} + $period_s) - ended)
                    / (lead({nullable}(started)) OVER w - ended), 0) AS closing
                FROM (SELECT device_id, $period AS period, min(km) AS lowest, max(km) AS highest,
                          {ms}(min(time)) AS started, {ms}(max(time)) AS ended
                      FROM readings WHERE time >= '$start' GROUP BY 1, 2)
                WINDOW w AS (PARTITION BY device_id ORDER BY period))
          WINDOW w AS (PARTITION BY device_id ORDER BY period))
    GROUP BY 1"""


def for_peers(text: str) -> dict[str, Any]:
    """Returns the texts of both peers, given one that differs only in the names of functions."""
    return {
        "duckdb": text.format(ms="epoch_ms", nullable="", period_start="epoch(period)"),
        "clickhouse": text.format(
            ms="toUnixTimestamp64Milli", nullable="toNullable", period_start="toInt64(period)"
        ),
    }


COUNTERS = [
    counter(
        "counter-with-resets",
        """SELECT device_id, increase(bytes_sent, time) AS sent
           FROM readings WHERE $window AND region LIKE 'us-%'
           GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT $top""",
        **for_peers(
            f"""SELECT device_id, sum(CASE WHEN step < 0 THEN bytes_sent ELSE step END) AS sent
                FROM (SELECT device_id, bytes_sent,
                          bytes_sent - lag(bytes_sent, 1, bytes_sent) OVER ({BY_DEVICE}) AS step
                      FROM readings WHERE $window AND region LIKE 'us-%')
                GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT $top"""
        ),
    ),
    counter(
        "distance-per-period",
        """SELECT period, sum(driven) AS distance
           FROM (SELECT device_id, $period AS period, increase(km, time) AS driven
                 FROM readings WHERE time >= '$start' GROUP BY 1, 2)
           GROUP BY 1""",
        **for_peers(DISTANCE_PER_PERIOD),
    ),
    counter(
        "filled-gaps",
        span="quarter",
        sql="""SELECT device_id, time_bucket_gapfill('${bucket_s}s', time) AS bucket,
                   locf(avg(temp)) AS mean
               FROM readings WHERE $window AND region = $region GROUP BY 1, 2""",
        duckdb="""
            WITH means AS (SELECT device_id, $bucket AS bucket, avg(temp) AS mean
                           FROM readings WHERE $window AND region = $region GROUP BY 1, 2)
            SELECT device_id, bucket,
                last_value(mean IGNORE NULLS) OVER (PARTITION BY device_id ORDER BY bucket)
            FROM (SELECT DISTINCT device_id FROM means)
            CROSS JOIN range(TIMESTAMP '$start', TIMESTAMP '$stop', INTERVAL $bucket_s SECOND)
                AS buckets(bucket)
            LEFT JOIN means USING (device_id, bucket)""",
        # INTERPOLATE would fill only the added rows, and not a bucket whose mean is NULL.
        # WITH FILL turns an empty result into rows without a device.
        clickhouse="""
            SELECT device_id, bucket, last_value(mean) OVER (PARTITION BY device_id ORDER BY bucket)
            FROM (SELECT device_id, $bucket AS bucket, avg(temp) AS mean
                  FROM readings WHERE $window AND region = $region GROUP BY 1, 2
                  ORDER BY device_id, bucket WITH FILL FROM toDateTime(toDateTime64('$start', 3))
                      TO toDateTime(toDateTime64('$stop', 3)) STEP $bucket_s)
            WHERE device_id <> ''""",
    ),
    counter(
        "time-charging",
        """SELECT device_id, time_in_state(charging, time) / 3600 AS hours
           FROM readings WHERE $window GROUP BY 1""",
        **for_peers(
            f"""SELECT device_id, sum(CASE WHEN charging THEN held ELSE 0 END) / 3.6e6 AS hours
                FROM (SELECT device_id, charging,
                          lead({{ms}}(time), 1, $stop_ms) OVER ({BY_DEVICE}) - {{ms}}(time) AS held
                      FROM readings WHERE $window)
                GROUP BY 1"""
        ),
    ),
    counter(
        "energy",
        """SELECT model, sum(wh) / 1000 AS kwh
           FROM (SELECT device_id, model, integral(power, time, '1h', '${gap_s}s') AS wh
                 FROM readings WHERE $window AND region = $region GROUP BY 1, 2)
           GROUP BY 1""",
        **for_peers(
            f"""SELECT model, sum(watts * step) / 3.6e9 AS kwh
                FROM (SELECT model, (power + lag(power) OVER w) / 2 AS watts,
                          {{ms}}(time) - {{ms}}(lag(time) OVER w) AS step
                      FROM readings WHERE $window AND region = $region WINDOW w AS ({BY_DEVICE}))
                WHERE step <= 1000 * $gap_s GROUP BY 1"""
        ),
    ),
    counter(
        "time-weighted-average",
        """SELECT device_id, time_weighted_avg(battery, time) AS mean
           FROM readings WHERE $window AND model = $model GROUP BY 1""",
        **for_peers(
            f"""SELECT device_id, sum(level * step) / nullif(sum(step), 0) AS mean
                FROM (SELECT device_id, (battery + lag(battery) OVER w) / 2 AS level,
                          {{ms}}(time) - {{ms}}(lag(time, 1, time) OVER w) AS step
                      FROM readings WHERE $window AND model = $model WINDOW w AS ({BY_DEVICE}))
                GROUP BY 1"""
        ),
    ),
]

FILTERS = [
    filtering(
        "text-search",
        """SELECT model, count(*) AS messages FROM readings
           WHERE $window AND message LIKE '%$problem%' GROUP BY 1""",
    ),
    filtering(
        "top-by-field",
        """SELECT device_id, time, model, region, speed, battery, temp, power, rssi, lat, lon
           FROM readings WHERE $window ORDER BY power DESC, device_id, time LIMIT $top""",
    ),
    filtering(
        "several-conditions",
        """SELECT device_id, time, temp, battery FROM readings
           WHERE $window AND temp > $hot AND (battery < $low OR rssi < $weak) AND NOT charging""",
    ),
    filtering(
        "tag-expression",
        """SELECT firmware, avg(battery) AS mean, count(*) AS reports FROM readings
           WHERE $window AND upper(region) LIKE 'EU-%' AND model <> $model GROUP BY 1""",
    ),
]

JOINS = [
    join(
        "by-attribute",
        """SELECT plan, $bucket AS bucket, avg(battery) AS mean
           FROM readings JOIN devices USING (device_id) WHERE $window GROUP BY 1, 2""",
    ),
    join(
        "above-own-limit",
        """SELECT owner, count(*) AS violations, max(speed - speed_limit) AS worst
           FROM readings JOIN devices USING (device_id)
           WHERE $window AND speed > speed_limit GROUP BY 1""",
    ),
    join(
        "reading-at-event",
        """SELECT e.kind, avg(r.speed) AS mean, count(*) AS matches
           FROM (SELECT * FROM events WHERE $window) e ASOF JOIN readings r
               MATCH_CONDITION (e.time >= r.time) ON e.device_id = r.device_id
           GROUP BY 1""",
        **for_peers(
            """SELECT e.kind, avg(r.speed) AS mean, count(*) AS matches
               FROM (SELECT * FROM events WHERE $window) e ASOF LEFT JOIN readings r
                   ON e.device_id = r.device_id AND e.time >= r.time
               GROUP BY 1"""
        ),
    ),
    join(
        "above-own-average",
        """SELECT r.model, count(*) AS outliers
           FROM readings r JOIN (SELECT device_id, avg(temp) AS usual FROM readings WHERE $window
                                 GROUP BY 1) a ON r.device_id = a.device_id
           WHERE $window AND r.temp > a.usual + $low / 1.9 GROUP BY 1""",
    ),
]

RAW = [
    raw(
        "export-of-a-region",
        span="quarter",
        sql="""SELECT device_id, time, model, speed, battery, temp, rssi, charging, status, lat, lon
               FROM readings WHERE $window AND region = $region""",
    ),
    raw(
        "newest-rows",
        """SELECT device_id, time, speed, battery, status FROM readings WHERE $window
           ORDER BY time DESC, device_id LIMIT ${top}0""",
    ),
]

FEW = [
    few(
        "track",
        """SELECT time, lat, lon, speed FROM readings
           WHERE $window AND device_id = $device ORDER BY time""",
    ),
    few(
        "chart-of-ten",
        """SELECT device_id, $bucket AS bucket, avg(temp) AS mean, min(battery) AS lowest
           FROM readings WHERE $window AND device_id IN ($ten_devices)
           GROUP BY 1, 2 ORDER BY 1, 2""",
    ),
    few(
        "smoothed-chart",
        """SELECT time, avg(speed) OVER (ORDER BY time ROWS $rows PRECEDING) AS smooth
           FROM readings WHERE $window AND device_id = $device ORDER BY time""",
    ),
    few(
        "devices-of-an-owner",
        """SELECT device_id, max(km) - min(km) AS distance, max(time) AS seen
           FROM readings JOIN devices USING (device_id)
           WHERE $window AND owner = $owner GROUP BY 1""",
    ),
]

QUERIES = [*WINDOWS, *GROUPING, *COUNTERS, *FILTERS, *JOINS, *RAW, *FEW]
