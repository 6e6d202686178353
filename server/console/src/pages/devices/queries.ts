// The SQL behind the Devices pages. Searching, sorting and paging happen on the server, so the size
// of the fleet does not matter to the browser.

import { type Query, quoteText } from "../../api/sql";
import { sqlName } from "../query/language";

export const PAGE_SIZE = 50;
/** Number of buckets that a forecast extends beyond the data. */
const FORECAST_STEPS = 48;
/** Number of a device's most recent series whose tags are compared. */
const MAX_COMPARED_SERIES = 1_000;

/** The seconds without data after which a device is silent, and their names. */
export const SILENCE_LIMITS: [string, string][] = [
  ["300", "5 minutes"],
  ["3600", "1 hour"],
  ["86400", "1 day"],
  ["604800", "7 days"],
];
const DEFAULT_SILENCE_LIMIT = "3600";

/** Returns `choice` if it is one of {@link SILENCE_LIMITS}, and otherwise the default. */
export function silenceLimit(choice: string | undefined): string {
  return SILENCE_LIMITS.find(([seconds]) => seconds === choice)?.[0] ?? DEFAULT_SILENCE_LIMIT;
}

/**
 * Defines `fleet`: the `columns` of `system.devices`, the seconds since each device's last point, and
 * whether those exceed `limit`.
 */
function defineFleet(columns: string, limit: string): string {
  return `aged AS (
  SELECT ${columns}, to_unixtime(now()) - to_unixtime(last_seen) AS age FROM system.devices),
fleet AS (SELECT *, age > ${limit} AS silent FROM aged)`;
}

/** The columns that come from the latest rows. The others scan a device's history. */
const LISTED_COLUMNS = "device_id, last_seen";

/** A row of the list. */
export interface Device {
  device_id: string;
  last_seen: string;
  age: string;
  silent: "true" | "false";
}

/** A device with the totals of its history. */
export interface DeviceHistory extends Device {
  first_seen: string;
  rows: string;
  /** The average number of seconds between two points. */
  spacing: string;
}

export interface FleetSummary {
  devices: string;
  silent: string;
  matching: string;
}

export interface FleetFilter {
  search: string;
  /** "active", "silent", or anything else for all devices. */
  status: string;
  /** One of {@link SILENCE_LIMITS}. */
  limit: string;
  /** A query for each `device` that has the requested tags and attributes. */
  labeled?: Query;
}

/** Returns the parts of a query of the filtered fleet. */
function filterFleet({ search, status, limit, labeled }: FleetFilter) {
  const conditions = ["strpos(lower(device_id), lower($search)) > 0"];
  if (status === "silent") conditions.push("silent");
  if (status === "active") conditions.push("NOT silent");
  if (labeled) conditions.push("labeled.device IS NOT NULL");

  // `labeled` comes first, where the other definitions cannot hide a table such as "fleet".
  const first = labeled ? `labeled AS (${labeled.sql}),\n` : "";
  return {
    definitions: `WITH ${first}${defineFleet(LISTED_COLUMNS, limit)}`,
    from: labeled ? "fleet LEFT JOIN labeled ON device_id = labeled.device" : "fleet",
    condition: conditions.join(" AND "),
    params: { search, ...labeled?.params },
  };
}

/** Returns a query for one {@link FleetSummary}. */
export function fleetSummaryQuery(filter: FleetFilter): Query {
  const { definitions, from, condition, params } = filterFleet(filter);
  const sql = `${definitions}
SELECT count(*) AS devices, count(*) FILTER (WHERE silent) AS silent,
  count(*) FILTER (WHERE ${condition}) AS matching
FROM ${from}`;
  return { sql, params };
}

/** Returns a query for one page of devices. `page` counts from 0. */
export function fleetPageQuery(
  filter: FleetFilter,
  sort: keyof Device,
  isDescending: boolean,
  page: number,
): Query {
  const { definitions, from, condition, params } = filterFleet(filter);
  const order = `${sort} ${isDescending ? "DESC" : "ASC"}${sort === "device_id" ? "" : ", device_id"}`;
  const sql = `${definitions}
SELECT fleet.* FROM ${from} WHERE ${condition}
ORDER BY ${order} LIMIT ${PAGE_SIZE} OFFSET ${page * PAGE_SIZE}`;
  return { sql, params };
}

