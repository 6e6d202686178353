// The Alerts page: the active instances, the definitions and the history, of all alerts or of one.

import { Bell } from "lucide";
import { useEffect } from "preact/hooks";
import { ALERT_HISTORY, type Catalog, type Table } from "../../api/catalog";
import { select } from "../../api/sql";
import { useResource } from "../../state/resource";
import { linkTo, route } from "../../state/route";
import { rangeParams, selectedRange } from "../../state/time-range";
import { formatCount } from "../../ui/format";
import { Card, Empty, Loaded, OpenAsSql, PageHeader } from "../../ui/layout";
import { RangePicker } from "../../ui/time-controls";
import { DefinitionTable } from "./definitions";
import { InstanceTable } from "./instances";
import {
  type AlertStatus,
  countInstances,
  historySql,
  type Instance,
  POLL_INTERVAL_MS,
  useAlertStatus,
} from "./queries";

const MAX_ROWS = 100;

export function AlertsPage({
  catalog,
  onSchemaChange,
}: {
  catalog: Catalog;
  onSchemaChange: () => void;
}) {
  const { db, tables } = catalog;
  const name = route.value.params.alert;
  const status = useAlertStatus(db, MAX_ROWS, name);
  const alerts = status.data?.alerts.filter((alert) => !name || alert.name === name) ?? [];
  const history = tables.find((table) => table.name === ALERT_HISTORY);
  // The first alert of a database creates the history table.
  useEffect(() => {
    if (alerts.length > 0 && !history) onSchemaChange();
  }, [status.data]);

  return (
    <div class="page">
      <PageHeader
        title={
          name ? (
            <>
              <a class="crumb" href={linkTo("alerts")}>
                Alerts
              </a>
              <span>{name}</span>
            </>
          ) : (
            "Alerts"
          )
        }
        detail={
          <>
            Create an alert with the bell on a device’s chart, or with <code>CREATE ALERT</code>.
          </>
        }
      />
      <Loaded resource={status}>
        {({ instances }) =>
          alerts.length === 0 ? (
            <NoAlerts title={name ? "This alert does not exist" : "No alerts yet"} />
          ) : (
            <>
              <Active alerts={alerts} instances={instances} />
              <Card title="Definitions">
                <DefinitionTable db={db} alerts={alerts} onDrop={status.reload} />
              </Card>
            </>
          )
        }
      </Loaded>
      {history && <History db={db} table={history} name={name} />}
    </div>
  );
}

function NoAlerts({ title }: { title: string }) {
  return (
    <div class="card">
      <Empty
        icon={Bell}
        title={title}
        detail="An alert fires when a value crosses a threshold or a device goes silent."
      >
        <a class="button primary" href={linkTo("devices")}>
          Choose a device
        </a>
      </Empty>
    </div>
  );
}

function Active({ alerts, instances }: AlertStatus) {
  const total = countInstances(alerts);
  return (
    <Card title="Active" detail={total > MAX_ROWS && `${MAX_ROWS} of ${formatCount(total)}`}>
      {instances.length === 0 ? (
        <Empty title="Nothing is firing" />
      ) : (
        <InstanceTable label="Active alerts" timeHeading="Since" instances={instances} />
      )}
    </Card>
  );
}

function History({ db, table, name }: { db: string; table: Table; name?: string }) {
  const range = selectedRange();
  const sql = historySql(table, MAX_ROWS, name);
  const history = useResource(
    (signal) => select<Instance>({ db, sql, params: rangeParams(range) }, signal),
    [db, sql, range],
    POLL_INTERVAL_MS,
  );
  return (
    <Card
      title="History"
      detail={history.data?.length === MAX_ROWS && `the last ${MAX_ROWS} changes`}
      actions={
        <>
          <OpenAsSql sql={sql} view="table" />
          <RangePicker />
        </>
      }
    >
      <Loaded resource={history}>
        {(rows) =>
          rows.length === 0 ? (
            <Empty title="No changes in this time range" />
          ) : (
            <InstanceTable label="History" timeHeading="Time" instances={rows} />
          )
        }
      </Loaded>
    </Card>
  );
}
