// A query result as a table, a chart or a plan, with paging and downloads.

import { ChartLine, Download } from "lucide";
import { useMemo, useState } from "preact/hooks";
import type { Catalog } from "../../api/catalog";
import { type Result, send, type Statement } from "../../api/sql";
import { route, setParams } from "../../state/route";
import { timeZone } from "../../state/time-zone";
import { Bars, findBarColumns } from "../../ui/bars";
import { Chart } from "../../ui/chart";
import { Button, Segmented } from "../../ui/controls";
import { formatCount, formatDuration, plural } from "../../ui/format";
import { Empty, ErrorNotice, Notice } from "../../ui/layout";
import { type ColumnType, inferTypes, MAX_SERIES, pivot } from "../../ui/series";
import { Grid } from "./grid";
import { isPlan, Plan } from "./plan";

interface ResultViewProps {
  catalog: Catalog;
  result: Result;
  /** Returns the statement, for running it again in another format. */
  statement: () => Statement;
  onNextPage: () => void;
  onPreviousPage: () => void;
}

export function ResultView({
  catalog,
  result,
  statement,
  onNextPage,
  onPreviousPage,
}: ResultViewProps) {
  const { columns, rows, offset, hasMore, elapsedMs, rowsScanned } = result;
  const view = route.value.params.view === "chart" ? "chart" : "table";
  const [download, setDownload] = useState<{ isRunning?: boolean; error?: Error }>({});
  const types = useMemo(() => {
    // A tag of one table may be a numeric field of another.
    const words = new Set(statement().sql.toLowerCase().split(/\W+/));
    const tags = catalog.tables
      .filter(({ name }) =>
        name
          .toLowerCase()
          .split(/\W+/)
          .every((word) => !word || words.has(word)),
      )
      .flatMap((table) => table.columns)
      .filter(({ kind }) => kind === "tag");
    return inferTypes(columns, rows, new Set(tags.map(({ name }) => name)));
  }, [result]);

  const save = (format: string) => {
    setDownload({ isRunning: true });
    saveResult(statement(), format).then(
      () => setDownload({}),
      (error) => setDownload({ error }),
    );
  };

  if (isPlan(result)) return <Plan result={result} />;
  return (
    <>
      <div class="card-header">
        <Segmented
          label="View"
          options={[
            ["table", "Table"],
            ["chart", "Chart"],
          ]}
          value={view}
          onChange={(view) => setParams({ view }, "replace")}
        />
        <span class="muted">
          {plural(rows.length, "row")} · {formatDuration(elapsedMs)}
          {Number(rowsScanned) > 0 && (
            <span class="wide-only"> · {formatCount(rowsScanned!)} scanned</span>
          )}
        </span>
        <div class="controls">
          <Button
            variant="quiet"
            icon={Download}
            disabled={download.isRunning}
            onClick={() => save("csv")}
          >
            CSV
          </Button>
          <Button
            variant="quiet"
            icon={Download}
            disabled={download.isRunning}
            onClick={() => save("parquet")}
          >
            Parquet
          </Button>
        </div>
      </div>
      {result.notice && <Notice>{result.notice}</Notice>}
      {download.error && <ErrorNotice error={download.error} />}
      {(hasMore || offset > 0) && (
        <div class="pager">
          <span>
            Showing rows {formatCount(offset + 1)} to {formatCount(offset + rows.length)} of a
            larger result. Each page runs the query again, so use ORDER BY. Downloads have all rows.
          </span>
          <Button disabled={offset === 0} onClick={onPreviousPage}>
            Previous
          </Button>
          <Button disabled={!hasMore} onClick={onNextPage}>
            Next
          </Button>
        </div>
      )}
      {rows.length === 0 ? (
        <Empty
          title="No rows"
          detail="The statement succeeded. If you expected rows, check the time range."
        />
      ) : view === "chart" ? (
        <ResultChart result={result} types={types} />
      ) : (
        <Grid result={result} types={types} />
      )}
    </>
  );
}

function ResultChart({ result, types }: { result: Result; types: ColumnType[] }) {
  const data = useMemo(() => pivot(result.columns, types, result.rows), [result, timeZone.value]);
  const bars = !types.includes("time") && findBarColumns(types);
  if (bars)
    return (
      <Bars label="Chart of the result" columns={result.columns} rows={result.rows} {...bars} />
    );

  if (data.series.length === 0) {
    return (
      <Empty
        icon={ChartLine}
        title="Nothing to chart"
        detail="A chart needs a numeric column. With a timestamp column it has lines, and otherwise bars."
      />
    );
  }
  return (
    <>
      {data.hasMoreSeries && (
        <Notice>
          Showing the first {MAX_SERIES} series. Filter or group the rows to choose others.
        </Notice>
      )}
      {data.hasDuplicates && (
        <Notice>
          Some rows of a series have the same time, and only the last is drawn. Select the tag that
          distinguishes them.
        </Notice>
      )}
      <Chart data={data} label="Chart of the result" />
    </>
  );
}

/** Runs the statement again and saves the whole result. A link could not carry the token. */
async function saveResult(statement: Statement, format: string) {
  const response = await send(statement, format);
  const link = document.createElement("a");
  link.href = URL.createObjectURL(await response.blob());
  link.download = `result.${format}`;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}
