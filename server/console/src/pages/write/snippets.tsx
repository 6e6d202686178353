// Ready-made client code for this node and database. It reads the token from the environment, and
// never contains it.

import { useRef, useState } from "preact/hooks";
import { type Catalog, deviceTagOf } from "../../api/catalog";
import { token } from "../../api/http";
import { CopyButton, Segmented } from "../../ui/controls";
import { Card } from "../../ui/layout";

/** The table that examples write to. */
export const EXAMPLE_TABLE = "sensor";

/** Returns the start of a line of the example device, up to its fields. */
export function exampleSeries(deviceTag: string): string {
  return `${EXAMPLE_TABLE},${deviceTag.replace(/[ ,=]/g, "\\$&")}=kitchen`;
}

function snippets(db: string, deviceTag: string, hasAuth: boolean): Record<string, string> {
  const url = new URL(".", location.href).href.replace(/\/$/, "");
  const line = `${exampleSeries(deviceTag)} celsius=21.5`;
  const shell = (text: string) => `'${text.replaceAll("'", "'\\''")}'`;
  // A JSON string is also valid in Python and TOML.
  const quote = JSON.stringify;
  return {
    curl: [
      `curl ${shell(`${url}/write?db=${encodeURIComponent(db)}`)}`,
      ...(hasAuth ? ['--header "Authorization: Bearer $ALLUVIUM_TOKEN"'] : []),
      `--data-binary ${shell(line)}`,
    ].join(" \\\n  "),
    Python: `# pip install influxdb-client
${hasAuth ? "import os\n" : ""}from influxdb_client import InfluxDBClient
from influxdb_client.client.write_api import SYNCHRONOUS

token = ${hasAuth ? 'os.environ["ALLUVIUM_TOKEN"]' : '"any"'}
line = ${quote(line)}
with InfluxDBClient(${quote(url)}, token, org="any") as client:
    client.write_api(SYNCHRONOUS).write(${quote(db)}, record=line)`,
    Telegraf: `[global_tags]
  ${quote(deviceTag)} = "kitchen"

[[outputs.influxdb_v2]]
  urls = [${quote(url)}]
  bucket = ${quote(db)}
  organization = "any"
  token = "${hasAuth ? "${ALLUVIUM_TOKEN}" : "any"}"`,
  };
}

export function Snippets({ db, catalog }: { db: string; catalog?: Catalog }) {
  const [client, setClient] = useState("curl");
  const code = useRef<HTMLPreElement>(null);
  const all = snippets(db, deviceTagOf(catalog, EXAMPLE_TABLE), token.value !== null);
  return (
    <Card
      title="From your code"
      actions={
        <>
          <Segmented
            label="Client"
            options={Object.keys(all).map((name) => [name, name])}
            value={client}
            onChange={setClient}
          />
          <CopyButton source={() => code.current!} />
        </>
      }
    >
      <pre class="snippet" ref={code} tabIndex={0}>
        {all[client]}
      </pre>
    </Card>
  );
}
