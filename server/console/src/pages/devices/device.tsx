// The page of one device: its attributes, its track, its tags and a chart of each of its numeric fields.

import { Clock, Cpu, Radio, TrendingUp } from "lucide";
import { useState } from "preact/hooks";
import {
  type Catalog,
  hasRoutingTag,
  numericFields,
  type Table,
  telemetryTables,
} from "../../api/catalog";
import type { Cell } from "../../api/csv";
import { select, selectQueued } from "../../api/sql";
import { useLiveReload, useLiveRows } from "../../state/live";
import { useResource } from "../../state/resource";
import { linkTo, route, setParams } from "../../state/route";
import { rangeParams, refreshIntervalMs, selectedRange, setRange } from "../../state/time-range";
import { Button } from "../../ui/controls";
import { formatAge, formatCount, formatDuration, formatTime } from "../../ui/format";
import { Empty, Loaded, Notice, PageHeader, Stat } from "../../ui/layout";
import { RangePicker, RefreshPicker } from "../../ui/time-controls";
import { findPositionSources } from "../positions/sources";
import { TrackCard } from "../positions/track";
import { DeviceAttributes } from "./attributes";
import { StatusBadge } from "./device-table";
import { FieldChart } from "./field-chart";
import { type DeviceHistory, deviceSql, seriesTagsSql, silenceLimit, type Source } from "./queries";

/** Number of charts of a table that are shown at first, and that "Show more" adds. */
const CHARTS_PER_STEP = 24;
/** The status also changes when no rows arrive. */
const LIVE_STATUS_INTERVAL_MS = 30_000;

/** A table that has rows of the device, and the tags of these rows. */
interface Membership {
  table: Table;
  source: Source;
  /** Names and values of the tags that all series of the device share. */
  sharedTags: [string, Cell][];
  /** Tags that tell its series apart, such as the core of a CPU. */
  splitTags: string[];
}

export function DevicePage({ catalog, device }: { catalog: Catalog; device: string }) {
  const { db } = catalog;
  const hasForecast = route.value.params.forecast === "on";
  const isLive = route.value.params.live !== "off";
  const { silence } = route.value.params;
  const status = useResource(
    (signal) =>
      select<DeviceHistory>({ db, sql: deviceSql(device, silenceLimit(silence)) }, signal),
    [db, device, silence],
    refreshIntervalMs() ?? (isLive ? LIVE_STATUS_INTERVAL_MS : undefined),
  );
  const tables = useResource((signal) => findTables(catalog, device, signal), [catalog, device]);
  const liveError = useLiveRows(db, `${catalog.routingTag}=${device}`, isLive);
  useLiveReload(status);
  useLiveReload(tables);
  const row = status.data?.[0];
  // A device can have attributes and a fixed position before its first point.
  const description = (
    <>
      <DeviceAttributes catalog={catalog} device={device} />
      <TrackCard
        key={`${db} ${device}`}
        db={db}
        sources={findPositionSources(catalog)}
        device={device}
      />
    </>
  );

  return (
    <div class="page">
      <PageHeader
        title={
          <>
            <a class="crumb" href={linkTo("devices", { silence })}>
              Devices
            </a>
            <span>{device}</span>
            {row && <StatusBadge device={row} />}
          </>
        }
        detail={`Averages per ${rangeParams(selectedRange()).bucket}, in UTC. Drag across a chart to zoom in.`}
      >
        <Button
          icon={TrendingUp}
          isPressed={hasForecast}
          onClick={() => setParams({ forecast: hasForecast ? undefined : "on" }, "replace")}
        >
          Forecast
        </Button>
        <Button
          icon={Radio}
          isPressed={isLive}
          onClick={() => setParams({ live: isLive ? "off" : undefined }, "replace")}
        >
          Live
        </Button>
        <RangePicker />
        <RefreshPicker />
      </PageHeader>
      {liveError && <Notice>Live updates are interrupted: {liveError.message}</Notice>}
      <Loaded resource={status}>
        {([row]) =>
          !row ? (
            <>
              {description}
              <div class="card">
                <Empty
                  icon={Cpu}
                  title="Device not found"
                  detail={`The database “${db}” has no points from it.`}
                />
              </div>
            </>
          ) : (
            <>
              <dl class="card stats">
                <Stat label="Last seen">{formatAge(Number(row.age))}</Stat>
                <Stat label="First seen">{formatTime(row.first_seen).slice(0, 10)}</Stat>
                <Stat label="Average interval">{formatSpacing(row)}</Stat>
                <Stat label="Points">{formatCount(row.rows)}</Stat>
              </dl>
              {description}
              {isInRange(row) ? (
                <Loaded resource={tables}>
                  {(all) =>
                    all.map((membership) => (
                      <TableCharts
                        key={membership.table.name}
                        db={db}
                        hasForecast={hasForecast}
                        {...membership}
                      />
                    ))
                  }
                </Loaded>
              ) : (
                <OutOfRange device={row} />
              )}
            </>
          )
        }
      </Loaded>
    </div>
  );
}

