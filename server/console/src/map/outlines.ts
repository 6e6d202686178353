// The countries of Natural Earth at 1:50 million, drawn on canvas tiles.

import * as L from "leaflet";
import { feature } from "topojson-client";
import atlas from "world-atlas/countries-50m.json";

const TILE_PIXELS = 256;
/** From this zoom level on, most tiles have no outline, so a grid shows that the map moves. */
const MIN_GRID_ZOOM = 8;

/** A polygon in the pixels of zoom level 0. Across the antimeridian, it extends beyond the world. */
interface Polygon {
  rings: L.Point[][];
  bounds: L.Bounds;
}

const POLYGONS = readPolygons();

/** Creates the layer. Its colors are the CSS variables of `container`. */
export function createOutlineLayer(container: HTMLElement): L.GridLayer {
  class OutlineLayer extends L.GridLayer {
    createTile(coords: L.Coords) {
      const canvas = document.createElement("canvas");
      canvas.width = canvas.height = Math.round(TILE_PIXELS * devicePixelRatio);
      const context = canvas.getContext("2d")!;
      context.scale(canvas.width / TILE_PIXELS, canvas.height / TILE_PIXELS);

      const style = getComputedStyle(container);
      context.fillStyle = style.getPropertyValue("--map-land");
      context.strokeStyle = style.getPropertyValue("--map-border");
      context.lineJoin = "round";
      context.lineWidth = 0.75;
      drawCountries(context, coords);

      context.globalAlpha = 0.4;
      if (coords.z >= MIN_GRID_ZOOM) context.strokeRect(0, 0, TILE_PIXELS, TILE_PIXELS);
      return canvas;
    }
  }
  return new OutlineLayer({ zIndex: 1 });
}

function drawCountries(context: CanvasRenderingContext2D, { x, y, z }: L.Coords) {
  const scale = 2 ** z;
  // Clipping in double precision keeps huge coordinates away from the canvas.
  const clip = L.bounds([-2, -2], [TILE_PIXELS + 2, TILE_PIXELS + 2]);

  for (const turn of [-1, 0, 1]) {
    const origin = L.point(x + turn * scale, y).multiplyBy(TILE_PIXELS);
    const toTile = (point: L.Point) =>
      L.point(point.x * scale - origin.x, point.y * scale - origin.y);
    for (const { rings, bounds } of POLYGONS) {
      if (!clip.intersects(L.bounds(toTile(bounds.min!), toTile(bounds.max!)))) continue;

      context.beginPath();
      for (const ring of rings) {
        const points = L.PolyUtil.clipPolygon(ring.map(toTile), clip);
        points.forEach(({ x, y }, index) => (index ? context.lineTo(x, y) : context.moveTo(x, y)));
        context.closePath();
      }
      context.fill("evenodd");
      context.stroke();
    }
  }
}

function readPolygons(): Polygon[] {
  const topology = atlas as unknown as Parameters<typeof feature>[0];
  const countries = feature(topology, topology.objects.countries) as GeoJSON.FeatureCollection<
    GeoJSON.Polygon | GeoJSON.MultiPolygon
  >;
  return countries.features
    .flatMap(({ geometry }) =>
      geometry.type === "Polygon" ? [geometry.coordinates] : geometry.coordinates,
    )
    .map((polygon) => polygon.map(projectRing))
    .map((rings) => ({ rings, bounds: L.bounds(rings.flat()) }));
}

/** Projects a ring without a jump at the antimeridian. */
function projectRing(ring: GeoJSON.Position[]): L.Point[] {
  const first = ring[0][0];
  let last = first;
  const corners = ring.map(([lon, lat]) => {
    last = lon + 360 * Math.round((last - lon) / 360);
    return L.latLng(lat, last);
  });

  // The coast of Antarctica ends one turn from its start, and is closed through the pole.
  if (Math.abs(last - first) > 180) corners.push(L.latLng(-90, last), L.latLng(-90, first));
  return corners.map((corner) => L.CRS.EPSG3857.latLngToPoint(corner, 0));
}
