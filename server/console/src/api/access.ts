// The parts of the server that the token can use. The console hides the others; the server refuses
// them either way.

import { effect, signal } from "@preact/signals";
import { token } from "./http";
import { select } from "./sql";

const SYSTEM_TABLES_SQL =
  "SELECT table_name AS name FROM information_schema.tables WHERE table_schema = 'system'";

/** The system tables that the token sees. They are unknown if it cannot read at all. */
export const systemTables = signal<string[]>();

effect(() => {
  void token.value;
  systemTables.value = undefined;
});

/** Loads {@link systemTables} through the database `db`, unless they are known. */
export async function loadAccess(db: string, signal: AbortSignal) {
  if (systemTables.peek()) return;
  const statement = { db, sql: SYSTEM_TABLES_SQL, isStale: true };
  // After a failure, nothing is hidden, and each page shows its own error.
  const rows = await select<{ name: string }>(statement, signal).catch(() => undefined);
  if (!signal.aborted) systemTables.value = rows?.map(({ name }) => name);
}

/** Returns false if `system.<table>` is known to be hidden from the token. */
export function canSee(table: string): boolean {
  return systemTables.value?.includes(table) ?? true;
}

/**
 * Returns whether the token has a scope, which alone hides system tables. Such a token can neither
 * explain a query nor change a schema.
 */
export function hasScope(): boolean {
  return !canSee("nodes");
}