/** Returns a query for one {@link DeviceHistory}. */
export function deviceSql(device: string, limit: string): string {
  return `WITH ${defineFleet("*", limit)}
SELECT *,
  CAST(to_unixtime(last_seen) - to_unixtime(first_seen) AS DOUBLE) / greatest(rows - 1, 1) AS spacing
FROM fleet WHERE device_id = ${quoteText(device)}`;
}

/** The rows of one device in one table. */
export interface Source {
  table: string;
  routingTag: string;
  device: string;
}

/** Returns a query for the `tags` of each series of a device, the most recent first. */
export function seriesTagsSql({ table, routingTag, device }: Source, tags: string[]): string {
  return `SELECT ${["time", ...tags].map(sqlName).join(", ")} FROM latest(${sqlName(table)})
WHERE ${sqlName(routingTag)} = ${quoteText(device)} ORDER BY time DESC LIMIT ${MAX_COMPARED_SERIES}`;
}

/**
 * Returns the query of a field's chart: its average per bucket, and optionally a forecast. With
 * `splitTags`, each combination of their values is a line of its own, named in the column `series`.
 *
 * A value is an anomaly if it is far from the recent median and is reached by an unusually large
 * jump. The second condition keeps trends and the steps of counters from being marked.
 *
 * The reset of a counter is no anomaly. A counter is a series that rises far more often than it
 * falls, and a reset is a lasting fall to less than half. Both use the minimum of each bucket,
 * because a reset within a bucket lowers the average in two steps. Steady growth during an outage
 * is no anomaly either.
 */
export function fieldSql(
  { table, routingTag, device }: Source,
  splitTags: string[],
  field: string,
  hasForecast: boolean,
): string {
  const ifSplit = (sql: string) => (splitTags.length > 0 ? sql : "");
  const label = `concat_ws(' · ', ${splitTags.map((tag) => `coalesce(${sqlName(tag)}, 'NULL')`).join(", ")})`;
  const [series, partition] = [ifSplit("series, "), ifSplit("PARTITION BY series ")];
  const history = `WITH buckets AS (
  SELECT time_bucket($bucket, time) AS time, ${ifSplit(`${label} AS series, `)}avg(${sqlName(field)}) AS value,
    CAST(min(${sqlName(field)}) AS DOUBLE) AS low
  FROM ${sqlName(table)}
  WHERE ${sqlName(routingTag)} = ${quoteText(device)} AND time BETWEEN $from AND $to
  GROUP BY 1${ifSplit(", 2")} HAVING count(${sqlName(field)}) > 0),
scored AS (
  SELECT *, anomaly_score(value) OVER (${partition}ORDER BY time ROWS 30 PRECEDING) AS score,
    value - lag(value) OVER w AS jump, lag(low) OVER w AS previous, lead(low) OVER w AS following,
    to_unixtime(time) - to_unixtime(lag(time) OVER w) AS seconds
  FROM buckets WINDOW w AS (${partition}ORDER BY time)),
classified AS (
  SELECT *, score > 5 AND abs(jump) > 4 * stddev(jump) OVER w AS is_unusual,
    sum(CASE WHEN low > previous THEN 1 WHEN low < previous THEN -5 END) OVER w > 0 AS is_counter,
    low >= 0 AND low < previous / 2 AND coalesce(following, low) < previous AS is_reset,
    jump / seconds BETWEEN 0 AND 2 * avg(abs(jump) / seconds) OVER w AS is_steady
  FROM scored WINDOW w AS (${partition.trim()}))
SELECT time, ${series}value AS average,
  CASE WHEN is_counter AND jump < 0 AND (is_reset OR lag(is_reset) OVER (${partition}ORDER BY time)) THEN NULL
    WHEN is_counter AND is_steady THEN NULL
    WHEN is_unusual THEN value END AS anomaly
FROM classified`;
  const predictions = `unnest(forecast(value, time, ${FORECAST_STEPS})) AS p FROM buckets`;
  // Several lines get no bands, and a series that has ended is not continued across the others.
  const forecast =
    splitTags.length > 0
      ? `SELECT p['time'] AS time, series, p['value'] AS forecast
FROM (SELECT series, ${predictions} GROUP BY series)
WHERE p['time'] > (SELECT max(time) FROM buckets)`
      : `SELECT p['time'] AS time, p['value'] AS forecast,
  p['lower'] AS forecast_lower, p['upper'] AS forecast_upper
FROM (SELECT ${predictions})`;
  return `${history}${hasForecast ? `\nUNION ALL BY NAME\n${forecast}` : ""}\nORDER BY ${series}time`;
}
