// The databases that the token can see, and the tables and columns of one of them.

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
}

export interface Catalog {
  db: string;
  /** The tag that identifies a device. */
  routingTag: string;
  /** Retention period, or null if data is kept forever. */
  retentionMs: number | null;
  tables: Table[];
}

/** The table in which the server records each change of an alert's state. */
export const ALERT_HISTORY = "alert_history";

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
  const [[database], columns] = await Promise.all([
    read<{ routing_tag: string; retention_ns: string | null }>(
      `SELECT routing_tag, retention_ns FROM system.databases WHERE ${IN_DATABASE}`,
    ),
    read<Column & { table: string }>(
      `SELECT "table", "column" AS name, kind, type FROM system.columns
       WHERE ${IN_DATABASE} ORDER BY "table" = '${ALERT_HISTORY}', "table", position`,
    ),
  ]);
  const tables: Table[] = [];
  for (const { table, ...column } of columns) {
    if (tables.at(-1)?.name !== table) tables.push({ name: table, columns: [] });
    tables.at(-1)!.columns.push(column);
  }
  return {
    db,
    routingTag: database?.routing_tag ?? "device_id",
    retentionMs: database?.retention_ns ? Number(database.retention_ns) / 1e6 : null,
    tables,
  };
}

/** Returns whether `table` is an attribute table, which has no time. */
export function isAttributeTable(table: Table): boolean {
  return !table.columns.some(({ kind }) => kind === "time");
}

/** Returns whether the rows of `table` belong to devices. */
export function hasRoutingTag({ routingTag }: Catalog, table: Table): boolean {
  return table.columns.some(({ name, kind }) => name === routingTag && kind === "tag");
}

/** Returns the attribute tables that describe devices. */
export function deviceAttributeTables(catalog: Catalog): Table[] {
  return catalog.tables.filter((table) => isAttributeTable(table) && hasRoutingTag(catalog, table));
}

/** Returns the tables that devices write to. */
export function telemetryTables({ tables }: Catalog): Table[] {
  return tables.filter((table) => table.name !== ALERT_HISTORY && !isAttributeTable(table));
}

/** Returns the fields of `table` that hold numbers. */
export function numericFields(table: Table): Column[] {
  return table.columns.filter(
    ({ kind, type }) => kind === "field" && type !== "string" && type !== "boolean",
  );
}
