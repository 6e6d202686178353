// The data model of a time-series chart, and its translation into uPlot's options.

import uPlot from "uplot";
import { timeZone, toWallClock, UTC } from "../state/time-zone";
import { formatCompact, formatValue } from "./format";
import { splitAtOutages } from "./outages";

/** Number of series colors in styles/tokens.css. */
export const PALETTE_SIZE = 8;

export interface Series {
  name: string;
  /** One value per time of the chart. */
  values: (number | null)[];
  /** "marks" are unconnected points. The area between the two "bound" series is shaded. */
  style?: "marks" | "dashed" | "bound";
  /** CSS variable of the color. By default it depends on the position of the series. */
  color?: string;
}

export interface ChartData {
  /** Ascending milliseconds since the Unix epoch. */
  times: number[];
  series: Series[];
}

/** Returns the name of the CSS variable with the color of a series. */
export function seriesColor(series: Series, index: number): string {
  return series.color ?? `--series-${index % PALETTE_SIZE}`;
}

/** Returns the options for axes and series, in the colors of the current theme. */
export function drawingOptions(series: Series[], startsAtZero: boolean) {
  const style = getComputedStyle(document.documentElement);
  const css = (name: string) => style.getPropertyValue(name).trim();
  const axis: uPlot.Axis = {
    stroke: css("--text-muted"),
    font: `11px ${css("--font")}`,
    grid: { stroke: css("--grid"), width: 1 },
    ticks: { show: false },
  };
  const bounds = series.flatMap(({ style }, index) => (style === "bound" ? [index + 1] : []));
  const lines = series.filter(({ style }) => !style).length;
  return {
    ms: 1,
    tzDate: (ms) => (timeZone.value === UTC ? uPlot.tzDate(new Date(ms), "Etc/UTC") : new Date(ms)),
    padding: [12, 28, 0, 0],
    legend: { show: false },
    scales: { y: startsAtZero ? { range: (_plot, _min, max) => [0, max * 1.15 || 1] } : {} },
    axes: [
      {
        ...axis,
        size: 28,
        space: 80,
        values: (_plot, ticks, _axis, _space, step) => ticks.map((ms) => timeLabel(ms, step)),
      },
      {
        ...axis,
        space: 32,
        values: (_plot, ticks) => valueLabels(ticks),
        size: (_plot, labels) => axisWidth(labels ?? []),
      },
    ],
    series: [
      {},
      ...series.map((one, index) => seriesOptions(one, css(seriesColor(one, index)), lines === 1)),
    ],
    bands:
      bounds.length === 2
        ? [{ series: [bounds[1], bounds[0]], fill: `${css("--forecast")}26` }]
        : [],
  } satisfies Partial<uPlot.Options>;
}

function seriesOptions({ style }: Series, color: string, isOnlyLine: boolean): uPlot.Series {
  const line = { stroke: color, width: 1.5, spanGaps: true };
  switch (style) {
    case "marks":
      return {
        stroke: color,
        paths: () => null,
        points: { show: true, size: 8, width: 2, fill: `${color}40` },
      };
    case "dashed":
      return { ...line, dash: [5, 4], points: { show: false } };
    case "bound":
      // A wide interval must not flatten the measured values.
      return { ...line, width: 0, auto: false, points: { show: false } };
    default:
      return {
        ...line,
        spanGaps: false,
        gaps: findGaps,
        points: {
          size: 4,
          space: 12,
          fill: color,
          filter: (plot, index, showsAll) => (showsAll ? null : findIsolatedPoints(plot, index)),
        },
        ...(isOnlyLine && { fill: `${color}14`, fillTo: (plot) => plot.scales.y.min! }),
      };
  }
}

/** Returns the outages of a series as ranges of canvas pixels. */
function findGaps(plot: uPlot, seriesIndex: number): uPlot.Series.Gaps {
  const segments = splitAtOutages(plot.data[0], plot.data[seriesIndex]);
  const toPixel = (index: number) => Math.round(plot.valToPos(plot.data[0][index], "x", true));
  return segments
    .slice(1)
    .map(({ first }, previous) => [toPixel(segments[previous].last), toPixel(first)]);
}

/** Returns the indexes of the values whose part of the line is too short to be seen. */
function findIsolatedPoints(plot: uPlot, seriesIndex: number): number[] {
  const toPixel = (index: number) => plot.valToPos(plot.data[0][index], "x");
  return splitAtOutages(plot.data[0], plot.data[seriesIndex])
    .filter(({ first, last }) => toPixel(last) - toPixel(first) < 2)
    .map(({ last }) => last);
}

/** Labels a tick of the time axis. `stepMs` is the distance between ticks. */
function timeLabel(ms: number, stepMs: number): string {
  const text = toWallClock(ms);
  if (stepMs >= 28 * 86_400e3) return text.slice(0, 7);
  if (stepMs >= 86_400e3 || text.endsWith("T00:00:00.000")) {
    const style = { month: "short", day: "numeric", timeZone: timeZone.value } as const;
    return new Date(ms).toLocaleDateString("en", style);
  }
  return text.slice(stepMs < 1e3 ? 14 : 11, stepMs < 1e3 ? 23 : stepMs < 60e3 ? 19 : 16);
}

/** Labels the ticks of the value axis, in short form if that is still exact. */
function valueLabels(ticks: number[]): string[] {
  const isRound = (tick: number) => Number(tick.toPrecision(3)) === tick;
  const isLarge = ticks.some((tick) => Math.abs(tick) >= 1e4 && Math.abs(tick) < 1e15);
  return ticks.map(isLarge && ticks.every(isRound) ? formatCompact : formatValue);
}

function axisWidth(labels: string[]): number {
  return Math.max(48, ...labels.map((label) => 20 + 7 * label.length));
}
