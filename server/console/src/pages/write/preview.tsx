// Previews the rows that a JSON message would become, and offers its options as a template or URL.

import { Braces, CopyCheck } from "lucide";
import { useRef, useState } from "preact/hooks";
import { type Catalog, deviceTagOf } from "../../api/catalog";
import { useResource } from "../../state/resource";
import { Button, CopyButton, Segmented, Select } from "../../ui/controls";
import { formatExactTime, plural } from "../../ui/format";
import { Card, Empty, ErrorNotice, Loaded, Notice, Scroller } from "../../ui/layout";
import {
  dryRun,
  type Mapping,
  type Options,
  type Preview,
  topicTemplate,
  writeUrl,
} from "./mapping";
import { EXAMPLE_TABLE } from "./snippets";

/** The time without typing after which the preview is requested. */
const DEBOUNCE_MS = 250;

const NO_OPTIONS: Options = {
  device_key: "",
  tags: "",
  time_key: "",
  time_format: "",
  time_zone: "",
  records: "",
  samples: "",
  sample_rate: "",
  duplicates: "",
  quoted_numbers: "",
  format: "",
};

/** The option, its label and its default. */
const OPTION_FIELDS: [keyof Options, string, string][] = [
  ["device_key", "Device key", "key that names the device"],
  ["tags", "Tags", "keys, with commas"],
  ["time_key", "Time key", "time or timestamp"],
  ["time_format", "Time format", "ISO 8601 or Unix"],
  ["time_zone", "Time zone", "UTC"],
  ["records", "Records", "key of an array of rows"],
  ["samples", "Samples", "keys of arrays of readings"],
  ["sample_rate", "Sample rate", "hertz, or its key"],
  ["quoted_numbers", "Quoted numbers", "number or text"],
  ["format", "Format", "json or senml"],
];

/** What happens to rows of one message that have equal tags and time. */
const DUPLICATES: [string, string][] = [
  ["", "Reject"],
  ["overwrite", "Overwrite"],
  ["keep", "Keep"],
];

const EXAMPLE = `{
  "sent": "2026-03-01 13:00",
  "probes": [
    {"id": 1, "celsius": 21.5, "humidity": "40"},
    {"id": 2, "celsius": -18, "humidity": NaN}
  ]
}`;
const EXAMPLE_OPTIONS = {
  tags: "id",
  time_key: "sent",
  time_zone: "Europe/Vienna",
  records: "probes",
};

export function MessagePreview({ db, catalog }: { db: string; catalog?: Catalog }) {
  const [message, setMessage] = useState("");
  const [table, setTable] = useState(EXAMPLE_TABLE);
  const [topic, setTopic] = useState<string>();
  const [options, setOptions] = useState(NO_OPTIONS);
  const [isOneSeries, setOneSeries] = useState(false);
  const [transport, setTransport] = useState("mqtt");
  const isMqtt = transport === "mqtt";
  const hasOwnTags = options.device_key !== "" || options.tags !== "";
  const deviceLevel = options.device_key ? "+" : `{${deviceTagOf(catalog, table)}}`;
  const declaresOneSeries = isOneSeries && !hasOwnTags;
  const mqttTopic = topic ?? (declaresOneSeries ? "sensors" : `sensors/${deviceLevel}`);
  const mapping: Mapping = {
    db,
    table,
    topic: isMqtt ? mqttTopic : "",
    options,
    isOneSeries: declaresOneSeries,
  };

  const showExample = () => {
    setMessage(EXAMPLE);
    setOptions({ ...NO_OPTIONS, ...EXAMPLE_OPTIONS });
  };

  return (
    <div class="columns">
      <Card
        title="Preview a JSON message"
        detail="nothing is stored"
        actions={
          <>
            <Button variant="quiet" onClick={showExample}>
              Show an example
            </Button>
            <Segmented
              label="Sent by"
              options={[
                ["mqtt", "MQTT"],
                ["http", "HTTP"],
              ]}
              value={transport}
              onChange={setTransport}
            />
          </>
        }
      >
        <textarea
          class="lines"
          aria-label="JSON message"
          placeholder="Paste a message of your device"
          spellcheck={false}
          wrap="off"
          value={message}
          onInput={(event) => setMessage(event.currentTarget.value)}
        />
        <div class="mapping">
          <TextField label="Table" value={table} onChange={setTable} />
          {isMqtt && <TextField label="Topic" value={mqttTopic} onChange={setTopic} />}
          {OPTION_FIELDS.map(([name, label, placeholder]) => (
            <TextField
              key={name}
              label={label}
              placeholder={placeholder}
              value={options[name]}
              onChange={(value) => setOptions({ ...options, [name]: value })}
            />
          ))}
          <label>
            Duplicates
            <Select
              icon={CopyCheck}
              label="Duplicates"
              options={DUPLICATES}
              value={options.duplicates}
              onChange={(duplicates) => setOptions({ ...options, duplicates })}
            />
          </label>
          <label class="checkbox">
            <input
              type="checkbox"
              checked={declaresOneSeries}
              disabled={hasOwnTags}
              onChange={() => setOneSeries(!isOneSeries)}
            />
            One series, without tags
          </label>
        </div>
      </Card>
      <Card title="Rows of the message">
        {message.trim() === "" ? (
          <Empty icon={Braces} title="No message" detail="Its rows and columns appear here." />
        ) : (
          <Result mapping={mapping} message={message} isMqtt={isMqtt} />
        )}
      </Card>
    </div>
  );
}

