// The fleet as a paged list that can be searched, filtered and sorted.

import { Cpu, Search, WifiOff } from "lucide";
import { useEffect, useState } from "preact/hooks";
import { type Catalog, devicesKey, deviceTagsInUse, telemetryTables } from "../../api/catalog";
import { select } from "../../api/sql";
import { SEARCH_DELAY_MS } from "../../state/debounce";
import { useResource } from "../../state/resource";
import { route, setParams } from "../../state/route";
import { refreshIntervalMs } from "../../state/time-range";
import { Button, Icon, Segmented, Select } from "../../ui/controls";
import { formatCount, plural } from "../../ui/format";
import { Empty, Loaded, PageHeader, Stat } from "../../ui/layout";
import { RefreshPicker } from "../../ui/time-controls";
import { NoData } from "../no-data";
import { COLUMNS, DeviceTable } from "./device-table";
import { DeviceTagChooser } from "./device-tag";
import { LabelFilters, selectedFilters } from "./label-filter";
import { findLabels, matchingDevicesQuery } from "./labels";
import {
  type Device,
  type FleetSummary,
  fleetPageQuery,
  fleetSummaryQuery,
  PAGE_SIZE,
  SILENCE_LIMITS,
  silenceLimit,
} from "./queries";

export function FleetPage({
  catalog,
  onSchemaChange,
}: {
  catalog: Catalog;
  onSchemaChange: () => void;
}) {
  const tags = deviceTagsInUse(catalog);
  return (
    <div class="page">
      <PageHeader
        title="Devices"
        detail={
          tags.length > 0 && (
            <>
              Every value of the device {tags.length > 1 ? "tags" : "tag"}{" "}
              {tags.map((tag, index) => (
                <>
                  {index > 0 && ", "}
                  <code>{tag}</code>
                </>
              ))}
              .
            </>
          )
        }
      >
        <SilencePicker />
        <RefreshPicker />
      </PageHeader>
      <DeviceTagChooser key={catalog.db} catalog={catalog} onChange={onSchemaChange} />
      {telemetryTables(catalog).length === 0 ? (
        <div class="card">
          <NoData db={catalog.db} />
        </div>
      ) : (
        <Fleet catalog={catalog} />
      )}
    </div>
  );
}

export function SilencePicker() {
  return (
    <Select
      icon={WifiOff}
      label="Time without data after which a device is silent"
      options={SILENCE_LIMITS.map(([seconds, name]) => [seconds, `Silent after ${name}`])}
      value={silenceLimit(route.value.params.silence)}
      onChange={(silence) => setParams({ silence, page: undefined })}
    />
  );
}

function Fleet({ catalog }: { catalog: Catalog }) {
  const { db } = catalog;
  const { params } = route.value;
  const limit = silenceLimit(params.silence);
  const labels = findLabels(catalog, limit);
  const labelFilters = selectedFilters();
  const filter = {
    search: params.search ?? "",
    status: params.status ?? "all",
    limit,
    labeled: labelFilters.length > 0 ? matchingDevicesQuery(labels, labelFilters) : undefined,
  };
  const sort = COLUMNS.find(({ key }) => key === params.sort)?.key ?? "device_id";
  const isDescending = params.order === "desc";
  const page = /^\d{1,9}$/.test(params.page ?? "") ? Number(params.page) : 0;

  const summaryQuery = fleetSummaryQuery(filter);
  const pageQuery = fleetPageQuery(filter, sort, isDescending, page);
  const summary = useResource(
    (signal) => select<FleetSummary>({ db, ...summaryQuery }, signal),
    [devicesKey(catalog), summaryQuery],
    refreshIntervalMs(),
  );
  const devices = useResource(
    (signal) => select<Device>({ db, ...pageQuery }, signal),
    [devicesKey(catalog), pageQuery],
    refreshIntervalMs(),
  );
  const totals = summary.data?.[0];

  const noMatch =
    totals?.devices === "0" ? (
      <Empty
        icon={Cpu}
        title="No devices"
        detail="No point in this database has a value in the device tag of its table."
      />
    ) : (
      <Empty icon={Search} title="No matching devices" detail="Change the search or the filters." />
    );
  return (
    <>
      <dl class="card stats">
        <Stat label="Devices">{totals ? formatCount(totals.devices) : "–"}</Stat>
        <Stat label="Active">
          {totals ? formatCount(Number(totals.devices) - Number(totals.silent)) : "–"}
        </Stat>
        <Stat label="Silent" tone={Number(totals?.silent) > 0 ? "warning" : undefined}>
          {totals ? formatCount(totals.silent) : "–"}
        </Stat>
      </dl>
      <section class="card">
        <div class="card-header">
          <SearchBox value={filter.search} />
          <Segmented
            label="Status"
            options={[
              ["all", "All"],
              ["active", "Active"],
              ["silent", "Silent"],
            ]}
            value={filter.status}
            onChange={(status) => setParams({ status, page: undefined })}
          />
          {totals && totals.matching !== "0" && (
            <Pager page={page} total={Number(totals.matching)} />
          )}
        </div>
        <LabelFilters db={db} labels={labels} />
        <Loaded resource={devices}>
          {(rows) =>
            rows.length === 0 ? (
              noMatch
            ) : (
              <DeviceTable
                db={db}
                labels={labels}
                devices={rows}
                sort={sort}
                isDescending={isDescending}
              />
            )
          }
        </Loaded>
      </section>
    </>
  );
}

function SearchBox({ value }: { value: string }) {
  const [text, setText] = useState(value);
  useEffect(() => setText(value), [value]);
  useEffect(() => {
    if (text === value) return;
    const timer = setTimeout(
      () => setParams({ search: text, page: undefined }, "replace"),
      SEARCH_DELAY_MS,
    );
    return () => clearTimeout(timer);
  }, [text]);
  return (
    <span class="search">
      <Icon of={Search} />
      <input
        type="search"
        aria-label="Search devices"
        placeholder="Search devices"
        value={text}
        onInput={(event) => setText(event.currentTarget.value)}
      />
    </span>
  );
}

function Pager({ page, total }: { page: number; total: number }) {
  const end = Math.min((page + 1) * PAGE_SIZE, total);
  if (page === 0 && end === total)
    return <div class="controls muted">{plural(total, "device")}</div>;
  return (
    <div class="controls">
      <span class="muted">
        {formatCount(page * PAGE_SIZE + 1)}–{formatCount(end)} of {formatCount(total)}
      </span>
      <Button disabled={page === 0} onClick={() => setParams({ page: String(page - 1) })}>
        Previous
      </Button>
      <Button disabled={end === total} onClick={() => setParams({ page: String(page + 1) })}>
        Next
      </Button>
    </div>
  );
}
