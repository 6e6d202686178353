// Geometry of maps: bounds and tracks across the antimeridian, pixels and geohash cells.

import type { Bounds, Position } from "../map/types";

export const WORLD: Bounds = { south: -90, west: -180, north: 90, east: 180 };

const EQUATOR_METERS = 40_075_017;
/** The latitude at which the Web Mercator projection ends. */
const MAX_LATITUDE = 85.0511;
const MAX_GEOHASH_LENGTH = 12;

/** Returns `lon`, shifted by whole turns to within 180 degrees of `reference`. */
export function nearestLongitude(lon: number, reference: number): number {
  return lon + 360 * Math.round((reference - lon) / 360);
}

/** Shifts longitudes so that each step of a track takes the short way around the globe. */
export function unwrapTrack<P extends Position>(track: P[]): P[] {
  let lon = track[0]?.lon;
  return track.map((position) => {
    lon = nearestLongitude(position.lon, lon);
    return { ...position, lon };
  });
}

export function boundsOfPoint({ lat, lon }: Position): Bounds {
  return { south: lat, west: lon, north: lat, east: lon };
}

/** Returns the bounds around `parts`, of which there must be at least one. */
export function unionOf(parts: Bounds[]): Bounds {
  return parts.reduce((a, b) => ({
    south: Math.min(a.south, b.south),
    west: Math.min(a.west, b.west),
    north: Math.max(a.north, b.north),
    east: Math.max(a.east, b.east),
  }));
}

/** Like {@link unionOf}, but crosses the antimeridian if that makes the bounds much narrower. */
export function narrowestUnionOf(parts: Bounds[]): Bounds {
  const plain = unionOf(parts);
  const crossing = unionOf(
    parts.map((part) =>
      part.west < 0 ? { ...part, west: part.west + 360, east: part.east + 360 } : part,
    ),
  );
  return crossing.east - crossing.west < plain.east - plain.west - 90 ? crossing : plain;
}

/** Returns the Web Mercator coordinates of a position in pixels. */
export function toPixels({ lat, lon }: Position, zoom: number): { x: number; y: number } {
  const radius = (256 * 2 ** zoom) / (2 * Math.PI);
  const clamped = Math.max(-MAX_LATITUDE, Math.min(lat, MAX_LATITUDE));
  return { x: radius * toRadians(lon), y: radius * Math.asinh(Math.tan(toRadians(clamped))) };
}

export function metersPerPixel(lat: number, zoom: number): number {
  return (EQUATOR_METERS * Math.cos(toRadians(lat))) / (256 * 2 ** zoom);
}

/** Extends bounds that reach the edge of the projection to the pole, whose markers are drawn there. */
export function includePoles(bounds: Bounds): Bounds {
  return {
    ...bounds,
    south: bounds.south < -MAX_LATITUDE ? -90 : bounds.south,
    north: bounds.north > MAX_LATITUDE ? 90 : bounds.north,
  };
}

/** Returns the length of the longest geohashes of which about `maxCells` cover `bounds`. */
export function geohashLength({ south, west, north, east }: Bounds, maxCells: number): number {
  const share = (Math.min(east - west, 360) / 360) * ((north - south) / 180);
  // Each character divides a cell into 32.
  const length = Math.floor(Math.log2(maxCells / share) / 5);
  return Math.max(1, Math.min(length, MAX_GEOHASH_LENGTH));
}

function toRadians(degrees: number): number {
  return (degrees * Math.PI) / 180;
}
