// Offers the tags of tables that have no device tag, and runs the ALTER for the one that is chosen.

import { useState } from "preact/hooks";
import { hasScope } from "../../api/access";
import {
  type Catalog,
  deviceTagsInUse,
  hasDeviceTag,
  isAttributeTable,
  type Table,
  tagNames,
  telemetryTables,
} from "../../api/catalog";
import { ApiError } from "../../api/http";
import { quoteText, select } from "../../api/sql";
import { Button } from "../../ui/controls";
import { Card, ErrorNotice, Scroller } from "../../ui/layout";
import { sqlName } from "../query/language";

/** The table in which `alluvium subscribe` records its progress. */
const KAFKA_OFFSETS = "kafka_offsets";
const MAX_NAMED_TABLES = 8;

/** Renders nothing if no table needs a device tag, or if the token has a scope. */
export function DeviceTagChooser({
  catalog,
  onChange,
}: {
  catalog: Catalog;
  onChange: () => void;
}) {
  const [state, setState] = useState<{ isRunning?: boolean; error?: Error }>({});
  const offers = findOffers(catalog);
  if (offers.length === 0 || hasScope()) return null;
  const undecided = [...new Set(offers.flatMap(({ tables }) => tables))];

  const run = async (statements: string[]) => {
    setState({ isRunning: true });
    try {
      for (const sql of statements) await select({ db: catalog.db, sql, mayWrite: true });
      setState({});
    } catch (error) {
      const isForbidden = error instanceof ApiError && error.status === 403;
      const advice = `Your token lacks the admin permission on this database. An administrator can run:\n${statements.join(";\n")}`;
      setState({ error: isForbidden ? new Error(advice) : (error as Error) });
    }
    onChange();
  };

  return (
    <Card
      title="Which tag names your devices?"
      detail="These tables have no device tag, so their devices are not listed. Choosing one changes no row."
    >
      {state.error && <ErrorNotice error={state.error} />}
      <Scroller label="Tags to choose from">
        <ul class="tag-offers">
          {offers.map(({ tag, tables }) => {
            const statements = chooseSql(catalog, tag, tables);
            return (
              <li key={tag}>
                <Button
                  title={statements.join(";\n")}
                  disabled={state.isRunning}
                  onClick={() => run(statements)}
                >
                  {tag}
                </Button>
                <span class="muted">in {listNames(tables)}</span>
              </li>
            );
          })}
        </ul>
      </Scroller>
      <div class="card-footer">
        <Button
          disabled={state.isRunning}
          onClick={() => run(undecided.map((table) => alterTableSql(table, "none")))}
        >
          None of them
        </Button>
        <span class="muted">
          The rows of {listNames(undecided)} do not belong to devices, and <code>ERASE DEVICE</code>{" "}
          skips them.
        </span>
      </div>
    </Card>
  );
}

/** Returns the tags that can be chosen, each with the tables that would take it. */
function findOffers(catalog: Catalog): { tag: string; tables: Table[] }[] {
  const isUndecided = (table: Table) =>
    table.deviceTag !== null &&
    !hasDeviceTag(table) &&
    !table.isView &&
    table.name !== KAFKA_OFFSETS;
  const telemetry = telemetryTables(catalog).filter(isUndecided);
  const undecided = [...telemetry, ...catalog.tables.filter(isAttributeTable).filter(isUndecided)];

  // An attribute table may describe anything, so it is offered only the tags of telemetry.
  return [...new Set([...telemetry.flatMap(tagNames), ...deviceTagsInUse(catalog)])]
    .map((tag) => ({ tag, tables: undecided.filter((table) => tagNames(table).includes(tag)) }))
    .filter(({ tables }) => tables.length > 0);
}

/** Returns the statements that make `tag` the device tag. The first choice also holds for new tables. */
function chooseSql(catalog: Catalog, tag: string, tables: Table[]): string[] {
  const isFirstChoice =
    deviceTagsInUse(catalog).length === 0 &&
    tables.every(({ deviceTag }) => deviceTag === catalog.deviceTag);
  return isFirstChoice
    ? [`ALTER DATABASE ${sqlName(catalog.db)} SET device_tag = ${quoteText(tag)}`]
    : tables.map((table) => alterTableSql(table, quoteText(tag)));
}

function alterTableSql(table: Table, value: string): string {
  return `ALTER TABLE ${sqlName(table.name)} SET device_tag = ${value}`;
}

function listNames(tables: Table[]): string {
  const names = tables.slice(0, MAX_NAMED_TABLES).map(({ name }) => name);
  const others = tables.length - names.length;
  return names.join(", ") + (others > 0 ? ` and ${others} more` : "");
}
