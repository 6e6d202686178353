// The table of alert definitions, each with its state, its last run and a button that drops it.

import { Trash2 } from "lucide";
import { useState } from "preact/hooks";
import { quoteName, select, type Statement } from "../../api/sql";
import { linkTo } from "../../state/route";
import { timeZone } from "../../state/time-zone";
import { Button } from "../../ui/controls";
import { formatCount, formatTime } from "../../ui/format";
import { Badge, ErrorNotice, Scroller } from "../../ui/layout";
import { Confirmation } from "../query/confirmation";
import type { Alert } from "./queries";

interface DefinitionTableProps {
  db: string;
  alerts: Alert[];
  onDrop: () => void;
}

export function DefinitionTable({ db, alerts, onDrop }: DefinitionTableProps) {
  const [pending, setPending] = useState<Statement>();
  const [error, setError] = useState<Error>();
  const requestDrop = (name: string) =>
    setPending({ db, sql: `DROP ALERT IF EXISTS ${quoteName(name)}`, mayWrite: true });
  const answer = async (isConfirmed: boolean) => {
    setPending(undefined);
    setError(undefined);
    if (isConfirmed) await select(pending!).then(onDrop, setError);
  };

  return (
    <>
      {error && <ErrorNotice error={error} />}
      <Scroller label="Definitions">
        <table class="list stacked definitions">
          <thead>
            <tr>
              <th>State</th>
              <th>Alert</th>
              <th>Definition</th>
              <th class="narrow">Last run ({timeZone.value})</th>
              <th class="narrow">
                <span class="visually-hidden">Action</span>
              </th>
            </tr>
          </thead>
          <tbody>
            {alerts.map((alert) => (
              <tr key={alert.name}>
                <td>
                  <StateBadges {...alert} />
                </td>
                <td class="wrap">
                  <a class="link" href={linkTo("alerts", { alert: alert.name })}>
                    {alert.name}
                  </a>
                </td>
                <td class="wrap full-line">
                  <code>{alert.definition}</code>
                  {alert.error && <small class="reason">{alert.error}</small>}
                </td>
                <td class="muted">{alert.last_run ? formatTime(alert.last_run) : "–"}</td>
                <td>
                  <Button
                    variant="quiet"
                    icon={Trash2}
                    title={`Remove ${alert.name}`}
                    onClick={() => requestDrop(alert.name)}
                  />
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      </Scroller>
      {pending && (
        <Confirmation
          title="Remove this alert?"
          statement={pending}
          effect="The alert is no longer evaluated. Its history is kept."
          onAnswer={answer}
        />
      )}
    </>
  );
}

function StateBadges({ firing, pending, failed, error, last_run }: Alert) {
  const badges = [
    (Number(failed) > 0 || error) && <Badge tone="bad">Error</Badge>,
    Number(firing) > 0 && <Badge tone="bad">{formatCount(firing!)} firing</Badge>,
    Number(pending) > 0 && <Badge tone="warning">{formatCount(pending!)} pending</Badge>,
  ].filter(Boolean);
  if (badges.length > 0) return <div class="controls">{badges}</div>;
  return last_run ? <Badge tone="good">Normal</Badge> : <Badge tone="neutral">Not run yet</Badge>;
}
