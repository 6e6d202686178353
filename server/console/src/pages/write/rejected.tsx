// The lines of any client that the cluster has recently rejected, with their reasons.

import { IN_DATABASE } from "../../api/catalog";
import { select } from "../../api/sql";
import { useResource } from "../../state/resource";
import { timeZone } from "../../state/time-zone";
import { formatTime } from "../../ui/format";
import { Card, Empty, Loaded, Scroller } from "../../ui/layout";

const MAX_LINES = 100;
const POLL_INTERVAL_MS = 5_000;
/** The clauses that select the rejected lines of `$db`, which may not exist yet. */
export const FROM_REJECTED_LINES = `FROM system.rejected_lines WHERE (database = $db OR ${IN_DATABASE})`;

interface RejectedLine {
  time: string;
  original_line: string;
  error_message: string;
}

/** A change of `version` reloads the list at once. */
export function RejectedLines({
  db,
  limit = MAX_LINES,
  version,
}: {
  db: string;
  limit?: number;
  version?: unknown;
}) {
  const sql = `SELECT time, original_line, error_message ${FROM_REJECTED_LINES}
ORDER BY time DESC, line_number LIMIT ${limit}`;
  const lines = useResource(
    (signal) => select<RejectedLine>({ db, sql, params: { db } }, signal),
    [db, sql, version],
    POLL_INTERVAL_MS,
  );
  return (
    <Card title="Recently rejected lines" detail={`the last ${limit}, from any client`}>
      <Loaded resource={lines}>
        {(rows) =>
          rows.length === 0 ? (
            <Empty title="No rejected lines" detail="Invalid lines appear here with the reason." />
          ) : (
            <Scroller label="Recently rejected lines">
              <table class="list stacked">
                <thead>
                  <tr>
                    <th class="narrow">Time ({timeZone.value})</th>
                    <th>Line and reason</th>
                  </tr>
                </thead>
                <tbody>
                  {rows.map((line) => (
                    <tr>
                      <td class="muted" title={line.time}>
                        {formatTime(line.time)}
                      </td>
                      <td class="wrap full-line">
                        <code>{line.original_line}</code>
                        <small class="reason">{line.error_message}</small>
                      </td>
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
