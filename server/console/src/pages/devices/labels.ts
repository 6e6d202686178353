// The labels of devices: their tags and their attributes, by which the list can be filtered.

import {
  type Catalog,
  deviceAttributeTables,
  HAS_PLAUSIBLE_TIME,
  hasDeviceTag,
  isAttributeTable,
  otherTags,
  type TableOfDevices,
  telemetryTables,
} from "../../api/catalog";
import { type Query, selectQueued } from "../../api/sql";
import { sqlName } from "../query/language";

/** Number of tables whose labels the list shows. A filter reads all tables that have its label. */
const MAX_LISTED_TABLES = 24;
const MAX_SUGGESTIONS = 50;
/** Number of rows per table from which the labels of a page of devices are taken. */
const MAX_LABEL_ROWS = 10_000;

/** A column of an attribute table, or a tag of any number of telemetry tables. */
export interface Label {
  /** The name of the column. An attribute has its table in front if that name is taken. */
  name: string;
  column: string;
  tables: TableOfDevices[];
}

/** The labels of a database, and the settings with which their values are read. */
export interface LabelSet {
  labels: Label[];
  /** A series that ended this many seconds before its device's last row has outdated tags. */
  limit: string;
}

/** The values of each label of one device, the most recent first. */
export type LabelValues = Map<string, Set<string>>;

/** Returns the labels of a database, attributes first. */
export function findLabels(catalog: Catalog, limit: string): LabelSet {
  const tags = new Map<string, Label>();
  for (const table of telemetryTables(catalog).filter(hasDeviceTag)) {
    for (const name of otherTags(table)) {
      if (!tags.has(name)) tags.set(name, { name, column: name, tables: [] });
      tags.get(name)!.tables.push(table);
    }
  }

  const columns = deviceAttributeTables(catalog).flatMap((table) =>
    table.columns
      .filter(({ name }) => name !== table.deviceTag)
      .map(({ name }) => ({ table, name })),
  );
  const attributes = columns.map(({ table, name }) => {
    const isTaken = tags.has(name) || columns.filter((other) => other.name === name).length > 1;
    return { name: isTaken ? `${table.name}.${name}` : name, column: name, tables: [table] };
  });
  return { labels: [...attributes, ...tags.values()], limit };
}

/** Returns a query for each `device` that has all `filters`, which are pairs of label and value. */
export function matchingDevicesQuery(set: LabelSet, filters: [string, string][]): Query {
  const matches = filters.map(
    ([name], index) =>
      `SELECT DISTINCT device FROM (${valuesSql(set, name)}) WHERE value = $label${index}`,
  );
  return {
    sql: matches.join("\nINTERSECT\n"),
    params: Object.fromEntries(filters.map(([, value], index) => [`label${index}`, value])),
  };
}

/** Returns a query for the most common `value`s of the label `name` that contain `text`. */
export function suggestionsQuery(set: LabelSet, name: string, text: string): Query {
  const sql = `SELECT value FROM (${valuesSql(set, name)}) WHERE strpos(lower(value), lower($text)) > 0
GROUP BY value ORDER BY count(*) DESC, value LIMIT ${MAX_SUGGESTIONS}`;
  return { sql, params: { text } };
}

/** Loads the labels of `devices`. */
export async function loadLabels(
  db: string,
  set: LabelSet,
  devices: string[],
  signal: AbortSignal,
): Promise<Map<string, LabelValues>> {
  const params = Object.fromEntries(devices.map((device, index) => [`d${index}`, device]));
  const placeholders = Object.keys(params).map((name) => `$${name}`);
  const tables = [...new Set(set.labels.flatMap(({ tables }) => tables))];

  const lookups = tables.slice(0, MAX_LISTED_TABLES).map(async (table) => {
    const labels = set.labels.filter(({ tables }) => tables.includes(table));
    const columns = labels.map(({ column }, index) => `${asText(column)} AS v${index}`);
    const order = isAttributeTable(table) ? "2" : "time DESC, 2";
    const filter = `WHERE ${sqlName(table.deviceTag)} IN (${placeholders.join(", ")})`;
    const sql = `SELECT ${sqlName(table.deviceTag)} AS device, ${columns.join(", ")}
FROM ${currentRowsSql(set, table, filter)} ORDER BY ${order} LIMIT ${MAX_LABEL_ROWS}`;
    return { labels, rows: await selectQueued({ db, sql, params }, signal) };
  });

  const result = new Map(devices.map((device): [string, LabelValues] => [device, new Map()]));
  for (const { labels, rows } of await Promise.all(lookups)) {
    for (const row of rows) {
      const values = result.get(row.device!)!;
      labels.forEach(({ name }, index) => {
        const value = row[`v${index}`];
        if (value) values.set(name, (values.get(name) ?? new Set<string>()).add(value));
      });
    }
  }
  return result;
}

/** Returns the pairs of `device` and `value` of the label `name`. An unknown label has none. */
function valuesSql(set: LabelSet, name: string): string {
  const label = set.labels.find((label) => label.name === name);
  if (!label) return "SELECT '' AS device, '' AS value WHERE false";

  return label.tables
    .map(
      (table) => `SELECT ${sqlName(table.deviceTag)} AS device, ${asText(label.column)} AS value
FROM ${currentRowsSql(set, table)}`,
    )
    .join(" UNION ALL ");
}

/** Returns a relation with the rows of `table` that describe devices now. It reads no history. */
function currentRowsSql({ limit }: LabelSet, table: TableOfDevices, filter = ""): string {
  if (isAttributeTable(table)) return `(SELECT * FROM ${sqlName(table.name)} ${filter})`;

  // A row from a wrong clock must not make the other series look outdated.
  const lastSeen = `max(CASE WHEN ${HAS_PLAUSIBLE_TIME} THEN time END) OVER (PARTITION BY ${sqlName(table.deviceTag)})`;
  return `(SELECT * FROM latest(${sqlName(table.name)}) ${filter}
  QUALIFY time >= coalesce(${lastSeen}, time) - INTERVAL '${limit} seconds')`;
}

function asText(column: string): string {
  return `CAST(${sqlName(column)} AS VARCHAR)`;
}
