// Turns the rows of a result into chart series: one for each numeric column and each combination
// of values in the text columns.

import type { Cell } from "../api/csv";
import { parseWallClock } from "../state/time-zone";
import type { ChartData, Series } from "./chart-options";

export const MAX_SERIES = 24;

export type ColumnType = "time" | "number" | "text";

const TIME = /^\d{4}-\d\d-\d\d(T[\d:.]+Z)?$/;
const NUMBER = /^-?(\d+(\.\d+)?(e[+-]?\d+)?|inf|NaN)$/;

/** Columns that are drawn in a special way, by name. */
const ROLES = new Map<string, Pick<Series, "style" | "color">>([
  ["anomaly", { style: "marks", color: "--anomaly" }],
  ["forecast", { style: "dashed", color: "--forecast" }],
  ["forecast_lower", { style: "bound", color: "--forecast" }],
  ["forecast_upper", { style: "bound", color: "--forecast" }],
]);

/** Infers the column types from the text of their values. `tags` are text even if they are digits. */
export function inferTypes(
  columns: string[],
  rows: Cell[][],
  tags = new Set<string>(),
): ColumnType[] {
  return columns.map((name, index) => {
    const allMatch = (pattern: RegExp) =>
      rows.every((row) => row[index] === null || pattern.test(row[index]));
    if (tags.has(name)) return "text";
    return allMatch(NUMBER) ? "number" : allMatch(TIME) ? "time" : "text";
  });
}

/** Returns the indexes of the columns that have `type`. */
export function indexesOf(types: ColumnType[], type: ColumnType): number[] {
  return types.flatMap((other, index) => (other === type ? [index] : []));
}

export interface Pivot extends ChartData {
  /** Whether there are more than {@link MAX_SERIES} series. */
  hasMoreSeries: boolean;
  /** Whether a series has several values at one time, of which only the last is drawn. */
  hasDuplicates: boolean;
}

/** Builds series over the first time column. There are none if the result has no such column. */
export function pivot(columns: string[], types: ColumnType[], rows: Cell[][]): Pivot {
  const ofType = (type: ColumnType) => indexesOf(types, type);
  const [[timeColumn], valueColumns, labelColumns] = [
    ofType("time"),
    ofType("number"),
    ofType("text"),
  ];
  const timedRows = rows.filter((row) => row[timeColumn]);
  const rowTimes = timedRows.map((row) => parseTime(row[timeColumn]!));
  const times = [...new Set(rowTimes)].sort((a, b) => a - b);
  const positions = new Map(times.map((time, position) => [time, position]));

  const series = new Map<string, Series>();
  let [hasMoreSeries, hasDuplicates] = [false, false];
  timedRows.forEach((row, rowIndex) => {
    const label = labelColumns.map((column) => row[column] ?? "NULL").join(" · ");
    const position = positions.get(rowTimes[rowIndex])!;
    for (const column of valueColumns) {
      const value = Number(row[column] ?? NaN);
      if (!Number.isFinite(value)) continue;
      const name = !label
        ? columns[column]
        : valueColumns.length > 1
          ? `${label} · ${columns[column]}`
          : label;
      if (!series.has(name) && series.size < MAX_SERIES) {
        series.set(name, { name, values: times.map(() => null), ...ROLES.get(columns[column]) });
      }
      const values = series.get(name)?.values;
      hasMoreSeries ||= !values;
      hasDuplicates ||= values?.[position] != null;
      if (values) values[position] = value;
    }
  });
  const all = [...series.values()];
  // Sorted labels keep their colors when the order of the rows changes.
  if (labelColumns.length > 0) all.sort((a, b) => a.name.localeCompare(b.name));
  return { times, series: all, hasMoreSeries, hasDuplicates };
}

/** Builds series from rows that have a `time` column, perhaps a `series` label, and otherwise only numbers. */
export function pivotRecords(records: Record<string, Cell>[]): Pivot {
  const columns = [...new Set(records.flatMap(Object.keys))];
  const types = columns.map((name) =>
    name === "time" ? "time" : name === "series" ? "text" : "number",
  );
  return pivot(
    columns,
    types,
    records.map((record) => columns.map((name) => record[name] ?? null)),
  );
}

/** Returns milliseconds since the Unix epoch, with microseconds as the fraction. */
function parseTime(text: string): number {
  // A date has no zone, and must stay the same day.
  if (!text.includes("T")) return parseWallClock(`${text}T00:00:00`);

  const microseconds = text.length > 24 ? Number(text.slice(23, 26)) : 0;
  return Date.parse(text) + microseconds / 1e3;
}
