// The markers of a map. Their texts are untrusted, and reach the page only as text and attributes.

import * as L from "leaflet";
import type { Marker } from "./types";

interface DrawnMarker {
  marker: Marker;
  element: HTMLElement;
  layer: L.Marker;
}

export class MarkerLayer {
  #drawn = new Map<string, DrawnMarker>();

  constructor(private readonly map: L.Map) {}

  /** Replaces all markers, and reuses the elements of those whose key remains. */
  replace(markers: Marker[]) {
    const keys = new Set(markers.map(({ key }) => key));
    for (const [key, { layer }] of this.#drawn) {
      if (keys.has(key)) continue;
      layer.remove();
      this.#drawn.delete(key);
    }

    for (const marker of markers) {
      const drawn = this.#drawn.get(marker.key) ?? this.#add(marker);
      drawn.marker = marker;
      describe(drawn.element, marker);
    }
    this.moveIntoView();
  }

  /** Places each marker in the copy of the world that is nearest to the center of the map. */
  moveIntoView() {
    const center = this.map.getCenter().lng;
    for (const { marker, layer } of this.#drawn.values()) {
      layer.setLatLng([marker.lat, marker.lon + 360 * Math.round((center - marker.lon) / 360)]);
    }
  }

  #add(marker: Marker): DrawnMarker {
    const element = document.createElement(marker.href ? "a" : marker.onClick ? "button" : "span");
    if (!marker.href && !marker.onClick) element.role = "img";
    // A drag that starts on a link would follow it.
    L.DomEvent.disableClickPropagation(element);

    const layer = L.marker([marker.lat, marker.lon], {
      icon: L.divIcon({ html: element, className: "", iconSize: [0, 0] }),
      keyboard: false,
      autoPanOnFocus: false,
      riseOnHover: true,
      zIndexOffset: marker.kind === "start" ? -1_000 : 0,
    });
    const drawn = { marker, element, layer: layer.addTo(this.map) };
    this.#drawn.set(marker.key, drawn);
    return drawn;
  }
}

function describe(element: HTMLElement, { kind, label, text, href, onClick }: Marker) {
  element.className = `map-marker ${kind}`;
  element.ariaLabel = label;
  element.textContent = text ?? "";
  element.onclick = onClick ?? null;
  if (href) element.setAttribute("href", href);
}
