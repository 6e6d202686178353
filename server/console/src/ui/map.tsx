// A map with markers and a track. It loads `map.js` when it is first shown, and draws the controls
// that Leaflet would build from markup.

import { Maximize, Minus, Plus } from "lucide";
import type { ComponentChildren } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { request } from "../api/http";
import type { Bounds, Camera, MapHandle, Marker, Position, Viewport } from "../map/types";
import { useResource } from "../state/resource";
import { theme } from "../state/theme";
import { Button } from "./controls";
import { formatCount } from "./format";
import { metersPerPixel } from "./geo";
import { Loaded } from "./layout";

/** The closest zoom levels at which a map opens. Outlines alone show nothing in a town. */
const MAX_FIT_ZOOM = 15;
const MAX_POINT_ZOOM_WITHOUT_TILES = 6;
const MAX_SCALE_PIXELS = 170;

interface MapProps {
  /** Accessible name. */
  label: string;
  /** The bounds of the data. The map follows them until the user moves it. */
  extent: Bounds;
  /** The view to open with, instead of `extent`. */
  camera?: Camera;
  /** Bounds to zoom to, whenever this is a new object. */
  target?: Bounds;
  markers: Marker[];
  track?: Position[];
  /** `isManual` is false while the map follows `extent`. */
  onMove?: (viewport: Viewport, isManual: boolean) => void;
  /** Called when the user returns to `extent`. */
  onReset?: () => void;
  /** Content that lies over the map. */
  children?: ComponentChildren;
}

/** The module `map.js` and the node's settings for it. */
interface MapLibrary {
  createMap: typeof import("../map").createMap;
  tileUrl: string | null;
  attribution: string | null;
}

let failedImports = 0;

async function loadLibrary(signal: AbortSignal): Promise<MapLibrary> {
  // A browser remembers that the import of a URL has failed.
  const url = new URL(`map.js${failedImports ? `?retry=${failedImports}` : ""}`, import.meta.url);
  const [{ createMap }, settings] = await Promise.all([
    import(url.href).catch(() => {
      failedImports++;
      throw new Error("The map failed to load. Check that the node is running.");
    }),
    request("console.json", {}, { signal }).then((response) => response.json()),
  ]);
  return { createMap, tileUrl: settings.map_tile_url, attribution: settings.map_attribution };
}

export function MapView(props: MapProps) {
  const library = useResource(loadLibrary, null);
  return (
    <div class="map">
      <Loaded resource={library}>{(data) => <LoadedMap library={data} {...props} />}</Loaded>
    </div>
  );
}

function LoadedMap({ library, ...props }: MapProps & { library: MapLibrary }) {
  const { label, extent, camera, target, markers, track, onReset, children } = props;
  const container = useRef<HTMLDivElement>(null);
  const map = useRef<MapHandle>(null);
  const isManual = useRef(camera !== undefined);
  const [viewport, setViewport] = useState<Viewport>();
  const onMove = useRef(props.onMove);
  onMove.current = props.onMove;

  const fitExtent = () => {
    const isPoint = extent.south === extent.north && extent.west === extent.east;
    map.current!.fit(
      extent,
      isPoint && !library.tileUrl ? MAX_POINT_ZOOM_WITHOUT_TILES : MAX_FIT_ZOOM,
    );
  };
  const stopFollowing = () => void (isManual.current = true);
  const zoomBy = (levels: number) => {
    stopFollowing();
    map.current!.zoomBy(levels);
  };
  const reset = () => {
    isManual.current = false;
    fitExtent();
    onReset?.();
  };

  useLayoutEffect(() => {
    const created = library.createMap(container.current!, {
      tileUrl: library.tileUrl,
      onMove(viewport) {
        setViewport(viewport);
        onMove.current?.(viewport, isManual.current);
      },
    });
    map.current = created;
    if (camera) created.moveTo(camera);
    return () => created.remove();
  }, []);
  useLayoutEffect(() => void (isManual.current || fitExtent()), [JSON.stringify(extent)]);
  useLayoutEffect(() => {
    if (!target) return;
    stopFollowing();
    map.current!.zoomInto(target);
  }, [target]);
  useLayoutEffect(() => void map.current!.setMarkers(markers), [markers]);
  useLayoutEffect(() => void map.current!.setTrack(track ?? []), [track]);
  useThemeChange(() => map.current!.redraw());

  return (
    <>
      <div
        ref={container}
        role="region"
        aria-label={label}
        onPointerDown={stopFollowing}
        onKeyDown={stopFollowing}
        onWheel={() => container.current!.matches(":focus-within") && stopFollowing()}
      />
      <div class="map-controls">
        <Button icon={Plus} title="Zoom in" onClick={() => zoomBy(1)} />
        <Button icon={Minus} title="Zoom out" onClick={() => zoomBy(-1)} />
        <Button icon={Maximize} title="Show all" onClick={reset} />
      </div>
      <div class="map-footer">
        {viewport && <Scale camera={viewport} />}
        {library.attribution && <small>{library.attribution}</small>}
      </div>
      {children}
    </>
  );
}

function useThemeChange(callback: () => void) {
  const previous = useRef(theme.value);
  useEffect(() => {
    if (previous.current !== theme.value) callback();
    previous.current = theme.value;
  }, [theme.value]);
}

/** A bar with a round length, which holds at the center of the map. */
function Scale({ camera: { lat, zoom } }: { camera: Camera }) {
  const resolution = metersPerPixel(lat, zoom);
  const limit = MAX_SCALE_PIXELS * resolution;
  const unit = 10 ** Math.floor(Math.log10(limit));
  const meters = unit * ([5, 2].find((factor) => factor * unit <= limit) ?? 1);
  return (
    <small class="map-scale" style={{ width: `${meters / resolution}px` }}>
      {meters < 1e3 ? `${meters} m` : `${formatCount(meters / 1e3)} km`}
    </small>
  );
}
