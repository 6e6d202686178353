// Bundles src/ and static/ into dist/, which is committed and embedded in the server.
//
// dist/SHA256SUMS lists the hashes of all inputs and outputs, so that a test can detect a stale
// bundle without Node. dist/LICENSES.txt has the licenses of the bundled packages.

import { createHash } from "node:crypto";
import { cpSync, readdirSync, readFileSync, rmSync, statSync, writeFileSync } from "node:fs";
import { build } from "esbuild";

rmSync("dist", { recursive: true, force: true });
cpSync("static", "dist", { recursive: true });
const { metafile } = await build({
  entryPoints: [
    { in: "src/main.tsx", out: "console" },
    { in: "src/styles/index.css", out: "console" },
  ],
  outdir: "dist",
  bundle: true,
  minify: true,
  format: "esm",
  target: ["chrome120", "firefox124", "safari17.4"],
  metafile: true,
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
