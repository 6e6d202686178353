// Formatting of numbers, sizes, durations and times for people. Times are in the selected zone.

import { offsetMinutes, toWallClock } from "../state/time-zone";

const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const precise = new Intl.NumberFormat("en", { maximumSignificantDigits: 6 });

/** Formats an integer exactly, with thousands separators. */
export function formatCount(count: string | number): string {
  return BigInt(count).toLocaleString("en");
}

/** Formats a count with its noun: "1 row", "1,200 rows". */
export function plural(count: string | number, noun: string): string {
  return `${formatCount(count)} ${noun}${Number(count) === 1 ? "" : "s"}`;
}

/** Formats a number with three digits: "1.23M". */
export function formatCompact(value: number): string {
  return compact.format(value);
}

/** Formats a measurement. Exponents show that a very large value is rounded. */
export function formatValue(value: number): string {
  const size = Math.abs(value);
  if (size >= 1e15 || (size > 0 && size < 1e-5)) return value.toExponential(3);
  return size >= 1e5 ? formatCount(Math.round(value)) : precise.format(value);
}

export function formatBytes(bytes: number): string {
  const units = ["B", "kB", "MB", "GB", "TB", "PB"];
  const power = Math.min(Math.floor(Math.log10(Math.max(bytes, 1)) / 3), units.length - 1);
  return `${Number((bytes / 1000 ** power).toPrecision(3))} ${units[power]}`;
}

/** Formats a duration in its largest sensible unit: "420 ms", "12 s", "3 h". */
export function formatDuration(ms: number): string {
  if (ms < 1e3) return `${Number(ms.toPrecision(ms < 10 ? 2 : 3))} ms`;
  if (ms < 10e3) return `${Number((ms / 1e3).toFixed(1))} s`;
  if (ms < 90e3) return `${Math.round(ms / 1e3)} s`;
  if (ms < 90 * 60e3) return `${Math.round(ms / 60e3)} min`;
  if (ms < 47 * 3_600e3) return `${Math.round(ms / 3_600e3)} h`;
  return `${formatCount(Math.round(ms / 86_400e3))} days`;
}

/** Formats an age in seconds. A device whose clock is slightly ahead has a negative age. */
export function formatAge(seconds: number): string {
  if (seconds < -60) return `in ${formatDuration(-seconds * 1e3)}`;
  return seconds < 2 ? "just now" : `${formatDuration(seconds * 1e3)} ago`;
}

/** Formats RFC 3339 text or milliseconds since the Unix epoch as "2026-01-01 12:00:00". */
export function formatTime(time: string | number): string {
  return toWallClock(new Date(time).getTime()).slice(0, 19).replace("T", " ");
}

/** Like {@link formatTime}, for a place that does not name the zone: "2026-01-01 12:00:00 UTC+1". */
export function formatZonedTime(time: string | number): string {
  const offset = formatOffset(new Date(time).getTime());
  return `${formatTime(time)} UTC${offset.replace(/^Z$|:00$/, "").replace(/^(.)0/, "$1")}`;
}

/** Converts a timestamp of the server to RFC 3339 in the zone. It keeps every digit. */
export function formatExactTime(text: string): string {
  const [, seconds, fraction] = text.match(/^(.{10}T.{8})(\.\d+|)Z$/) ?? [];
  const ms = Date.parse(`${seconds}Z`);
  return Number.isNaN(ms) ? text : toWallClock(ms).slice(0, 19) + fraction + formatOffset(ms);
}

/** Formats the zone's offset at `ms` as "Z" or "+01:00". */
function formatOffset(ms: number): string {
  const minutes = offsetMinutes(ms);
  if (minutes === 0) return "Z";
  return (minutes < 0 ? "-" : "+") + new Date(Math.abs(minutes) * 60e3).toISOString().slice(11, 16);
}