function TextField({
  label,
  onChange,
  ...rest
}: {
  label: string;
  placeholder?: string;
  value: string;
  onChange: (value: string) => void;
}) {
  return (
    <label>
      {label}
      <input
        spellcheck={false}
        onInput={(event) => onChange(event.currentTarget.value)}
        {...rest}
      />
    </label>
  );
}

function Result({
  mapping,
  message,
  isMqtt,
}: {
  mapping: Mapping;
  message: string;
  isMqtt: boolean;
}) {
  const code = useRef<HTMLElement>(null);
  const preview = useResource(
    async (signal) => {
      await new Promise((resolve) => setTimeout(resolve, DEBOUNCE_MS));
      return dryRun(mapping, message, signal);
    },
    [mapping, message],
  );
  return (
    <>
      <div class="preview">
        <Loaded resource={preview}>{(data) => <Rows preview={data} />}</Loaded>
      </div>
      <div class="card-footer template">
        <span class="muted">{isMqtt ? "--mqtt-topic" : "POST"}</span>
        <code ref={code}>{isMqtt ? topicTemplate(mapping) : writeUrl(mapping)}</code>
        <CopyButton source={() => code.current!} />
      </div>
    </>
  );
}

function Rows({ preview }: { preview: Preview }) {
  const { columns, rows, rejected } = preview;
  const remarks = [
    preview.uses_arrival_time && "A row without a time gets its arrival time.",
    preview.merged_rows > 0 &&
      `${plural(preview.merged_rows, "row")} would merge with an earlier one: add a tag.`,
    preview.absent_values > 0 && `${plural(preview.absent_values, "value")} left out as absent.`,
    preview.row_count > rows.length &&
      `Showing ${rows.length} of ${plural(preview.row_count, "row")}.`,
  ].filter(Boolean);

  return (
    <>
      {rejected.slice(0, 3).map(({ line_number, error_message }) => (
        <ErrorNotice error={new Error(`Record ${line_number}: ${error_message}`)} />
      ))}
      {preview.warnings.map((warning) => (
        <Notice tone="warning">{warning}</Notice>
      ))}
      {remarks.length > 0 && <Notice>{remarks.join(" ")}</Notice>}
      {rows.length > 0 && (
        <Scroller label="Preview of the rows">
          <table class="list">
            <thead>
              <tr>
                {columns.map(({ name, kind, type }) => (
                  <th>
                    {name}
                    <small class="muted">{kind === "tag" ? kind : type}</small>
                  </th>
                ))}
              </tr>
            </thead>
            <tbody>
              {rows.map((row) => (
                <tr>
                  {columns.map(({ name, kind }) => (
                    <td>
                      {Object.hasOwn(row, name) &&
                        (kind === "time" ? formatExactTime : String)(String(row[name]))}
                    </td>
                  ))}
                </tr>
              ))}
            </tbody>
          </table>
        </Scroller>
      )}
    </>
  );
}
