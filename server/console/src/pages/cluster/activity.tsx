// Charts of the cluster's recent writes, from `system.ingest_history`.

import { Clock } from "lucide";
import { useMemo } from "preact/hooks";
import type { Cell } from "../../api/csv";
import { route, setParams } from "../../state/route";
import { Chart } from "../../ui/chart";
import { Select } from "../../ui/controls";
import { plural } from "../../ui/format";
import { Card, Empty, Loaded, OpenAsSql } from "../../ui/layout";
import { pivotRecords } from "../../ui/series";
import { useSystemRows } from "./topology";

export const INGEST_RATE = { lines: "sum(lines_per_second)" };

/** The charts, each with the names and SQL expressions of its series. */
const CHARTS: { title: string; unit: string; series: Record<string, string> }[] = [
  { title: "Ingest rate", unit: "per second", series: INGEST_RATE },
  {
    title: "Write latency",
    unit: "ms, slowest node",
    series: { p50: "max(write_p50_ms)", p99: "max(write_p99_ms)" },
  },
  {
    title: "Rejections",
    unit: "per second",
    series: {
      "invalid lines": "sum(rejected_lines_per_second)",
      "overloaded requests": "sum(overloaded_requests_per_second)",
    },
  },
];

/** The periods that the charts can show, in minutes. Nodes keep the longest one. */
const PERIODS = ["1", "5", "15"];

/** Returns a query for `series` over the last `minutes`. */
export function historySql(series: Record<string, string>, minutes: string): string {
  const columns = Object.entries(series).map(([name, value]) => `round(${value}, 2) AS "${name}"`);
  // Some nodes may not have taken the newest sample yet.
  return `SELECT time, ${columns.join(", ")}
FROM system.ingest_history
WHERE time BETWEEN now() - INTERVAL '${minutes} minutes' AND now() - INTERVAL '1 second'
GROUP BY time ORDER BY time`;
}

export function WriteActivity({ db }: { db: string }) {
  const minutes = PERIODS.find((period) => period === route.value.params.minutes) ?? "5";
  const allSeries = Object.assign({}, ...CHARTS.map(({ series }) => series));
  const history = useSystemRows<Record<string, Cell>>(db, historySql(allSeries, minutes), 4_000);
  return (
    <>
      <div class="section-header">
        <h2>Writes</h2>
        <Select
          icon={Clock}
          label="Period"
          options={PERIODS.map((period) => [period, `Last ${plural(period, "minute")}`])}
          value={minutes}
          onChange={(minutes) => setParams({ minutes }, "replace")}
        />
      </div>
      <div class="chart-grid">
        {CHARTS.map(({ title, unit, series }) => (
          <Card
            key={title}
            title={title}
            detail={unit}
            actions={<OpenAsSql sql={historySql(series, minutes)} />}
          >
            <Loaded resource={history}>
              {(rows) => <ActivityChart title={title} rows={rows} names={Object.keys(series)} />}
            </Loaded>
          </Card>
        ))}
      </div>
    </>
  );
}

export function ActivityChart({
  title,
  rows,
  names,
}: {
  title: string;
  rows: Record<string, Cell>[];
  names: string[];
}) {
  const data = useMemo(() => {
    const { times, series } = pivotRecords(rows);
    return { times, series: series.filter(({ name }) => names.includes(name)) };
  }, [rows]);
  if (rows.length < 2)
    return (
      <Empty
        title="No samples yet"
        detail="Nodes take one every two seconds. A token for one database sees none."
      />
    );
  if (data.series.length === 0) return <Empty title="No recent writes" />;
  return <Chart data={data} label={title} group="cluster" startsAtZero />;
}
