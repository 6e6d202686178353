// The zone in which times are shown: that of the browser, until the user chooses UTC.

import { computed, signal } from "@preact/signals";

const ZONE_KEY = "alluvium.zone";

export const UTC = "UTC";
/** A name such as "Europe/Vienna". */
export const BROWSER_ZONE = new Intl.DateTimeFormat().resolvedOptions().timeZone ?? UTC;

const chosen = signal(localStorage.getItem(ZONE_KEY));

/** {@link BROWSER_ZONE} or {@link UTC}. */
export const timeZone = computed(() => (chosen.value === UTC ? UTC : BROWSER_ZONE));

export function setTimeZone(zone: string) {
  chosen.value = zone;
  localStorage.setItem(ZONE_KEY, zone);
}

/** Returns the minutes by which the zone is ahead of UTC at `ms` since the Unix epoch. */
export function offsetMinutes(ms: number): number {
  return timeZone.value === UTC ? 0 : -Math.round(new Date(ms).getTimezoneOffset());
}

/** Returns the zone's date and time at `ms`, as in "2026-01-01T12:00:00.000". */
export function toWallClock(ms: number): string {
  return new Date(ms + offsetMinutes(ms) * 60e3).toISOString().slice(0, -1);
}

/** Returns the milliseconds at which the zone has a date and time, or NaN if `text` is invalid. */
export function parseWallClock(text: string): number {
  return Date.parse(timeZone.value === UTC ? `${text}Z` : text);
}
