// The last position of every device. The server groups those in the viewport by geohash.

import { X } from "lucide";
import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { isOffline } from "../../api/http";
import { select } from "../../api/sql";
import type { Bounds, Camera, Marker, Viewport } from "../../map/types";
import { useLastLoaded, useResource } from "../../state/resource";
import { isCurrentPage, linkTo, route, setParams } from "../../state/route";
import { Button } from "../../ui/controls";
import { formatCompact, formatCount, plural } from "../../ui/format";
import { includePoles, narrowestUnionOf, WORLD } from "../../ui/geo";
import { Card, Empty, ErrorNotice, Loaded } from "../../ui/layout";
import { MapView } from "../../ui/map";
import { type Group, mergeCells, parseCell } from "./groups";
import {
  type CellRow,
  cellsQuery,
  devicesQuery,
  MAX_LISTED_DEVICES,
  unlocatedQuery,
} from "./queries";
import type { PositionSource } from "./sources";

/** Time without movement after which the devices in the viewport are loaded. */
const MOVE_DELAY_MS = 150;
const EMPTY_INTERVAL_MS = 30_000;
/** Degrees, about 1 cm, that keep rounding from excluding a device on the edge of its group. */
const MARGIN = 1e-7;

interface FleetMapProps {
  db: string;
  sources: PositionSource[];
  intervalMs: number;
}

export function FleetMap({ db, sources, intervalMs }: FleetMapProps) {
  const extent = useExtent(db, sources);
  const [viewport, onMove] = useViewport();
  const { groups, error, reload } = useGroups({ db, sources, intervalMs }, viewport);
  const [target, setTarget] = useState<Bounds>();
  const [listed, setListed] = useState<Group>();

  const open = (group: Group) => {
    const { south, west, north, east } = group.bounds;
    if (viewport?.canZoomIn && (south < north || west < east)) setTarget({ ...group.bounds });
    else setListed(group);
  };
  const markers = useMemo(
    () => (groups ?? []).map((group) => toMarker(group, open)),
    [groups, viewport],
  );
  const total = groups?.reduce((sum, { devices }) => sum + devices, 0);
  useEffect(() => setListed(undefined), [viewport]);

  return (
    <Card
      title="Last positions"
      detail={total !== undefined && `${plural(total, "device")} in view`}
    >
      {error && <ErrorNotice error={error} onRetry={reload} />}
      <Loaded resource={extent}>
        {(bounds) =>
          bounds ? (
            <MapView
              label="Map of the fleet"
              extent={bounds}
              camera={parseCamera(route.value.params.map)}
              target={target}
              markers={markers}
              onMove={onMove}
              onReset={extent.reload}
            >
              {listed && (
                <DeviceList
                  db={db}
                  sources={sources}
                  group={listed}
                  onClose={() => setListed(undefined)}
                />
              )}
            </MapView>
          ) : (
            <Empty title="No device has a valid position" />
          )
        }
      </Loaded>
      {!error && !extent.error && (
        <UnlocatedDevices db={db} sources={sources} intervalMs={intervalMs} />
      )}
    </Card>
  );
}

/** Counts and lists the devices that the map cannot show. */
function UnlocatedDevices({ db, sources, intervalMs }: FleetMapProps) {
  const query = unlocatedQuery(sources);
  const { data, error, reload } = useResource(
    (signal) => select<Record<"device" | "total", string>>({ db, ...query }, signal),
    [db, query],
    intervalMs,
  );
  if (error && !isOffline.value) return <ErrorNotice error={error} onRetry={reload} />;
  if (!data?.length) return null;

  const total = Number(data[0].total);
  return (
    <details class="map-unlocated">
      <summary>
        {plural(total, "device")} not on the map: last position is (0, 0) or out of range
      </summary>
      <p>
        {data.map(({ device }) => (
          <a key={device} class="link" href={linkToDevice(device)}>
            {device}
          </a>
        ))}
        {total > data.length && `and ${formatCount(total - data.length)} more`}
      </p>
    </details>
  );
}

