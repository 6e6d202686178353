// The timelines of the text and boolean fields of one device in one table.

import { useState } from "preact/hooks";
import { stateFields } from "../../api/catalog";
import { selectQueued } from "../../api/sql";
import { useLiveReload } from "../../state/live";
import { useResource } from "../../state/resource";
import { rangeParams, refreshIntervalMs, selectedRange } from "../../state/time-range";
import { Button } from "../../ui/controls";
import { formatCount } from "../../ui/format";
import { Card, Loaded, OpenAsSql } from "../../ui/layout";
import { MAX_SERIES } from "../../ui/series";
import { type Band, Timeline } from "../../ui/timeline";
import { type Membership, type StateChange, stateChangesSql } from "./queries";

/** Number of timelines that are shown at first, and that "Show more" adds. */
const FIELDS_PER_STEP = 8;
const MAX_CHANGES = 1_000;

type StatesProps = Membership & { db: string };

export function States(props: StatesProps) {
  const [limit, setLimit] = useState(FIELDS_PER_STEP);
  const fields = stateFields(props.table);
  if (fields.length === 0) return null;

  return (
    <Card
      title="States"
      detail="A value holds until the next one, and is hatched after its last report."
    >
      {fields.slice(0, limit).map(({ name }) => (
        <FieldStates key={name} field={name} {...props} />
      ))}
      {fields.length > limit && (
        <div class="card-footer">
          <Button onClick={() => setLimit(limit + FIELDS_PER_STEP)}>
            Show more ({fields.length - limit} fields)
          </Button>
        </div>
      )}
    </Card>
  );
}

function FieldStates({ db, source, splitTags, field }: StatesProps & { field: string }) {
  const range = selectedRange();
  const sql = stateChangesSql(source, splitTags, field, MAX_CHANGES);
  const timeline = useResource(
    async (signal) => {
      const params = rangeParams(range);
      const changes = await selectQueued<StateChange>({ db, sql, params }, signal);
      const bounds = { from: Date.parse(params.from), to: Date.parse(params.to) };
      const bands = toBands(changes, splitTags, Math.min(bounds.to, Date.now()));
      return { bands, bounds, isCut: changes.length === MAX_CHANGES };
    },
    [db, sql, range],
    refreshIntervalMs(),
  );
  useLiveReload(timeline);

  return (
    <div class="field-states">
      <h3>{field}</h3>
      <div>
        <Loaded resource={timeline}>
          {({ bands, bounds, isCut }) =>
            bands.length === 0 ? (
              <p class="muted">No values in this range</p>
            ) : (
              <>
                <Timeline
                  label={`Timeline of ${field}`}
                  bands={bands.slice(0, MAX_SERIES)}
                  bounds={bounds}
                />
                {isCut && (
                  <small class="muted">
                    Showing the last {formatCount(MAX_CHANGES)} changes. Choose a shorter range to
                    see earlier ones.{" "}
                  </small>
                )}
                {bands.length > MAX_SERIES && (
                  <small class="muted">Showing the first {MAX_SERIES} series.</small>
                )}
              </>
            )
          }
        </Loaded>
      </div>
      <OpenAsSql sql={sql} view="table" />
    </div>
  );
}

/** Builds a band per series from `changes`, the newest first. Its last period lasts until `end`. */
function toBands(changes: StateChange[], tags: string[], end: number): Band[] {
  const bands = new Map<string, Band>();
  for (const { time, series, state, last_report } of changes) {
    const lastReport = Date.parse(last_report);
    const name = series && `${tags.join(" · ")}: ${series}`;
    if (!bands.has(series)) bands.set(series, { name, periods: [], lastReport });
    const { periods } = bands.get(series)!;
    const to = periods[0]?.from ?? Math.max(end, lastReport);
    periods.unshift({ state, from: Date.parse(time), to });
  }
  return [...bands.values()].sort((a, b) => a.name.localeCompare(b.name));
}
