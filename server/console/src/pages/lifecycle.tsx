// The Lifecycle page: changes that can be undone, backups, erasures, materialized views and the
// size of each storage tier.

import { Undo2 } from "lucide";
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { select } from "../api/sql";
import { useResource } from "../state/resource";
import { Button } from "../ui/controls";
import { formatBytes, formatCount, formatDuration, formatZonedTime } from "../ui/format";
import { Badge, Card, Empty, ErrorNotice, Loaded, Scroller, type Tone } from "../ui/layout";

const INTERVAL_MS = 10_000;
const TONES: Record<string, Tone> = { complete: "good", pending: "warning", failed: "bad" };

/** Renders a value that is not NULL. `run` executes a statement and reloads the page. */
type Render = (value: string, run: (sql: string) => void) => ComponentChildren;

interface Section {
  title: string;
  sql: string;
  /** The heading and the rendering of each column of `sql`, and the text that stands for NULL. */
  columns: [heading: string, render: Render, ifNull?: string][];
  /** The command that creates the first row. */
  hint: string;
}

const text: Render = (value) => value;
const bytes: Render = (value) => formatBytes(Number(value));
const period: Render = (nanoseconds) => formatDuration(Number(nanoseconds) / 1e6);
const state: Render = (value) => <Badge tone={TONES[value] ?? "neutral"}>{value}</Badge>;
const time: Render = (value) => formatZonedTime(value);
const count: Render = (value) => formatCount(value);
const undo: Render = (sql, run) => (
  <Button icon={Undo2} title={sql} onClick={() => run(sql)}>
    {sql.includes(" AS ") ? `Undo as ${sql.slice(sql.indexOf(" AS ") + 4)}` : "Undo"}
  </Button>
);

const SECTIONS: Section[] = [
  {
    title: "Can be undone",
    sql: `SELECT id, kind, database, name, dropped_at, purge_at, undo FROM system.dropped
      WHERE kind NOT IN ('delete', 'update') ORDER BY id DESC LIMIT 100`,
    columns: [
      ["Id", text],
      ["Change", (kind) => (kind === "retention" ? "Shorter retention" : `Dropped ${kind}`)],
      ["Database", text],
      ["Name", text],
      ["Made", time],
      ["Rows are removed", time],
      ["Action", undo],
    ],
    hint: "DROP TABLE t",
  },
  {
    title: "Saved changes",
    sql: `SELECT id, kind, database, name, "rows", dropped_at, purge_at, undo FROM system.dropped
      WHERE kind IN ('delete', 'update') ORDER BY id DESC LIMIT 100`,
    columns: [
      ["Id", text],
      ["Statement", (kind) => kind.toUpperCase()],
      ["Database", text],
      ["Table", text],
      ["Rows", count],
      ["Made", time],
      ["Saved until", time],
      ["Action", undo],
    ],
    hint: "DELETE FROM t WHERE …",
  },
  {
    title: "Backups",
    sql: `SELECT id, state, started_at, bytes, copied_bytes FROM system.backups
      ORDER BY started_at DESC LIMIT 10`,
    columns: [
      ["Backup", text],
      ["State", state],
      ["Started", time],
      ["Size", bytes],
      ["Copied", bytes],
    ],
    hint: "alluvium backup --to URL",
  },
  {
    title: "Erasures",
    sql: `SELECT id, state, database, devices, requested_at, pending_nodes FROM system.erasures
      ORDER BY state DESC, id DESC LIMIT 10`,
    columns: [
      ["Erasure", text],
      ["State", state],
      ["Database", text],
      ["Devices", count],
      ["Requested", time],
      ["Waiting for", text],
    ],
    hint: "ERASE DEVICE 'id'",
  },
  {
    title: "Materialized views",
    sql: `SELECT name, database, source_table, bucket, retention_ns
      FROM system.materialized_views ORDER BY database, name`,
    columns: [
      ["View", text],
      ["Database", text],
      ["Table", text],
      ["Bucket", text],
      ["Retention", period, "unlimited"],
    ],
    hint: "CREATE MATERIALIZED VIEW v AS SELECT …",
  },
  {
    title: "Files by tier",
    sql: `SELECT d.database, tier_after_ns,
        sum(CASE tier WHEN 'local' THEN bytes END) AS on_disk,
        sum(CASE tier WHEN 'object_store' THEN bytes END) AS in_store
      FROM system.databases d JOIN system.files f ON d.database = f.database
      GROUP BY 1, 2 ORDER BY 1`,
    columns: [
      ["Database", text],
      ["Days move after", period, "never"],
      ["Local disk", bytes],
      ["Object store", bytes],
    ],
    hint: "FLUSH",
  },
];

export function LifecyclePage({ db }: { db: string }) {
  const [changes, setChanges] = useState(0);
  const [error, setError] = useState<Error>();
  const run = async (sql: string) => {
    setError(undefined);
    await select({ db, sql, mayWrite: true }).catch(setError);
    setChanges((earlier) => earlier + 1);
  };

  return (
    <div class="page">
      <h1 class="visually-hidden">Lifecycle</h1>
      {error && <ErrorNotice error={error} />}
      {SECTIONS.map((section) => (
        <SectionCard key={`${section.title} ${changes}`} db={db} section={section} run={run} />
      ))}
    </div>
  );
}

interface SectionProps {
  db: string;
  section: Section;
  run: (sql: string) => void;
}

function SectionCard({ db, section, run }: SectionProps) {
  const { title, sql, columns, hint } = section;
  const load = (signal: AbortSignal) => select({ db, sql, isStale: true }, signal);
  const resource = useResource(load, [db, sql], INTERVAL_MS);
  return (
    <Card title={title}>
      <Loaded resource={resource}>
        {(rows) =>
          rows.length === 0 ? (
            <Empty title="None yet" detail={<code>{hint}</code>} />
          ) : (
            <Scroller label={title}>
              <table class="list">
                <thead>
                  <tr>
                    {columns.map(([heading]) => (
                      <th key={heading}>{heading}</th>
                    ))}
                  </tr>
                </thead>
                <tbody>
                  {rows.map((row, index) => (
                    <tr key={index}>
                      {Object.values(row).map((value, i) => {
                        const [heading, render, ifNull = "–"] = columns[i]!;
                        return <td key={heading}>{value ? render(value, run) : ifNull}</td>;
                      })}
                    </tr>
                  ))}
                </tbody>
              </table>
            </Scroller>
          )
        }
      </Loaded>
    </Card>
  );
}
