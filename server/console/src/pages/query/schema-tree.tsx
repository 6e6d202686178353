// The tables of the database with their columns, row counts, time spans and sizes.

import { ChevronRight, Clock, Hash, Table2, Tag, ToggleLeft, Type } from "lucide";
import { useState } from "preact/hooks";
import { canSee } from "../../api/access";
import {
  type Catalog,
  type Column,
  IN_DATABASE,
  isAttributeTable,
  numericFields,
  type Table,
} from "../../api/catalog";
import { quoteName, selectQueued } from "../../api/sql";
import { useResource } from "../../state/resource";
import { linkTo } from "../../state/route";
import { rangeCovering } from "../../state/time-range";
import { Icon } from "../../ui/controls";
import {
  formatBytes,
  formatCompact,
  formatCount,
  formatDuration,
  formatZonedTime,
  plural,
} from "../../ui/format";
import { Empty } from "../../ui/layout";
import { fieldOverTime, recentRows } from "./starters";

/** Counting scans a table. Tables after this many are counted only when they are opened. */
const EAGERLY_COUNTED_TABLES = 12;

export function SchemaTree({ catalog }: { catalog: Catalog }) {
  const { db, tables, retentionMs } = catalog;
  const loadSizes = async (signal: AbortSignal) => {
    const sql = `SELECT "table", sum(bytes) AS bytes FROM system.files WHERE ${IN_DATABASE} GROUP BY 1`;
    const rows = await selectQueued<{ table: string; bytes: string }>(
      { db, sql, params: { db } },
      signal,
    );
    return new Map(rows.map(({ table, bytes }) => [table, Number(bytes)]));
  };
  const { data: sizes, error } = useResource(canSee("files") && loadSizes, db);

  if (tables.length === 0)
    return <Empty title="No tables" detail="The first write creates them." />;
  return (
    <div class="tree">
      <p class="muted">
        {plural(tables.length, "table")} · kept{" "}
        {retentionMs ? `for ${formatDuration(retentionMs)}` : "forever"}
      </p>
      {tables.map((table, index) => (
        <TableNode
          key={table.name}
          catalog={catalog}
          table={table}
          index={index}
          size={sizes ? describeSize(sizes.get(table.name)) : error ? "unavailable" : "…"}
        />
      ))}
    </div>
  );
}

function describeSize(bytes?: number): string {
  return bytes ? `${formatBytes(bytes)} in Parquet` : "not flushed yet";
}

interface TableNodeProps {
  catalog: Catalog;
  table: Table;
  index: number;
  size: string;
}

function TableNode({ catalog, table, index, size }: TableNodeProps) {
  const [isOpen, setOpen] = useState(index === 0);
  const hasTime = !isAttributeTable(table);
  const isCounted = isOpen || index < EAGERLY_COUNTED_TABLES;
  const { data: stats, error } = useResource(
    async (signal) => {
      if (!isCounted) return undefined;
      const span = hasTime ? ", min(time) AS first, max(time) AS last" : "";
      const sql = `SELECT count(*) AS rows${span} FROM ${quoteName(table.name)}`;
      type Stats = { rows: string; first?: string | null; last?: string | null };
      return (await selectQueued<Stats>({ db: catalog.db, sql }, signal))[0];
    },
    [catalog.db, table.name, hasTime, isCounted],
  );
  const chartable = hasTime ? numericFields(table) : [];

  return (
    <details open={isOpen} onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary class="tree-row">
        <Icon of={ChevronRight} />
        <b>{table.name}</b>
        <small>
          {stats && `${formatCompact(Number(stats.rows))} ${stats.rows === "1" ? "row" : "rows"}`}
        </small>
      </summary>
      {isOpen && (
        <div class="tree-children">
          <dl class="facts">
            <dt>Rows</dt>
            <dd title={error?.message}>
              {stats ? formatCount(stats.rows) : error ? "unavailable" : "…"}
            </dd>
            {hasTime ? (
              <>
                <dt>From</dt>
                <dd title={stats?.first ?? ""}>
                  {stats?.first ? formatZonedTime(stats.first) : "–"}
                </dd>
                <dt>To</dt>
                <dd title={stats?.last ?? ""}>{stats?.last ? formatZonedTime(stats.last) : "–"}</dd>
              </>
            ) : (
              <>
                <dt>Kind</dt>
                <dd>attribute table</dd>
              </>
            )}
            {canSee("files") && (
              <>
                <dt>Size</dt>
                <dd>{size}</dd>
              </>
            )}
          </dl>
          <a class="tree-row link" href={linkTo("query", { q: recentRows(table) })}>
            <Icon of={Table2} />
            {hasTime ? "Show recent rows" : "Show rows"}
          </a>
          {table.columns.map((column) =>
            chartable.includes(column) ? (
              <a
                key={column.name}
                class="tree-row"
                title={`Chart ${column.name}`}
                href={linkTo("query", {
                  q: fieldOverTime(table, column.name),
                  view: "chart",
                  ...(stats?.first && rangeCovering(stats.first, stats.last!)),
                })}
              >
                <ColumnLabel column={column} />
              </a>
            ) : (
              <div key={column.name} class="tree-row">
                <ColumnLabel column={column} />
              </div>
            ),
          )}
        </div>
      )}
    </details>
  );
}

function ColumnLabel({ column: { name, kind, type } }: { column: Column }) {
  const fieldIcon = type === "string" ? Type : type === "boolean" ? ToggleLeft : Hash;
  return (
    <>
      <Icon of={{ time: Clock, tag: Tag, field: fieldIcon }[kind]} />
      <span>{name}</span>
      <small>{kind === "tag" ? kind : type}</small>
    </>
  );
}
