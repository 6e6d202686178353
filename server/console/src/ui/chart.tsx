// A time-series chart on uPlot, with a legend that shows the values under the pointer and with
// drag to zoom. uPlot draws a few points per pixel, so the number of points hardly matters.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { theme } from "../state/theme";
import { type ChartData, drawingOptions, type Series, seriesColor } from "./chart-options";
import { Button } from "./controls";
import { formatTime, formatValue } from "./format";

type Bounds = { from: number; to: number };

interface ChartProps {
  data: ChartData;
  /** Accessible name. */
  label: string;
  /** Extent of the time axis. By default it is that of the data. */
  bounds?: Bounds;
  startsAtZero?: boolean;
  /** Charts with the same group share their cursor. */
  group?: string;
  /** Receives a dragged range. Without it, the chart zooms in on the data that it has. */
  onZoom?: (bounds: Bounds) => void;
}

export function Chart({ data, label, bounds, startsAtZero = false, group, onZoom }: ChartProps) {
  const container = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const [cursor, setCursor] = useState<number | null>(null);
  const [zoom, setZoom] = useState<Bounds | null>(null);
  const [hidden, setHidden] = useState<string[]>([]);
  const shape = JSON.stringify([theme.value, data.series.map(({ name }) => name)]);

  useLayoutEffect(() => {
    const element = container.current!;
    const size = () => ({ width: element.clientWidth, height: element.clientHeight });
    const zoomToSelection = (plot: uPlot) => {
      const { left, width } = plot.select;
      const [from, to] = [left, left + width].map((x) => plot.posToVal(x, "x"));
      plot.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
      if (to - from >= 1) (onZoom ?? setZoom)({ from, to });
    };
    const options: uPlot.Options = {
      ...size(),
      ...drawingOptions(data.series, startsAtZero),
      cursor: {
        y: false,
        drag: { setScale: false, dist: 5 },
        bind: { dblclick: () => () => (setZoom(null), null) },
        sync: group
          ? {
              key: group,
              filters: { pub: (type) => type === "mousemove" || type === "mouseleave" },
            }
          : undefined,
      },
      hooks: {
        setCursor: [(plot) => setCursor(plot.cursor.idx ?? null)],
        setSelect: [zoomToSelection],
      },
    };
    const created = (plot.current = new uPlot(options, aligned(data), element));
    const observer = new ResizeObserver(() => created.setSize(size()));
    observer.observe(element);
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [shape]);

  const extent = zoom ?? bounds;
  useEffect(() => {
    const current = plot.current!;
    current.batch(() => {
      data.series.forEach(({ name }, index) =>
        current.setSeries(index + 1, { show: !hidden.includes(name) }),
      );
      current.setData(aligned(data));
      if (extent) current.setScale("x", { min: extent.from, max: extent.to });
    });
  }, [shape, data, hidden, extent?.from, extent?.to]);

  const toggle = (name: string) =>
    setHidden(hidden.includes(name) ? hidden.filter((other) => other !== name) : [...hidden, name]);
  const time = cursor === null ? undefined : data.times[cursor];
  return (
    <div class="chart">
      <div class="chart-plot" ref={container} role="img" aria-label={label} />
      {time !== undefined && <span class="chart-time">{formatTime(time)} UTC</span>}
      {zoom && (
        <span class="chart-reset">
          <Button onClick={() => setZoom(null)}>Reset zoom</Button>
        </span>
      )}
      <div class="legend">
        {data.series.map(
          (series, index) =>
            series.style !== "bound" && (
              <button
                key={series.name}
                type="button"
                aria-pressed={!hidden.includes(series.name)}
                onClick={() => toggle(series.name)}
              >
                <span
                  class={`swatch ${series.style ?? ""}`}
                  style={{ color: `var(${seriesColor(series, index)})` }}
                />
                <span class="legend-name">{series.name}</span>
                {series.style !== "marks" && <b>{legendValue(series, cursor)}</b>}
              </button>
            ),
        )}
      </div>
    </div>
  );
}

function aligned({ times, series }: ChartData): uPlot.AlignedData {
  return [times, ...series.map(({ values }) => values)];
}

/** Returns the value at the cursor. A line has its last value before the cursor, or overall. */
function legendValue({ values, style }: Series, cursor: number | null): string {
  let index = cursor ?? (style ? -1 : values.length - 1);
  while (!style && index > 0 && values[index] == null) index--;
  const value = values[index];
  return value == null ? "" : formatValue(value);
}
