// Runs the statement in the URL, and runs it again when the range, the page or the timer requires.
//
// Only the Run button may change data. Every other run is read-only, so that opening a link,
// reloading or auto-refresh cannot drop a table.

import { useRef, useState } from "preact/hooks";
import { runQuery, type Statement } from "../../api/sql";
import { useResource } from "../../state/resource";
import { route, setParams } from "../../state/route";
import { rangeParams, refreshIntervalMs, selectedRange } from "../../state/time-range";

/** Returns whether `sql` depends on the time-range picker. */
export function usesRange(sql: string): boolean {
  return /\$(from|to|bucket)\b/.test(sql);
}

/** `onSchemaChange` is called after a statement that may have changed the catalog. */
export function useExecution(db: string, onSchemaChange: () => void) {
  const sql = route.value.params.q ?? "";
  const range = selectedRange();
  const [runs, setRuns] = useState(0);
  const approvedSql = useRef<string>(null);
  const id = JSON.stringify([db, sql, usesRange(sql) && range, runs]);

  // The first row of each page up to the current one. Pages of wide rows are shorter.
  const [paging, setPaging] = useState({ id, offsets: [0] });
  const offsets = paging.id === id ? paging.offsets : [0];
  const offset = offsets.at(-1)!;

  const statement = (): Statement => ({
    db,
    sql,
    params: usesRange(sql) ? rangeParams(range) : undefined,
  });
  const result = useResource(
    async (signal) => {
      const mayWrite = approvedSql.current === sql;
      approvedSql.current = null;
      if (!sql) return null;
      const page = await runQuery({ ...statement(), mayWrite }, signal, offset);
      if (mayWrite && /\b(create|alter|drop|insert)\b/i.test(sql)) onSchemaChange();
      return page;
    },
    [id, offset],
    refreshIntervalMs(),
  );

  return {
    sql,
    result,
    statement,
    /** Changes whenever the result is a different one, and not just refreshed. */
    resultKey: `${id} ${offset}`,
    run(text: string, mayWrite: boolean) {
      approvedSql.current = mayWrite ? text : null;
      // Without `db` in the URL, creating a database could change the selected one.
      setParams({ db, q: text });
      setRuns(runs + 1);
    },
    nextPage: () => setPaging({ id, offsets: [...offsets, offset + result.data!.rows.length] }),
    previousPage: () => setPaging({ id, offsets: offsets.slice(0, -1) }),
  };
}
