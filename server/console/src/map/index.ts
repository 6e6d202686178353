// Entry point of `map.js`, the bundle with Leaflet and the outlines, which is loaded on demand.
//
// Leaflet parses a string as markup, so it receives only DOM nodes. Its controls, popups and
// tooltips are not used for the same reason.

import * as L from "leaflet";
import { MarkerLayer } from "./markers";
import { createOutlineLayer } from "./outlines";
import { createTileLayer } from "./tiles";
import type { Bounds, Camera, MapHandle, MapOptions, Position, Viewport } from "./types";

const MAX_ZOOM = 18;
/** Pixels between fitted bounds and the edges of the map. The sides leave room for the controls. */
const FIT_PADDING = L.point(56, 28);

/** Creates a map in `container`. It is blank until it is moved or fitted. */
export function createMap(container: HTMLElement, { tileUrl, onMove }: MapOptions): MapHandle {
  const map = L.map(container, {
    zoomControl: false,
    attributionControl: false,
    scrollWheelZoom: false,
    trackResize: false,
    worldCopyJump: true,
    // Leaflet ends a zoom animation from a timer, which fails if the map was removed meanwhile.
    zoomAnimation: false,
    fadeAnimation: false,
    minZoom: 0,
    maxZoom: MAX_ZOOM,
  });
  const outlines = createOutlineLayer(container).addTo(map);
  if (tileUrl) createTileLayer(tileUrl).addTo(map);
  const track = L.polyline([], { className: "map-track", interactive: false }).addTo(map);
  const markers = new MarkerLayer(map);

  let positions: Position[] = [];
  const drawTrack = () => track.setLatLngs(moveIntoView(map, positions));
  map.on("moveend", () => {
    markers.moveIntoView();
    drawTrack();
    onMove(viewportOf(map));
  });

  // The wheel scrolls the page until the user has clicked the map.
  container.addEventListener("focusin", () => map.scrollWheelZoom.enable());
  container.addEventListener("focusout", () => map.scrollWheelZoom.disable());
  const observer = new ResizeObserver(() => map.invalidateSize());
  observer.observe(container);

  return {
    moveTo: ({ lat, lon, zoom }: Camera) => map.setView([lat, lon], zoom, { animate: false }),
    fit: (bounds, maxZoom) =>
      map.fitBounds(toLeaflet(bounds), { maxZoom, padding: FIT_PADDING, animate: false }),
    zoomInto(bounds) {
      const area = toLeaflet(bounds);
      const zoom = map.getBoundsZoom(area, false, FIT_PADDING.multiplyBy(2));
      map.setView(area.getCenter(), Math.max(zoom, map.getZoom() + 1), { animate: false });
    },
    zoomBy: (levels) => map.setZoom(map.getZoom() + levels),
    setMarkers: (list) => markers.replace(list),
    setTrack(list) {
      positions = list;
      drawTrack();
    },
    redraw: () => outlines.redraw(),
    remove() {
      observer.disconnect();
      map.off("moveend").remove();
    },
  };
}

/** Shifts a track by whole turns, into the copy of the world that the map shows. */
function moveIntoView(map: L.Map, track: Position[]): L.LatLngTuple[] {
  if (track.length === 0) return [];
  const longitudes = track.map(({ lon }) => lon);
  const middle = (Math.min(...longitudes) + Math.max(...longitudes)) / 2;
  const shift = 360 * Math.round((map.getCenter().lng - middle) / 360);
  return track.map(({ lat, lon }) => [lat, lon + shift]);
}

function viewportOf(map: L.Map): Viewport {
  const bounds = map.getBounds();
  const center = map.getCenter().wrap();
  return {
    lat: center.lat,
    lon: center.lng,
    zoom: map.getZoom(),
    south: bounds.getSouth(),
    west: bounds.getWest(),
    north: bounds.getNorth(),
    east: bounds.getEast(),
    canZoomIn: map.getZoom() < MAX_ZOOM,
  };
}

function toLeaflet({ south, west, north, east }: Bounds): L.LatLngBounds {
  return L.latLngBounds([south, west], [north, east]);
}
