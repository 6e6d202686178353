// A bar chart of categories. It is a table, so that long names and exact values stay readable.

import type { Cell } from "../api/csv";
import { PALETTE_SIZE } from "./chart-options";
import { formatCount, formatValue } from "./format";
import { Notice, Scroller } from "./layout";
import { type ColumnType, indexesOf, MAX_SERIES } from "./series";

const MAX_BARS = 100;

/** The indexes of the columns that name a category, and of those that are drawn. */
export interface BarColumns {
  names: number[];
  values: number[];
}

/** Returns the columns of a bar chart. Without text, the first of several numbers is the category. */
export function findBarColumns(types: ColumnType[]): BarColumns | undefined {
  const names = indexesOf(types, "text");
  const values = indexesOf(types, "number");
  if (names.length === 0 && values.length > 1) names.push(values.shift()!);
  return values.length > 0 ? { names, values } : undefined;
}

interface BarsProps extends BarColumns {
  /** Accessible name. */
  label: string;
  columns: string[];
  rows: Cell[][];
}

/** Draws the rows in their order. Each numeric column has its own scale, which includes zero. */
export function Bars({ label, columns, rows, names, values }: BarsProps) {
  const shown = rows.slice(0, MAX_BARS);
  const scales = values.slice(0, MAX_SERIES).map((column) => {
    const numbers = shown.map((row) => Number(row[column])).filter(Number.isFinite);
    return { column, min: Math.min(0, ...numbers), max: Math.max(0, ...numbers) };
  });
  const nameOf = (row: Cell[]) => names.map((column) => row[column] ?? "NULL").join(" · ");

  return (
    <>
      {rows.length > MAX_BARS && (
        <Notice>
          Showing the first {MAX_BARS} of {formatCount(rows.length)} rows. Use ORDER BY to choose
          others.
        </Notice>
      )}
      {values.length > MAX_SERIES && (
        <Notice>Showing the first {MAX_SERIES} numeric columns.</Notice>
      )}
      <Scroller label={label}>
        <table class="bars">
          <thead>
            <tr>
              {names.length > 0 && <th>{nameOf(columns)}</th>}
              {scales.map(({ column }) => (
                <th colSpan={2}>{columns[column]}</th>
              ))}
            </tr>
          </thead>
          <tbody>
            {shown.map((row) => (
              <tr>
                {names.length > 0 && (
                  <th scope="row" title={nameOf(row)}>
                    {nameOf(row)}
                  </th>
                )}
                {scales.map(({ column, min, max }, index) => (
                  <Bar cell={row[column]} min={min} max={max} index={index} />
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </Scroller>
    </>
  );
}

function Bar({ cell, min, max, index }: { cell: Cell; min: number; max: number; index: number }) {
  const value = Number(cell ?? NaN);
  const percent = (length: number) => `${(100 * length) / (max - min || 1)}%`;
  const style = {
    marginLeft: percent(Math.min(value, 0) - min),
    width: percent(Math.abs(value)),
    background: `var(--series-${index % PALETTE_SIZE})`,
  };
  return (
    <>
      <td class="bar-value">{Number.isFinite(value) ? formatValue(value) : (cell ?? "NULL")}</td>
      <td>{Number.isFinite(value) && <div class="bar" style={style} />}</td>
    </>
  );
}