async function findTables(
  catalog: Catalog,
  device: string,
  signal: AbortSignal,
): Promise<Membership[]> {
  const { db, routingTag } = catalog;
  const lookups = telemetryTables(catalog)
    .filter((table) => hasRoutingTag(catalog, table))
    .map(async (table) => {
      const source = { table: table.name, routingTag, device };
      const tags = table.columns
        .filter(({ kind, name }) => kind === "tag" && name !== routingTag)
        .map(({ name }) => name);
      const rows = await selectQueued({ db, sql: seriesTagsSql(source, tags) }, signal);
      if (rows.length === 0) return [];
      const splitTags = tags.filter((tag) => rows.some((row) => row[tag] !== rows[0][tag]));
      const sharedTags = tags
        .filter((tag) => !splitTags.includes(tag) && rows[0][tag] !== null)
        .map((tag): [string, Cell] => [tag, rows[0][tag]]);
      return [{ table, source, sharedTags, splitTags }];
    });
  return (await Promise.all(lookups)).flat();
}

/** Formats the average time between the points of a device. */
function formatSpacing(device: DeviceHistory): string {
  return Number(device.spacing) > 0 ? formatDuration(Number(device.spacing) * 1e3) : "–";
}

function isInRange(device: DeviceHistory): boolean {
  const { from, to } = rangeParams(selectedRange());
  return (
    Date.parse(device.last_seen) >= Date.parse(from) &&
    Date.parse(device.first_seen) <= Date.parse(to)
  );
}

function OutOfRange({ device }: { device: DeviceHistory }) {
  const all = { from: Date.parse(device.first_seen) - 1e3, to: Date.parse(device.last_seen) + 1e3 };
  return (
    <div class="card">
      <Empty
        icon={Clock}
        title="No points in this time range"
        detail={`This device reported from ${formatTime(device.first_seen)} to ${formatTime(device.last_seen)} UTC.`}
      >
        <Button variant="primary" onClick={() => setRange(all)}>
          Show all its data
        </Button>
      </Empty>
    </div>
  );
}

function TableCharts({
  db,
  table,
  source,
  sharedTags,
  splitTags,
  hasForecast,
}: Membership & { db: string; hasForecast: boolean }) {
  const [limit, setLimit] = useState(CHARTS_PER_STEP);
  const fields = numericFields(table);
  return (
    <>
      <div class="section-header">
        <h2>{table.name}</h2>
        {sharedTags.map(([name, value]) => (
          <span class="chip">
            <span class="muted">{name}</span> {value}
          </span>
        ))}
        {splitTags.length > 0 && <span class="muted">One line per {splitTags.join(" · ")}</span>}
        {fields.length === 0 && <span class="muted">This table has no numeric fields.</span>}
      </div>
      <div class="chart-grid">
        {fields.slice(0, limit).map(({ name }) => (
          <FieldChart
            key={name}
            db={db}
            source={source}
            splitTags={splitTags}
            field={name}
            hasForecast={hasForecast}
          />
        ))}
      </div>
      {fields.length > limit && (
        <Button onClick={() => setLimit(limit + CHARTS_PER_STEP)}>
          Show more ({fields.length - limit} fields)
        </Button>
      )}
    </>
  );
}
