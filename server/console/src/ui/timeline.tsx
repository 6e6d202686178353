// A state timeline: for each series, a band that shows which value it had at each time.

import { PALETTE_SIZE } from "./chart-options";
import { formatDuration, formatTime, formatZonedTime } from "./format";

const MAX_LEGEND_ENTRIES = 12;
/** Percentage of the axis below which a period has no room for its value. */
const MIN_LABELED_WIDTH = 3;

/** Milliseconds since the Unix epoch. */
export interface Bounds {
  from: number;
  to: number;
}

/** A time during which a value stayed the same. */
export interface Period extends Bounds {
  state: string;
}

export interface Band {
  name: string;
  /** In ascending order, without gaps. */
  periods: Period[];
  /** The time of the last row with a value. The band is hatched after it. */
  lastReport: number;
}

export function Timeline({
  label,
  bands,
  bounds,
}: {
  label: string;
  bands: Band[];
  bounds: Bounds;
}) {
  const states = [
    ...new Set(bands.flatMap(({ periods }) => periods.map(({ state }) => state))),
  ].sort();
  const colorOf = (state: string) => `var(--series-${colorIndex(state, states)})`;
  const toPercent = (ms: number) =>
    Math.min(Math.max((100 * (ms - bounds.from)) / (bounds.to - bounds.from), 0), 100);
  const widthOf = ({ from, to }: Bounds) => toPercent(to) - toPercent(from);
  const place = (part: Bounds) => ({
    // A change at the very end must stay visible.
    left: `min(${toPercent(part.from)}%, 100% - 3px)`,
    width: `${widthOf(part)}%`,
  });

  return (
    <div class="timeline" role="group" aria-label={label}>
      {bands.map(({ name, periods, lastReport }) => (
        <div key={name}>
          {name && <small class="muted">{name}</small>}
          <div class="band">
            {periods.map((period) => (
              <span
                class="period"
                style={{ ...place(period), "--state": colorOf(period.state) }}
                title={describe(period)}
              >
                {widthOf(period) >= MIN_LABELED_WIDTH && <span>{period.state}</span>}
              </span>
            ))}
            <span class="unreported" style={place({ from: lastReport, to: periods.at(-1)!.to })} />
          </div>
        </div>
      ))}
      <Axis {...bounds} />
      <ul class="states">
        {states.slice(0, MAX_LEGEND_ENTRIES).map((state) => (
          <li key={state}>
            <span class="swatch" style={{ color: colorOf(state) }} />
            <span class="legend-name">{state}</span>
          </li>
        ))}
        {states.length > MAX_LEGEND_ENTRIES && (
          <li class="muted">and {states.length - MAX_LEGEND_ENTRIES} more</li>
        )}
      </ul>
    </div>
  );
}

function Axis({ from, to }: Bounds) {
  const end = to - from < 600e3 ? 19 : 16;
  return (
    <div class="timeline-axis muted">
      {[0, 0.25, 0.5, 0.75, 1].map((share, index) => (
        <span class={index % 2 ? "wide-only" : undefined}>
          {formatTime(from + share * (to - from)).slice(to - from < 180 * 86_400e3 ? 5 : 0, end)}
        </span>
      ))}
    </div>
  );
}

/** Returns the position of a state in the palette. Booleans have the same colors in every range. */
function colorIndex(state: string, states: string[]): number {
  const isBoolean = states.every((other) => other === "true" || other === "false");
  if (isBoolean) return state === "true" ? 0 : PALETTE_SIZE - 1;
  return states.indexOf(state) % PALETTE_SIZE;
}

function describe({ state, from, to }: Period): string {
  return `${state}\n${formatDuration(to - from)} from ${formatZonedTime(from)}`;
}