/** Loads the bounds of the whole fleet. It polls only while they are null, for lack of positions. */
function useExtent(db: string, sources: PositionSource[]) {
  const query = cellsQuery(sources, WORLD);
  const extent = useResource(
    async (signal) => {
      const rows = await select<CellRow>({ db, ...query }, signal);
      return rows.length > 0 ? narrowestUnionOf(rows.map((row) => parseCell(row).bounds)) : null;
    },
    [db, query],
  );

  useEffect(() => {
    if (extent.data !== null) return;
    const timer = setInterval(() => document.hidden || extent.reload(), EMPTY_INTERVAL_MS);
    return () => clearInterval(timer);
  }, [extent.data]);
  return extent;
}

/** Returns the viewport once the map has come to rest. A view that the user chose goes into the URL. */
function useViewport() {
  const [viewport, setViewport] = useState<Viewport>();
  const timer = useRef<number>(undefined);
  useEffect(() => () => clearTimeout(timer.current), []);

  const onMove = (moved: Viewport, isManual: boolean) => {
    clearTimeout(timer.current);
    timer.current = setTimeout(() => {
      setViewport(moved);
      const map = isManual
        ? `${moved.zoom}/${moved.lat.toFixed(5)}/${moved.lon.toFixed(5)}`
        : undefined;
      if (isCurrentPage("overview")) setParams({ map }, "replace");
    }, MOVE_DELAY_MS);
  };
  return [viewport, onMove] as const;
}

/** Polls the groups in `viewport`. Those of the previous viewport stay until they are replaced. */
function useGroups({ db, sources, intervalMs }: FleetMapProps, viewport?: Viewport) {
  const query = viewport && cellsQuery(sources, includePoles(viewport));
  const { data, error, reload } = useResource(
    async (signal) =>
      query && mergeCells(await select<CellRow>({ db, ...query }, signal), viewport),
    [db, query, viewport?.zoom],
    intervalMs,
  );

  const groups = useLastLoaded(data);
  // The connection banner already explains why the markers do not move.
  return { groups, error: isOffline.value ? undefined : error, reload };
}

/** Parses `zoom/lat/lon`. */
function parseCamera(text = ""): Camera | undefined {
  const [zoom, lat, lon] = text.split("/").map(Number);
  const isValid = Number.isInteger(zoom) && Math.abs(lat) <= 90 && Math.abs(lon) <= 180;
  return isValid ? { zoom, lat, lon } : undefined;
}

function toMarker(group: Group, open: (group: Group) => void): Marker {
  const { device, devices, lat, lon } = group;
  if (devices === 1)
    return {
      key: `device ${device}`,
      kind: "device",
      lat,
      lon,
      label: device,
      href: linkToDevice(device),
    };

  return {
    key: `group ${device}`,
    kind: "group",
    lat,
    lon,
    label: `${formatCompact(devices)} devices`,
    text: formatCompact(devices),
    onClick: () => open(group),
  };
}

function linkToDevice(device: string): string {
  return linkTo("devices", { device, silence: route.value.params.silence });
}

interface DeviceListProps {
  db: string;
  sources: PositionSource[];
  group: Group;
  onClose: () => void;
}

/** The devices of a group that zooming cannot separate. */
function DeviceList({ db, sources, group, onClose }: DeviceListProps) {
  const { south, west, north, east } = group.bounds;
  const query = devicesQuery(sources, {
    south: south - MARGIN,
    west: west - MARGIN,
    north: north + MARGIN,
    east: east + MARGIN,
  });
  const devices = useResource(
    (signal) => select<{ device: string }>({ db, ...query }, signal),
    [db, query],
  );
  const limit = group.devices > MAX_LISTED_DEVICES ? `${formatCount(MAX_LISTED_DEVICES)} of ` : "";

  return (
    <div class="map-list card" role="group" aria-label="Devices at this position">
      <div class="card-header">
        <strong>{limit + plural(group.devices, "device")}</strong>
        <div class="controls">
          <Button variant="quiet" icon={X} title="Close" onClick={onClose} />
        </div>
      </div>
      <Loaded resource={devices}>
        {(rows) => (
          <ul>
            {rows.map(({ device }) => (
              <li key={device}>
                <a class="link" href={linkToDevice(device)}>
                  {device}
                </a>
              </li>
            ))}
          </ul>
        )}
      </Loaded>
    </div>
  );
}
