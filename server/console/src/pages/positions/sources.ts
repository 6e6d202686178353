// Finds the columns that hold the positions of devices, by their names.

import {
  type Catalog,
  type Column,
  deviceAttributeTables,
  hasDeviceTag,
  isAttributeTable,
  numericFields,
  type Table,
  telemetryTables,
} from "../../api/catalog";
import { sqlName } from "../query/language";

const LATITUDE = /^(.*[^a-z])?(?:lat|latitude)$/;
const LONGITUDE = /^(.*[^a-z])?(?:lon|lng|long|longitude)$/;
/** Number of tables that a map reads. */
const MAX_SOURCES = 16;

/** A table with positions. All other members are SQL. */
export interface PositionSource {
  table: Table;
  device: string;
  /** An attribute has the time 0, so any reported position is newer. */
  time: string;
  lat: string;
  lon: string;
}

/** Returns the tables that have a device tag, a latitude and a longitude. */
export function findPositionSources(catalog: Catalog): PositionSource[] {
  return [...telemetryTables(catalog), ...deviceAttributeTables(catalog)]
    .filter(hasDeviceTag)
    .flatMap((table) => {
      const pair = findCoordinates(table);
      if (!pair) return [];
      const time = isAttributeTable(table) ? "TIMESTAMP '1970-01-01T00:00:00Z'" : "time";
      const device = sqlName(table.deviceTag);
      return [{ table, device, time, lat: asDegrees(pair.lat), lon: asDegrees(pair.lon) }];
    })
    .slice(0, MAX_SOURCES);
}

/** Returns the pair of columns with the shortest common prefix: `lat` wins over `target_lat`. */
function findCoordinates(table: Table): { lat: Column; lon: Column } | undefined {
  const columns = [...numericFields(table), ...table.columns.filter(({ kind }) => kind === "tag")];
  const pairs = columns.flatMap((lat) => {
    const prefix = prefixOf(lat, LATITUDE);
    if (prefix === undefined) return [];
    const lon = columns.find((column) => prefixOf(column, LONGITUDE) === prefix);
    return lon ? [{ prefix, lat, lon }] : [];
  });
  return pairs.sort((a, b) => a.prefix.length - b.prefix.length)[0];
}

/** Returns the words before the one that `pattern` ends with, as in `gps_lat` or `gpsLat`. */
function prefixOf({ name }: Column, pattern: RegExp): string | undefined {
  const match = name
    .replace(/([a-z])([A-Z])/g, "$1_$2")
    .toLowerCase()
    .match(pattern);
  return match ? (match[1] ?? "") : undefined;
}

function asDegrees({ name, kind, type }: Column): string {
  if (kind === "tag") return `TRY_CAST(${sqlName(name)} AS DOUBLE)`;
  return type === "float" ? sqlName(name) : `CAST(${sqlName(name)} AS DOUBLE)`;
}
