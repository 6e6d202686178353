// Ready-made client code for this node and database. It reads the token from the environment, and
// never contains it.

import { useRef, useState } from "preact/hooks";
import { token } from "../../api/http";
import { CopyButton, Segmented } from "../../ui/controls";
import { Card } from "../../ui/layout";

function snippets(db: string, routingTag: string, hasAuth: boolean): Record<string, string> {
  const url = new URL(".", location.href).href.replace(/\/$/, "");
  const line = `sensor,${routingTag}=kitchen celsius=21.5`;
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
  ${quote(routingTag)} = "kitchen"

[[outputs.influxdb_v2]]
  urls = [${quote(url)}]
  bucket = ${quote(db)}
  organization = "any"
  token = "${hasAuth ? "${ALLUVIUM_TOKEN}" : "any"}"`,
  };
}

export function Snippets({ db, routingTag }: { db: string; routingTag: string }) {
  const [client, setClient] = useState("curl");
  const code = useRef<HTMLPreElement>(null);
  const all = snippets(db, routingTag, token.value !== null);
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
