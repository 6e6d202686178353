// Runs SQL statements over `/sql`, and quotes names and values for generated statements.

import { type Cell, CsvParser } from "./csv";
import { request } from "./http";

/** A page of a result ends after this many rows or characters, whichever comes first. */
const PAGE_ROWS = 100_000;
const PAGE_CHARACTERS = 64_000_000;

export interface Query {
  sql: string;
  /** Values of the `$name` placeholders. */
  params?: Record<string, string | number>;
}

export interface Statement extends Query {
  db: string;
  /** Whether the statement may change data. Otherwise it is sent with GET, which allows only reads. */
  mayWrite?: boolean;
  /** Whether a statement that removes or overwrites data fails with {@link ConfirmationRequest} instead of running. */
  needsConfirmation?: boolean;
  /** Whether to read from any replica, which works without a quorum. */
  isStale?: boolean;
}

/** A statement has not run because it removes or overwrites data. The message says what it would do. */
export class ConfirmationRequest extends Error {}

/** One page of a result. */
export interface Result {
  columns: string[];
  rows: Cell[][];
  /** Number of rows before this page. */
  offset: number;
  hasMore: boolean;
  elapsedMs: number;
  /** Unknown for a large result, whose statistics are in trailers that browsers cannot read. */
  rowsScanned: Cell;
  /** The server's remark on a change, such as the way to undo it. */
  notice: Cell;
}

/** Sends a statement and returns the response, whose body is in `format`. */
export function send(
  statement: Statement,
  format: string,
  signal?: AbortSignal,
): Promise<Response> {
  const { db, sql, params, mayWrite, needsConfirmation, isStale } = statement;
  const parameters = {
    db,
    format,
    ...(params && { params: JSON.stringify(params) }),
    ...(needsConfirmation && { irreversible: "preview" }),
    ...(isStale && { consistency: "stale" }),
  };
  return mayWrite
    ? request("sql", parameters, { method: "POST", body: sql, signal })
    : request("sql", { ...parameters, q: sql }, { signal });
}

/**
 * Runs a statement and returns the page that starts at row `offset`. Earlier rows are read and
 * discarded, and the query is cancelled after the page, so the statement is never rewritten.
 */
export async function runQuery(
  statement: Statement,
  signal?: AbortSignal,
  offset = 0,
): Promise<Result> {
  const started = performance.now();
  const response = await send(statement, "csv", signal);
  const effect = response.headers.get("alluvium-irreversible");
  if (effect) throw new ConfirmationRequest(effect);

  const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
  const parser = new CsvParser();
  const rows: Cell[][] = [];
  let columns: string[] | undefined;
  let [skipped, characters, hasMore] = [0, 0, false];
  while (!hasMore) {
    const { value: chunk } = await reader.read().catch((error) => {
      throw signal?.aborted
        ? error
        : new Error(
            "The result is incomplete: the query failed or the connection was lost. See system.queries for the reason.",
          );
    });
    if (chunk === undefined) break;
    for (const row of parser.push(chunk)) {
      if (!columns) columns = row.map((name) => name ?? "");
      else if (skipped < offset) skipped++;
      else if (rows.length < PAGE_ROWS && characters < PAGE_CHARACTERS) rows.push(row);
      else hasMore = true;
    }
    if (rows.length > 0) characters += chunk.length;
  }
  await reader.cancel();
  const elapsedMs = performance.now() - started;
  const rowsScanned = response.headers.get("alluvium-rows-scanned");
  const notice = response.headers.get("alluvium-notice");
  return { columns: columns ?? [], rows, offset, hasMore, elapsedMs, rowsScanned, notice };
}

/** Runs a statement and returns its rows as objects. `Row` describes the statement's columns. */
export async function select<Row = Record<string, Cell>>(
  statement: Statement,
  signal?: AbortSignal,
): Promise<Row[]> {
  const { columns, rows } = await runQuery(statement, signal);
  return rows.map((row) => Object.fromEntries(columns.map((name, i) => [name, row[i]])) as Row);
}

/**
 * Background queries take turns in two lanes. A browser opens only six connections to a node, and
 * the user's own query and the health check must not wait for one.
 */
const lanes: Promise<unknown>[] = [Promise.resolve(), Promise.resolve()];

/** Runs `task` when a lane is free. The queries of one task do not wait for others. */
export function enqueue<T>(task: () => Promise<T>): Promise<T> {
  const result = lanes.shift()!.then(task);
  // The caller handles the error.
  lanes.push(result.catch(() => {}));
  return result;
}

/** Like {@link select}, for one of many queries that a page starts at once. */
export function selectQueued<Row = Record<string, Cell>>(
  statement: Statement,
  signal: AbortSignal,
): Promise<Row[]> {
  return enqueue(() => select<Row>(statement, signal));
}

/** Quotes the name of a table or column. */
export function quoteName(name: string): string {
  return `"${name.replaceAll('"', '""')}"`;
}

/** Quotes a string literal. */
export function quoteText(text: string): string {
  return `'${text.replaceAll("'", "''")}'`;
}
