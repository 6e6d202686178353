// Bundles src/ and static/ into dist/, which is committed and embedded in the server.
//
// dist/SHA256SUMS lists the hashes of all inputs and outputs, so that a test can detect a stale
// bundle without Node. dist/LICENSES.txt has the licenses of the bundled packages.

import { createHash } from "node:crypto";
import { cpSync, readdirSync, readFileSync, rmSync, statSync, writeFileSync } from "node:fs";
import { build } from "esbuild";

rmSync("dist", { recursive: true, force: true });
cpSync("static", "dist", { recursive: true });

// Leaflet detects a browser feature by assigning markup, which Trusted Types forbid. Nothing reads
// the result.
const MARKUP_PROBE = "div.innerHTML = '<svg/>';";
const leafletWithoutProbe = {
  name: "leaflet-without-probe",
  setup(build) {
    build.onLoad({ filter: /leaflet-src\.esm\.js$/ }, ({ path }) => {
      const source = readFileSync(path, "utf8");
      if (!source.includes(MARKUP_PROBE)) throw new Error("Leaflet has changed: review the probe");
      return { contents: source.replace(MARKUP_PROBE, "") };
    });
  },
};

const { metafile } = await build({
  entryPoints: [
    { in: "src/main.tsx", out: "console" },
    { in: "src/map/index.ts", out: "map" },
    { in: "src/styles/index.css", out: "console" },
  ],
  outdir: "dist",
  bundle: true,
  minify: true,
  format: "esm",
  target: ["chrome120", "firefox124", "safari17.4"],
  metafile: true,
  alias: { leaflet: "./node_modules/leaflet/dist/leaflet-src.esm.js" },
  // Only the controls and markers of Leaflet that the console replaces have images.
  loader: { ".png": "empty" },
  plugins: [leafletWithoutProbe],
});

const packages = Object.keys(metafile.inputs).flatMap(
  (path) => path.match(/^node_modules\/(?:@[^/]+\/)?[^/]+/) ?? [],
);
const licenses = [...new Set(packages)].sort().map((directory) => {
  const file = readdirSync(directory).find((name) => /^license/i.test(name));
  return `== ${directory.replace("node_modules/", "")}\n\n${readFileSync(`${directory}/${file}`)}`;
});
writeFileSync("dist/LICENSES.txt", licenses.join("\n"));

const files = ["src", "static", "dist"]
  .flatMap((directory) =>
    readdirSync(directory, { recursive: true }).map((name) => `${directory}/${name}`),
  )
  .filter((path) => statSync(path).isFile())
  .concat("build.js", "package.json", "package-lock.json", "tsconfig.json");
const sha256 = (path) => createHash("sha256").update(readFileSync(path)).digest("hex");
writeFileSync(
  "dist/SHA256SUMS",
  files
    .sort()
    .map((path) => `${sha256(path)}  ${path}\n`)
    .join(""),
);
