// The databases that the token can see, and the tables and columns of one of them.

import { canSee } from "./access";
import type { Cell } from "./csv";
import { request } from "./http";
import { select } from "./sql";

export interface Column {
  name: string;
  kind: "time" | "tag" | "field";
  type: string;
}

export interface Table {
  name: string;
  columns: Column[];
  /** The tag that names a device, even if the table has no such column. Null stands for `none`. */
  deviceTag: string | null;
  isView: boolean;
}

/** A table whose rows belong to devices. */
export interface TableOfDevices extends Table {
  deviceTag: string;
}

export interface Catalog {
  db: string;
  /** The device tag of new tables. */
  deviceTag: string;
  /** Retention period, or null if data is kept forever. */
  retentionMs: number | null;
  tables: Table[];
}

/** The table in which the server records each change of an alert's state. */
export const ALERT_HISTORY = "alert_history";

/** The device tag of a database that does not exist yet. */
const DEFAULT_DEVICE_TAG = "device_id";

/** Excludes the rows of a wrong clock, as `device_state` does. */
export const HAS_PLAUSIBLE_TIME = "time <= now() + INTERVAL '1 day'";

/** Selects the rows of `$db` in a system table, which lists a default policy `D/P` as `D`. */
export const IN_DATABASE =
  "database IN (SELECT database FROM system.databases WHERE $db IN (database, qualified_name))";

/**
 * Lists databases and retention policies. Unlike SQL, this works without knowing a database that
 * the token may read.
 */
export async function listDatabases(signal?: AbortSignal): Promise<string[]> {
  const parameters = { format: "json", policies: "all" };
  const response = await request("api/v3/configure/database", parameters, { signal });
  const databases: { "iox::database": string }[] = await response.json();
  return databases.map((database) => database["iox::database"]);
}

/** Loads the schema of `db`. The alert history is the last table. */
export async function loadCatalog(db: string, signal: AbortSignal): Promise<Catalog> {
  const read = <Row>(sql: string) =>
    select<Row>({ db, sql, params: { db }, isStale: true }, signal);
  const views = canSee("materialized_views")
    ? `SELECT name, source_table FROM system.materialized_views WHERE ${IN_DATABASE}`
    : "SELECT '' AS name, '' AS source_table";
  const [[database], settings, columns] = await Promise.all([
    read<{ device_tag: string; retention_ns: string | null }>(
      `SELECT device_tag, retention_ns FROM system.databases WHERE ${IN_DATABASE}`,
    ),
    read<{ table: string; device_tag: Cell; source_table: Cell }>(
      `SELECT "table", device_tag, source_table FROM system.tables
       LEFT JOIN (${views}) ON "table" = name WHERE ${IN_DATABASE}`,
    ),
    read<Column & { table: string }>(
      `SELECT "table", "column" AS name, kind, type FROM system.columns
       WHERE ${IN_DATABASE} ORDER BY "table" = '${ALERT_HISTORY}', "table", position`,
    ),
  ]);

  const settingsByTable = new Map(settings.map((row) => [row.table, row]));
  const tables: Table[] = [];
  for (const { table, ...column } of columns) {
    if (tables.at(-1)?.name !== table) {
      const { device_tag = null, source_table } = settingsByTable.get(table) ?? {};
      tables.push({ name: table, columns: [], deviceTag: device_tag, isView: !!source_table });
    }
    tables.at(-1)!.columns.push(column);
  }
  return {
    db,
    deviceTag: database?.device_tag ?? DEFAULT_DEVICE_TAG,
    retentionMs: database?.retention_ns ? Number(database.retention_ns) / 1e6 : null,
    tables,
  };
}

/** Returns whether `table` is an attribute table, which has no time. */
export function isAttributeTable(table: Table): boolean {
  return !table.columns.some(({ kind }) => kind === "time");
}

/** Returns the names of the tags of `table`. */
export function tagNames(table: Table): string[] {
  return table.columns.filter(({ kind }) => kind === "tag").map(({ name }) => name);
}

/** Returns the names of the tags of `table`, without its device tag. */
export function otherTags(table: Table): string[] {
  return tagNames(table).filter((name) => name !== table.deviceTag);
}

/** Returns whether `table` has the column that its device tag names. */
export function hasDeviceTag(table: Table): table is TableOfDevices {
  return tagNames(table).some((name) => name === table.deviceTag);
}

/** Returns the device tag to write to the table `name`, which need not exist. */
export function deviceTagOf(catalog: Catalog | undefined, name: string): string {
  const table = catalog?.tables.find((table) => table.name === name);
  return table?.deviceTag ?? catalog?.deviceTag ?? DEFAULT_DEVICE_TAG;
}

/** Returns the attribute tables that describe devices. */
export function deviceAttributeTables({ tables }: Catalog): TableOfDevices[] {
  return tables.filter(isAttributeTable).filter(hasDeviceTag);
}

/** Returns the tables that devices write to. */
export function telemetryTables({ tables }: Catalog): Table[] {
  return tables.filter((table) => table.name !== ALERT_HISTORY && !isAttributeTable(table));
}

/** Returns the device tags of the tables that devices write to, each once. */
export function deviceTagsInUse(catalog: Catalog): string[] {
  const tables = telemetryTables(catalog).filter(hasDeviceTag);
  return [...new Set(tables.map(({ deviceTag }) => deviceTag))];
}

/** Returns what determines the devices of a database, as the key of a load. */
export function devicesKey(catalog: Catalog): unknown {
  const tables = telemetryTables(catalog).filter(hasDeviceTag);
  return [catalog.db, tables.map(({ name, deviceTag }) => [name, deviceTag])];
}

/** Returns the fields of `table` that hold numbers. */
export function numericFields(table: Table): Column[] {
  return table.columns.filter(
    ({ kind, type }) => kind === "field" && type !== "string" && type !== "boolean",
  );
}

/** Returns the fields of `table` that hold text or booleans. */
export function stateFields(table: Table): Column[] {
  return table.columns.filter(
    ({ kind, type }) => kind === "field" && (type === "string" || type === "boolean"),
  );
}
