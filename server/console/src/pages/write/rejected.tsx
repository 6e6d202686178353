// The lines of any client that the cluster has recently rejected, with their reasons.

import { IN_DATABASE } from "../../api/catalog";
import { select } from "../../api/sql";
import { useResource } from "../../state/resource";
import { formatTime } from "../../ui/format";
import { Card, Empty, Loaded, Scroller } from "../../ui/layout";

const MAX_LINES = 100;
const POLL_INTERVAL_MS = 5_000;
const REJECTED_SQL = `SELECT time, original_line, error_message FROM system.rejected_lines
WHERE database = $db OR ${IN_DATABASE} ORDER BY time DESC, line_number LIMIT ${MAX_LINES}`;

interface RejectedLine {
  time: string;
  original_line: string;
  error_message: string;
}

/** A change of `version` reloads the list at once. */
export function RejectedLines({ db, version }: { db: string; version: unknown }) {
  const lines = useResource(
    (signal) => select<RejectedLine>({ db, sql: REJECTED_SQL, params: { db } }, signal),
    [db, version],
    POLL_INTERVAL_MS,
  );
  return (
    <Card title="Recently rejected lines" detail={`the last ${MAX_LINES}, from any client`}>
      <Loaded resource={lines}>
        {(rows) =>
          rows.length === 0 ? (
            <Empty title="No rejected lines" detail="Invalid lines appear here with the reason." />
          ) : (
            <Scroller label="Recently rejected lines">
              <table class="list">
                <thead>
                  <tr>
                    <th class="narrow">Time (UTC)</th>
                    <th>Line and reason</th>
                  </tr>
                </thead>
                <tbody>
                  {rows.map((line) => (
                    <tr>
                      <td class="muted" title={line.time}>
                        {formatTime(line.time)}
                      </td>
                      <td class="wrap">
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
