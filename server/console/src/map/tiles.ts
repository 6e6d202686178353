// The images of the configured tile server.
//
// Leaflet's own tile layer cancels a request by loading a `data:` URL, which the security policy
// forbids.

import * as L from "leaflet";

export function createTileLayer(template: string): L.GridLayer {
  class TileLayer extends L.GridLayer {
    createTile({ x, y, z }: L.Coords, done: L.DoneCallback) {
      const image = document.createElement("img");
      image.alt = "";
      // Public tile servers reject a request without a Referer.
      image.referrerPolicy = "origin";
      image.onload = () => done(undefined, image);
      // A tile that fails stays hidden, and the outlines show through.
      image.onerror = () => done(new Error("tile failed to load"), image);
      image.src = template
        .replaceAll("{z}", String(z))
        .replaceAll("{x}", String(x))
        .replaceAll("{y}", String(y))
        .replaceAll("{-y}", String(2 ** z - 1 - y))
        .replaceAll("{r}", L.Browser.retina ? "@2x" : "");
      return image;
    }
  }
  return new TileLayer({ className: "map-tiles", zIndex: 2 });
}
