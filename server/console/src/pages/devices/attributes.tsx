// The attributes of one device: its rows in each attribute table.

import {
  type Catalog,
  deviceAttributeTables,
  type TableOfDevices,
  tagNames,
} from "../../api/catalog";
import type { Cell } from "../../api/csv";
import { selectQueued } from "../../api/sql";
import { useResource } from "../../state/resource";
import { refreshIntervalMs } from "../../state/time-range";
import { Card, Loaded, Scroller } from "../../ui/layout";
import { sqlName } from "../query/language";

const MAX_ROWS = 100;

interface Attributes {
  table: string;
  columns: string[];
  /** One row more than {@link MAX_ROWS} shows that there are others. */
  rows: Record<string, Cell>[];
}

export function DeviceAttributes({ catalog, device }: { catalog: Catalog; device: string }) {
  const tables = deviceAttributeTables(catalog);
  const attributes = useResource(
    (signal) =>
      Promise.all(tables.map((table) => loadAttributes(catalog.db, table, device, signal))),
    [catalog.db, tables, device],
    refreshIntervalMs(),
  );
  if (!attributes.data && !attributes.error) return null;

  return (
    <Loaded resource={attributes}>
      {(all) =>
        all
          .filter(({ rows }) => rows.length > 0)
          .map((found) =>
            found.rows.length === 1 ? (
              <AttributeChips key={found.table} {...found} />
            ) : (
              <AttributeCard key={found.table} {...found} />
            ),
          )
      }
    </Loaded>
  );
}

async function loadAttributes(
  db: string,
  table: TableOfDevices,
  device: string,
  signal: AbortSignal,
): Promise<Attributes> {
  const tags = tagNames(table).map(sqlName);
  const sql = `SELECT * FROM ${sqlName(table.name)} WHERE ${sqlName(table.deviceTag)} = $device
ORDER BY ${tags.join(", ")} LIMIT ${MAX_ROWS + 1}`;
  return {
    table: table.name,
    columns: table.columns.map(({ name }) => name).filter((name) => name !== table.deviceTag),
    rows: await selectQueued({ db, sql, params: { device } }, signal),
  };
}

function AttributeChips({ table, columns, rows: [row] }: Attributes) {
  return (
    <section class="section-header">
      <h2>{table}</h2>
      {columns.map((name) => (
        <span key={name} class="chip">
          <span class="muted">{name}</span> {row[name] ?? "–"}
        </span>
      ))}
    </section>
  );
}

function AttributeCard({ table, columns, rows }: Attributes) {
  const detail = rows.length > MAX_ROWS ? `attributes, first ${MAX_ROWS} rows` : "attributes";
  return (
    <Card title={table} detail={detail}>
      <Scroller label={table}>
        <table class="list">
          <thead>
            <tr>
              {columns.map((name) => (
                <th key={name}>{name}</th>
              ))}
            </tr>
          </thead>
          <tbody>
            {rows.slice(0, MAX_ROWS).map((row, index) => (
              <tr key={index}>
                {columns.map((name) => (
                  <td key={name}>{row[name] ?? "–"}</td>
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </Scroller>
    </Card>
  );
}
