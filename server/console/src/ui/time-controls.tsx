// The pickers of the time range and of auto-refresh, whose state is in the URL, and of the zone.

import { Clock, Globe, RefreshCw } from "lucide";
import { useRef } from "preact/hooks";
import { route, setParams } from "../state/route";
import {
  RANGES,
  REFRESH_INTERVALS,
  rangeParams,
  refreshIntervalMs,
  selectedRange,
  setRange,
} from "../state/time-range";
import {
  BROWSER_ZONE,
  parseWallClock,
  setTimeZone,
  timeZone,
  toWallClock,
  UTC,
} from "../state/time-zone";
import { Button, Select } from "./controls";
import { formatTime } from "./format";

export function RangePicker() {
  const dialog = useRef<HTMLDialogElement>(null);
  const from = useRef<HTMLInputElement>(null);
  const to = useRef<HTMLInputElement>(null);
  const range = selectedRange();
  const options = Object.entries(RANGES);
  if (typeof range !== "string") {
    const short = (ms: number) => formatTime(ms).slice(5, 16);
    options.push(["absolute", `${short(range.from)} to ${short(range.to)}`]);
  }
  options.push(["custom", "Custom range…"]);

  const choose = (value: string) => {
    if (Object.hasOwn(RANGES, value)) return setRange(value);
    const bounds = rangeParams(range);
    from.current!.value = toWallClock(Date.parse(bounds.from)).slice(0, 19);
    to.current!.value = toWallClock(Date.parse(bounds.to)).slice(0, 19);
    dialog.current!.showModal();
  };
  const apply = (event: Event) => {
    event.preventDefault();
    const bounds = {
      from: parseWallClock(from.current!.value),
      to: parseWallClock(to.current!.value),
    };
    to.current!.setCustomValidity(
      bounds.from < bounds.to ? "" : "The end must be after the start.",
    );
    if (!to.current!.reportValidity()) return;
    setRange(bounds);
    dialog.current!.close();
  };

  return (
    <>
      <Select
        icon={Clock}
        label="Time range"
        options={options}
        value={typeof range === "string" ? range : "absolute"}
        onChange={choose}
      />
      <dialog ref={dialog} aria-label="Custom range">
        <form class="form" noValidate onSubmit={apply}>
          <h2>Custom range</h2>
          <label>
            From ({timeZone.value})
            <input ref={from} type="datetime-local" step={1} />
          </label>
          <label>
            To ({timeZone.value})
            <input ref={to} type="datetime-local" step={1} />
          </label>
          <div class="controls">
            <Button variant="primary" type="submit">
              Apply
            </Button>
            <Button onClick={() => dialog.current!.close()}>Close</Button>
          </div>
        </form>
      </dialog>
    </>
  );
}

export function RefreshPicker() {
  const intervals = REFRESH_INTERVALS.map((value): [string, string] => [value, `Every ${value}`]);
  return (
    <Select
      icon={RefreshCw}
      label="Auto-refresh"
      options={[["", "Manual"], ...intervals]}
      value={refreshIntervalMs() ? route.value.params.refresh! : ""}
      onChange={(refresh) => setParams({ refresh }, "replace")}
    />
  );
}

export function ZonePicker() {
  return (
    <Select
      icon={Globe}
      label="Show times in"
      options={[...new Set([BROWSER_ZONE, UTC])].map((zone) => [zone, zone])}
      value={timeZone.value}
      onChange={setTimeZone}
    />
  );
}
