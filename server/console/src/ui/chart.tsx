// A time-series chart on uPlot, with a legend that shows the values under the pointer and with
// drag to zoom. uPlot draws a few points per pixel, so the number of points hardly matters.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { theme } from "../state/theme";
import { timeZone } from "../state/time-zone";
import { type ChartData, drawingOptions, type Series, seriesColor } from "./chart-options";
import { Button } from "./controls";
import { formatTime, formatValue, formatZonedTime } from "./format";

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
  const shape = JSON.stringify([theme.value, timeZone.value, data.series.map(({ name }) => name)]);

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
      {time !== undefined && <span class="chart-time">{formatZonedTime(time)}</span>}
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
                <span class="legend-name">{series.name}</span>{" "}
                {series.style !== "marks" && (
                  <LegendValue series={series} times={data.times} cursor={cursor} />
                )}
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

interface LegendValueProps {
  series: Series;
  times: number[];
  cursor: number | null;
}

/** The value at the cursor, with its time. A line has its last value before the cursor, or overall. */
function LegendValue({ series: { values, style }, times, cursor }: LegendValueProps) {
  let index = cursor ?? (style ? -1 : values.length - 1);
  while (!style && index > 0 && values[index] == null) index--;
  const value = values[index];
  if (value == null) return <span class="legend-value" />;

  // The date is left out if it is that of the cursor, which the chart shows.
  const cursorDate = formatTime(times[cursor ?? index] ?? 0).slice(0, 11);
  const time = formatTime(times[index]).replace(cursorDate, "");
  return (
    <span class="legend-value">
      <span class="muted">{cursor === null ? "last point" : `at ${time}`}:</span>{" "}
      <b>{formatValue(value)}</b>
    </span>
  );
}
