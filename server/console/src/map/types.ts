// The interface between the console and `map.js`. All coordinates are in degrees.

export interface Position {
  lat: number;
  lon: number;
}

/** A rectangle. `west` is never above `east`, so across the antimeridian one is beyond ±180. */
export interface Bounds {
  south: number;
  west: number;
  north: number;
  east: number;
}

/** The center and the zoom level of a map. */
export interface Camera extends Position {
  zoom: number;
}

/** The visible part of a map. */
export interface Viewport extends Camera, Bounds {
  canZoomIn: boolean;
}

/** A link if it has `href`, a button if it has `onClick`, and otherwise an image. */
export interface Marker extends Position {
  /** Identifies the marker across updates, so that it keeps the focus. */
  key: string;
  kind: "device" | "group" | "start";
  /** Accessible name and tooltip. */
  label: string;
  /** Text within the marker. */
  text?: string;
  href?: string;
  onClick?: () => void;
}

export interface MapOptions {
  /** URL with placeholders such as `{z}`. Without it, the map makes no request. */
  tileUrl: string | null;
  onMove: (viewport: Viewport) => void;
}

export interface MapHandle {
  moveTo(camera: Camera): void;
  fit(bounds: Bounds, maxZoom: number): void;
  /** Zooms in on `bounds`, by at least one level. */
  zoomInto(bounds: Bounds): void;
  zoomBy(levels: number): void;
  setMarkers(markers: Marker[]): void;
  /** Draws a line. Consecutive longitudes must differ by at most 180. */
  setTrack(track: Position[]): void;
  /** Draws the outlines in the colors of the current theme. */
  redraw(): void;
  remove(): void;
}
