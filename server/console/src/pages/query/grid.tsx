// The table view of a result. Only the rows in view are in the document.

import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import type { Result } from "../../api/sql";
import { timeZone, UTC } from "../../state/time-zone";
import { formatExactTime } from "../../ui/format";
import type { ColumnType } from "../../ui/series";

/** Height of a row in pixels, as in styles/query.css. */
const ROW_HEIGHT = 28;
/** Rows that are rendered above and below the view. */
const OVERSCAN = 10;
/** Limits on the width of a column, in characters. A tooltip shows longer values. */
const MIN_WIDTH = 4;
const MAX_WIDTH = 80;
/** Characters that an offset such as "+01:00" has more than "Z". */
const OFFSET_WIDTH = 5;

export function Grid({ result, types }: { result: Result; types: ColumnType[] }) {
  const { columns, rows, offset } = result;
  const viewport = useRef<HTMLDivElement>(null);
  const [view, setView] = useState({ top: 0, height: 0 });
  const measure = () =>
    setView({ top: viewport.current!.scrollTop, height: viewport.current!.clientHeight });
  useLayoutEffect(() => {
    const observer = new ResizeObserver(measure);
    observer.observe(viewport.current!);
    return () => observer.disconnect();
  }, []);

  const extraWidth = (index: number) =>
    types[index] === "time" && timeZone.value !== UTC ? OFFSET_WIDTH : 0;
  const widths = useMemo(
    () =>
      columns.map((name, index) =>
        rows.reduce(
          (width, row) => Math.max(width, (row[index]?.length ?? 0) + extraWidth(index)),
          Math.max(name.length, MIN_WIDTH),
        ),
      ),
    [result, timeZone.value],
  );
  const width = (characters: number) => ({
    width: `calc(${Math.min(characters, MAX_WIDTH)}ch + 26px)`,
  });
  const first = Math.max(0, Math.floor(view.top / ROW_HEIGHT) - OVERSCAN);
  const visible = rows.slice(first, first + Math.ceil(view.height / ROW_HEIGHT) + 2 * OVERSCAN);
  const spacer = (count: number) => (
    <tr aria-hidden="true" style={{ height: `${count * ROW_HEIGHT}px` }} />
  );

  return (
    <div
      class="grid"
      ref={viewport}
      onScroll={measure}
      role="region"
      aria-label="Rows"
      tabIndex={0}
    >
      <table aria-rowcount={rows.length + 1}>
        <thead>
          <tr>
            <th class="number" style={width(String(offset + rows.length).length)}>
              #
            </th>
            {columns.map((name, index) => (
              <th class={types[index]} style={width(widths[index])}>
                {name}
              </th>
            ))}
            <td />
          </tr>
        </thead>
        <tbody>
          {spacer(first)}
          {visible.map((row, position) => (
            <tr key={first + position} aria-rowindex={first + position + 2}>
              <td class="number muted">{offset + first + position + 1}</td>
              {row.map((cell, index) => (
                <td
                  class={`${types[index]} ${cell === null ? "muted" : ""}`}
                  title={cell && cell.length > MAX_WIDTH ? cell : undefined}
                >
                  {cell === null ? (
                    <i>NULL</i>
                  ) : types[index] === "time" ? (
                    formatExactTime(cell)
                  ) : (
                    cell
                  )}
                </td>
              ))}
              <td />
            </tr>
          ))}
          {spacer(Math.max(0, rows.length - first - visible.length))}
        </tbody>
      </table>
    </div>
  );
}
