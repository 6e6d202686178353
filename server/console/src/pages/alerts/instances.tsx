// A table of alert instances with their labels and annotations, for current state and for history.

import type { Cell } from "../../api/csv";
import { linkTo } from "../../state/route";
import { timeZone } from "../../state/time-zone";
import { formatTime, formatValue, formatZonedTime } from "../../ui/format";
import { Badge, Scroller, type Tone } from "../../ui/layout";
import type { Instance } from "./queries";

const STATES = new Map<string, { title: string; tone: Tone }>([
  ["firing", { title: "Firing", tone: "bad" }],
  ["error", { title: "Error", tone: "bad" }],
  ["pending", { title: "Pending", tone: "warning" }],
  ["resolved", { title: "Resolved", tone: "good" }],
  ["inactive", { title: "Inactive", tone: "neutral" }],
]);

interface InstanceTableProps {
  /** Accessible name. */
  label: string;
  timeHeading: string;
  instances: Instance[];
}

export function InstanceTable({ label, timeHeading, instances }: InstanceTableProps) {
  return (
    <Scroller label={label}>
      <table class="list stacked instances">
        <thead>
          <tr>
            <th>State</th>
            <th>Alert</th>
            <th>Device</th>
            <th>Details</th>
            <th class="narrow">
              {timeHeading} ({timeZone.value})
            </th>
          </tr>
        </thead>
        <tbody>
          {instances.map((instance) => (
            <InstanceRow {...instance} />
          ))}
        </tbody>
      </table>
    </Scroller>
  );
}

function InstanceRow({ time, name, state, device, labels, annotations }: Instance) {
  const { title, tone } = STATES.get(state) ?? { title: state, tone: "neutral" };
  const details = [
    ...parsePairs(labels).filter(([, value]) => value !== device),
    ...parsePairs(annotations).map(([key, value]) => [key, formatAnnotation(value)]),
  ];
  return (
    <tr>
      <td>
        <Badge tone={tone}>{title}</Badge>
      </td>
      <td class="wrap">
        <a class="link" href={linkTo("alerts", { alert: name })}>
          {name}
        </a>
      </td>
      <td class="wrap">
        {device && (
          <a class="link" href={linkTo("devices", { device })}>
            {device}
          </a>
        )}
      </td>
      <td class="wrap full-line">
        <div class="controls">
          {details.map(([key, value]) =>
            state === "error" ? (
              <small class="reason">{value}</small>
            ) : (
              <span class="chip">
                <span class="muted">{key}</span> {value}
              </span>
            ),
          )}
        </div>
      </td>
      <td class="muted" title={time}>
        {formatTime(time)}
      </td>
    </tr>
  );
}

/** Returns the entries of a JSON object. The history is an ordinary table and may hold any text. */
function parsePairs(json: Cell): [string, string][] {
  try {
    return Object.entries(JSON.parse(json ?? "{}")).map(([key, value]) => [key, String(value)]);
  } catch {
    return [["text", json!]];
  }
}

/** Shortens timestamps and long fractions. */
function formatAnnotation(value: string): string {
  const ms = Date.parse(value.replace(/Z?$/, "Z"));
  if (/^\d{4}-\d\d-\d\dT[\d:.]+Z?$/.test(value) && !Number.isNaN(ms)) return formatZonedTime(ms);
  return /^-?\d+\.\d{7,}$/.test(value) ? formatValue(Number(value)) : value;
}
