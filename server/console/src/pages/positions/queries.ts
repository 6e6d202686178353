// The SQL behind the maps. The size of each result is bounded, whatever the size of the fleet or
// the length of the time range.

import { HAS_PLAUSIBLE_TIME, isAttributeTable } from "../../api/catalog";
import type { Query } from "../../api/sql";
import type { Bounds } from "../../map/types";
import { geohashLength, nearestLongitude } from "../../ui/geo";
import { sqlName } from "../query/language";
import type { PositionSource } from "./sources";

/** Approximate number of geohash cells into which the visible part of a fleet is grouped. */
const MAX_CELLS = 2_048;
const MAX_TRACK_POINTS = 5_000;
/** Number of devices that are listed for one place. */
export const MAX_LISTED_DEVICES = 100;
/** A GPS module without a fix reports (0, 0). */
const HAS_FIX = "(lat <> 0 OR lon <> 0)";
const IS_VALID = `lat BETWEEN -90 AND 90 AND lon BETWEEN -180 AND 180 AND ${HAS_FIX}`;

/** The devices in one geohash cell. */
export type CellRow = Record<"devices" | "device" | "lat" | "lon" | keyof Bounds, string>;
export type PositionRow = Record<"time" | "lat" | "lon", string>;

/** Returns a query for a {@link CellRow} per cell within `bounds` that has devices. */
export function cellsQuery(sources: PositionSource[], bounds: Bounds): Query {
  const { sql: from, params } = fromLastPositions(sources, bounds);
  const sql = `SELECT count(*) AS devices, min(device) AS device, avg(lat) AS lat, avg(lon) AS lon,
  min(lat) AS south, min(lon) AS west, max(lat) AS north, max(lon) AS east
${from}
GROUP BY geohash(p.lat, p.lon, ${geohashLength(bounds, MAX_CELLS)})`;
  return { sql, params };
}

/** Returns a query for the first devices within `bounds`. */
export function devicesQuery(sources: PositionSource[], bounds: Bounds): Query {
  const { sql: from, params } = fromLastPositions(sources, bounds);
  return { sql: `SELECT device ${from} ORDER BY device LIMIT ${MAX_LISTED_DEVICES}`, params };
}

/** Returns a query for the first devices whose last position is invalid, each with their `total`. */
export function unlocatedQuery(sources: PositionSource[]): Query {
  const sql = `SELECT device, count(*) OVER () AS total FROM ${lastPositionsSql(sources)}
WHERE NOT (${IS_VALID}) ORDER BY device LIMIT ${MAX_LISTED_DEVICES}`;
  return { sql, params: {} };
}

/**
 * Returns the relation `p`, which has the last position of each device.
 *
 * Like `device_state`, it groups by device alone and ignores wrong clocks. That function is not used,
 * because it has no tags, which may be the coordinates, and could combine those of two rows.
 *
 * The last-value cache serves the aggregate only if its input is filtered by nothing but the time
 * and `IS NOT NULL`, so all conditions on values come after it.
 */
function lastPositionsSql(sources: PositionSource[]): string {
  return `(
  SELECT device, last(lat, time) AS lat, last(lon, time) AS lon
  FROM (${sources.map(rowsSql).join("\n    UNION ALL ")})
  WHERE device IS NOT NULL AND lat IS NOT NULL AND lon IS NOT NULL AND ${HAS_PLAUSIBLE_TIME}
  GROUP BY device) p`;
}

/** Returns the clauses that select each device whose last position is within `bounds`. */
function fromLastPositions(sources: PositionSource[], bounds: Bounds): Query {
  const sql = `FROM ${lastPositionsSql(sources)}
WHERE lat BETWEEN $south AND $north AND ${HAS_FIX}
  AND (lon BETWEEN $west AND $east OR lon BETWEEN -180 AND $wrapped_east)`;

  const isWholeTurn = bounds.east - bounds.west >= 360;
  const west = isWholeTurn ? -180 : nearestLongitude(bounds.west, 0);
  const east = isWholeTurn ? 180 : bounds.east + (west - bounds.west);
  const params = {
    south: bounds.south,
    north: bounds.north,
    west,
    east: Math.min(east, 180),
    wrapped_east: east - 360,
  };
  return { sql, params };
}

/** Returns a query for the last valid {@link PositionRow} of `device`. */
export function lastPositionQuery(source: PositionSource, device: string): Query {
  const sql = `SELECT time, lat, lon ${fromValidPositions(source)} AND ${HAS_PLAUSIBLE_TIME}
ORDER BY time DESC LIMIT 1`;
  return { sql, params: { device } };
}

/** Returns a query for the track of `device`: the last {@link PositionRow} of each bucket. */
export function trackQuery(
  source: PositionSource,
  device: string,
  { from, to }: { from: string; to: string },
): Query {
  const sql = `SELECT max(time) AS time, last(lat, time) AS lat, last(lon, time) AS lon
${fromValidPositions(source)} AND time BETWEEN $from AND $to
GROUP BY time_bucket($step, p.time) ORDER BY 1`;
  const stepMs = Math.ceil((Date.parse(to) - Date.parse(from)) / MAX_TRACK_POINTS);
  return { sql, params: { device, from, to, step: `${stepMs}ms` } };
}

function fromValidPositions(source: PositionSource): string {
  return `FROM (${rowsSql(source)}) p
WHERE device = $device AND ${IS_VALID}`;
}

/** Returns the rows of a source, with the columns `device`, `time`, `lat` and `lon`. */
function rowsSql({ table, device, time, lat, lon }: PositionSource): string {
  const rows = `SELECT ${device} AS device, ${time} AS time, ${lat} AS lat, ${lon} AS lon FROM ${sqlName(table.name)}`;
  const tags = table.columns.filter(({ kind }) => kind === "tag");
  if (!isAttributeTable(table) || tags.length === 1) return rows;

  // The rows of a device have equal times, so `last` could combine the coordinates of two.
  return `(SELECT DISTINCT ON (device) * FROM (${rows})
    WHERE lat IS NOT NULL AND lon IS NOT NULL ORDER BY device, lat, lon)`;
}
