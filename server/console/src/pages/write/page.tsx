// The Write page: paste line protocol, preview JSON, copy a client snippet, and see rejected lines.

import { Clock, Send } from "lucide";
import { useState } from "preact/hooks";
import { type Catalog, deviceTagOf, telemetryTables } from "../../api/catalog";
import { linkTo } from "../../state/route";
import { Button, Select } from "../../ui/controls";
import { formatCount, plural } from "../../ui/format";
import { Badge, Card, ErrorNotice, PageHeader, Scroller } from "../../ui/layout";
import { MessagePreview } from "./preview";
import { RejectedLines } from "./rejected";
import { EXAMPLE_TABLE, exampleSeries, Snippets } from "./snippets";
import { submitLines, type WriteOutcome } from "./submit";

const PRECISIONS: [string, string][] = [
  ["auto", "Detect unit"],
  ["ns", "Nanoseconds"],
  ["us", "Microseconds"],
  ["ms", "Milliseconds"],
  ["s", "Seconds"],
];

/** Returns lines for three points of one device, an hour apart, that end now. */
function exampleLines(deviceTag: string): string {
  const now = Math.floor(Date.now() / 1e3);
  return [21.5, 21.9, 22.4]
    .map(
      (celsius, index) =>
        `${exampleSeries(deviceTag)} celsius=${celsius} ${now - 3_600 * (2 - index)}`,
    )
    .join("\n");
}

export function WritePage({
  db,
  catalog,
  onWrite,
}: {
  db: string;
  catalog?: Catalog;
  onWrite: () => void;
}) {
  const [text, setText] = useState("");
  const [precision, setPrecision] = useState("auto");
  const [state, setState] = useState<{
    isWriting?: boolean;
    outcome?: WriteOutcome;
    error?: Error;
  }>({});
  const deviceTag = deviceTagOf(catalog, EXAMPLE_TABLE);
  const isEmpty = catalog && telemetryTables(catalog).length === 0;
  const canWrite = text.trim() !== "" && !state.isWriting;

  const write = async () => {
    if (!canWrite) return;
    setState({ isWriting: true });
    try {
      setState({ outcome: await submitLines(db, precision, text) });
      onWrite();
    } catch (error) {
      setState({ error: error as Error });
    }
  };

  return (
    <div class="page">
      <PageHeader
        title={isEmpty ? "Write your first points" : "Write"}
        detail={
          <>
            {isEmpty && `The database “${db}” has no points. `}Tables and columns are created on
            first write. For a simulated fleet, run <code>alluvium demo</code>.
          </>
        }
      />
      <div class="columns">
        <Card
          title="Line protocol"
          detail="one point per line"
          actions={
            <Button variant="quiet" onClick={() => setText(exampleLines(deviceTag))}>
              Insert example
            </Button>
          }
        >
          <textarea
            class="lines"
            aria-label="Lines"
            placeholder={`table,${deviceTag}=name field=1.5 [timestamp]`}
            spellcheck={false}
            wrap="off"
            value={text}
            onInput={(event) => setText(event.currentTarget.value)}
            onKeyDown={(event) =>
              event.key === "Enter" && (event.ctrlKey || event.metaKey) && write()
            }
          />
          {state.error && <ErrorNotice error={state.error} />}
          <div class="card-footer">
            <Button
              variant="primary"
              icon={Send}
              title="Ctrl+Enter"
              disabled={!canWrite}
              onClick={write}
            >
              Write to {db}
            </Button>
            <Select
              icon={Clock}
              label="Timestamp unit"
              options={PRECISIONS}
              value={precision}
              onChange={setPrecision}
            />
          </div>
        </Card>
        {state.outcome && (
          <div class="outcome">
            <Outcome outcome={state.outcome} />
          </div>
        )}
        <Snippets db={db} catalog={catalog} />
      </div>
      <MessagePreview db={db} catalog={catalog} />
      <RejectedLines db={db} version={state.outcome?.rejected} />
    </div>
  );
}

function Outcome({ outcome: { stored, rejected, lines } }: { outcome: WriteOutcome }) {
  const limit =
    lines.length < stored + rejected ? ` · showing the first ${formatCount(lines.length)}` : "";
  return (
    <Card
      title="Result"
      detail={
        <span role="status">
          {plural(stored, "line")} stored, {formatCount(rejected)} rejected{limit}
        </span>
      }
      actions={
        stored > 0 && (
          <a class="button" href={linkTo("devices")}>
            View devices
          </a>
        )
      }
    >
      <Scroller label="Result of each line">
        <table class="list">
          <thead>
            <tr>
              <th class="number narrow">Line</th>
              <th class="narrow">Outcome</th>
              <th>Text</th>
            </tr>
          </thead>
          <tbody>
            {lines.map(({ number, text, error }) => (
              <tr>
                <td class="number muted">{number}</td>
                <td>
                  {error ? <Badge tone="bad">Rejected</Badge> : <Badge tone="good">Stored</Badge>}
                </td>
                <td class="wrap">
                  <code>{text}</code>
                  {error && <small class="reason">{error}</small>}
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      </Scroller>
    </Card>
  );
}
