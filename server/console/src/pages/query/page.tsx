// The Query page: the schema and history on the left, and the editor above its result.

import { Activity, ListTree, Play, ShieldAlert, Square } from "lucide";
import { useLayoutEffect, useState } from "preact/hooks";
import type { Catalog } from "../../api/catalog";
import { ApiError } from "../../api/http";
import { ConfirmationRequest } from "../../api/sql";
import { linkTo } from "../../state/route";
import { Button, Segmented } from "../../ui/controls";
import { Empty, ErrorNotice, Loading, Scroller } from "../../ui/layout";
import { RangePicker, RefreshPicker } from "../../ui/time-controls";
import { NoData } from "../no-data";
import { Confirmation } from "./confirmation";
import { Editor } from "./editor";
import { useExecution, usesRange } from "./execution";
import { History, remember } from "./history";
import { ResultView } from "./result";
import { SchemaTree } from "./schema-tree";
import { examples } from "./starters";

const EXPLAIN_PREFIX = /^\s*explain(\s+analyze)?\s+/i;

export function QueryPage({
  catalog,
  onSchemaChange,
}: {
  catalog: Catalog;
  onSchemaChange: () => void;
}) {
  const execution = useExecution(catalog.db, onSchemaChange);
  const { sql, result, pending } = execution;
  const [draft, setDraft] = useState(sql);
  const [panel, setPanel] = useState("schema");
  useLayoutEffect(() => setDraft(sql), [sql]);

  const run = (text: string, mayWrite = true) => {
    if (!text.trim()) return;
    remember(catalog.db, text);
    execution.run(text, mayWrite);
  };
  const error = result.error instanceof ApiError && draft === sql ? result.error.body : undefined;

  return (
    <div class="query-page">
      <h1 class="visually-hidden">Query</h1>
      <aside class="card">
        <div class="card-header">
          <Segmented
            label="Panel"
            options={[
              ["schema", "Schema"],
              ["history", "History"],
            ]}
            value={panel}
            onChange={setPanel}
          />
        </div>
        <Scroller label={panel}>
          <div hidden={panel !== "schema"}>
            <SchemaTree catalog={catalog} />
          </div>
          {panel === "history" && <History onOpen={setDraft} />}
        </Scroller>
      </aside>
      <section class="card" aria-label="Editor">
        <div class="card-header">
          <Button variant="primary" icon={Play} title="Ctrl+Enter" onClick={() => run(draft)}>
            Run
          </Button>
          <Button icon={Square} disabled={!result.isLoading} onClick={result.cancel}>
            Cancel
          </Button>
          <Button
            icon={ListTree}
            title="Run with EXPLAIN ANALYZE"
            onClick={() =>
              draft.trim() && run(`EXPLAIN ANALYZE ${draft.replace(EXPLAIN_PREFIX, "")}`, false)
            }
          >
            Explain
          </Button>
          <div class="controls">
            <RangePicker />
            <RefreshPicker />
          </div>
        </div>
        <Editor catalog={catalog} text={draft} error={error} onChange={setDraft} onRun={run} />
        <p class="editor-hint muted">
          <span>
            <kbd>Ctrl</kbd> <kbd>Enter</kbd> runs
          </span>
          {usesRange(draft) ? (
            <span>
              The time range sets <code>$from</code>, <code>$to</code> and <code>$bucket</code>
            </span>
          ) : (
            <span>
              To apply the time range, add <code>WHERE time BETWEEN $from AND $to</code>
            </span>
          )}
        </p>
      </section>
      <section class="card result" aria-label="Result">
        {result.error && <Failure error={result.error} hasData={!!result.data} />}
        {result.data ? (
          <ResultView
            key={execution.resultKey}
            catalog={catalog}
            result={result.data}
            statement={execution.statement}
            onNextPage={execution.nextPage}
            onPreviousPage={execution.previousPage}
          />
        ) : !sql ? (
          <Welcome catalog={catalog} />
        ) : (
          !result.error && <Loading />
        )}
      </section>
      {pending && (
        <Confirmation
          statement={pending.statement}
          effect={pending.effect}
          onAnswer={execution.answer}
        />
      )}
    </div>
  );
}

function Failure({ error, hasData }: { error: Error; hasData: boolean }) {
  if (!hasData && error.name === "AbortError") return <Empty icon={Square} title={error.message} />;
  if (error instanceof ConfirmationRequest)
    return <Empty icon={ShieldAlert} title="The statement has not run" detail={error.message} />;
  if (error instanceof ApiError && error.status === 405) {
    return (
      <Empty
        icon={ShieldAlert}
        title="This statement changes data"
        detail="It runs only when you press Run."
      />
    );
  }
  return <ErrorNotice error={error} />;
}

function Welcome({ catalog }: { catalog: Catalog }) {
  if (catalog.tables.length === 0) return <NoData db={catalog.db} />;
  return (
    <Empty
      icon={Activity}
      title="Run a query"
      detail="Type SQL above, choose a field in the schema, or start from an example."
    >
      {examples(catalog).map(({ title, sql, view }) => (
        <a class="button" href={linkTo("query", { q: sql, view })}>
          {title}
        </a>
      ))}
    </Empty>
  );
}
