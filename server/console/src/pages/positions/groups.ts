// Merges the geohash cells of the server into groups whose markers do not overlap.

import type { Bounds, Camera, Position } from "../../map/types";
import { nearestLongitude, toPixels, unionOf } from "../../ui/geo";
import type { CellRow } from "./queries";

/** Pixels between the centers of two markers: of groups, and of single devices. */
const GROUP_SPACING = 44;
const DEVICE_SPACING = 14;

/** Devices that share a marker. */
export interface Group extends Position {
  devices: number;
  /** One of the devices. */
  device: string;
  bounds: Bounds;
}

/** Parses a cell, and moves it into the copy of the world around the longitude `center`. */
export function parseCell(row: CellRow, center = 0): Group {
  const lon = Number(row.lon);
  const shift = Math.abs(center - lon) > 180 ? nearestLongitude(lon, center) - lon : 0;
  return {
    devices: Number(row.devices),
    device: row.device,
    lat: Number(row.lat),
    lon: lon + shift,
    bounds: {
      south: Number(row.south),
      west: Number(row.west) + shift,
      north: Number(row.north),
      east: Number(row.east) + shift,
    },
  };
}

/** Adds each cell to the largest group that is too near. A group stays at its largest cell. */
export function mergeCells(rows: CellRow[], { lon, zoom }: Camera): Group[] {
  const cells = rows.map((row) => parseCell(row, lon));
  cells.sort((a, b) => b.devices - a.devices || (a.device < b.device ? -1 : 1));

  // Two devices that merge need more room, so merging repeats until nothing changes.
  let groups = cells;
  for (let count = Infinity; groups.length < count;) {
    count = groups.length;
    groups = mergeOnce(groups, zoom);
  }
  return groups;
}

function mergeOnce(groups: Group[], zoom: number): Group[] {
  const placed: { group: Group; x: number; y: number }[] = [];
  for (const group of groups) {
    const { x, y } = toPixels(group, zoom);
    const neighbor = placed.find(
      (other) => Math.hypot(other.x - x, other.y - y) < radiusOf(group) + radiusOf(other.group),
    );
    if (neighbor) {
      neighbor.group.devices += group.devices;
      neighbor.group.bounds = unionOf([neighbor.group.bounds, group.bounds]);
    } else {
      placed.push({ group, x, y });
    }
  }
  return placed.map(({ group }) => group);
}

function radiusOf({ devices }: Group): number {
  return (devices > 1 ? GROUP_SPACING : DEVICE_SPACING) / 2;
}
