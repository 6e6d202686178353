// Statements that the console writes for the user, as starting points.

import {
  type Catalog,
  hasDeviceTag,
  isAttributeTable,
  numericFields,
  otherTags,
  type Table,
  telemetryTables,
} from "../../api/catalog";
import { sqlName } from "./language";

const IDENTIFIER_TAG = /(^|_)(id|serial|uuid)$/;

/** Returns a query for the most recent rows of `table`, or for any rows if it has no time. */
export function recentRows(table: Table): string {
  const order = isAttributeTable(table) ? "" : " ORDER BY time DESC";
  return `SELECT * FROM ${sqlName(table.name)}${order} LIMIT 1000`;
}

/** Returns a query for the average of `field` over the time range, with a line per value of a tag. */
export function fieldOverTime(table: Table, field: string): string {
  // Identifiers have too many values for one chart.
  const tag = otherTags(table).findLast((name) => !IDENTIFIER_TAG.test(name));
  const group = tag ? `, ${sqlName(tag)}` : "";
  return `SELECT time_bucket($bucket, time) AS time${group}, avg(${sqlName(field)}) AS ${sqlName(field)}
FROM ${sqlName(table.name)}
WHERE time BETWEEN $from AND $to
GROUP BY ${tag ? "1, 2" : "1"} ORDER BY 1`;
}

/** Returns a few titled examples for a database. */
export function examples(catalog: Catalog): { title: string; sql: string; view?: string }[] {
  const table = telemetryTables(catalog).find((table) => numericFields(table).length > 0);
  if (!table) return [];
  const field = numericFields(table)[0].name;
  const name = sqlName(table.name);
  return [
    { title: `Chart ${field} over time`, sql: fieldOverTime(table, field), view: "chart" },
    { title: `Recent rows of ${table.name}`, sql: recentRows(table) },
    hasDeviceTag(table)
      ? { title: "Current state of each device", sql: `SELECT * FROM device_state(${name})` }
      : { title: "Latest row of each series", sql: `SELECT * FROM latest(${name})` },
  ];
}
