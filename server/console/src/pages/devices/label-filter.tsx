// The filters of the device list by tags and attributes. Each is `where.LABEL=VALUE` in the URL.

import { ListFilter, X } from "lucide";
import { useState } from "preact/hooks";
import { selectQueued } from "../../api/sql";
import { useDebounced } from "../../state/debounce";
import { useResource } from "../../state/resource";
import { route, setParams } from "../../state/route";
import { Button, Icon, Select } from "../../ui/controls";
import { type LabelSet, suggestionsQuery } from "./labels";

const PREFIX = "where.";

/** Returns the filters in the URL, as pairs of label and value. */
export function selectedFilters(): [string, string][] {
  return Object.entries(route.value.params).flatMap(([key, value]) =>
    key.startsWith(PREFIX) && value ? [[key.slice(PREFIX.length), value]] : [],
  );
}

/** Sets the filter of a label, or removes it if there is no `value`. */
export function setFilter(name: string, value?: string) {
  setParams({ [PREFIX + name]: value, page: undefined });
}

export function LabelFilters({ db, labels }: { db: string; labels: LabelSet }) {
  const [name, setName] = useState("");
  const filters = selectedFilters();
  if (labels.labels.length === 0 && filters.length === 0) return null;

  const options = labels.labels.map(({ name }): [string, string] => [name, name]);
  return (
    <div class="card-header label-filters">
      <Select
        icon={ListFilter}
        label="Filter by tag or attribute"
        options={[["", "Filter by…"], ...options]}
        value={name}
        onChange={setName}
      />
      {name && (
        <ValueForm key={name} db={db} labels={labels} name={name} onDone={() => setName("")} />
      )}
      {filters.map(([name, value]) => (
        <button
          key={name}
          type="button"
          class="chip"
          aria-label={`Remove the filter ${name} ${value}`}
          onClick={() => setFilter(name)}
        >
          <span>
            <span class="muted">{name}</span> {value}
          </span>
          <Icon of={X} />
        </button>
      ))}
    </div>
  );
}

interface ValueFormProps {
  db: string;
  labels: LabelSet;
  name: string;
  onDone: () => void;
}

/** A text box for the value of the label `name`, which suggests the most common ones. */
function ValueForm({ db, labels, name, onDone }: ValueFormProps) {
  const [text, setText] = useState("");
  const query = suggestionsQuery(labels, name, useDebounced(text));
  const { data: suggestions } = useResource(
    (signal) => selectQueued<{ value: string }>({ db, ...query }, signal),
    [db, query],
  );

  const submit = (event: Event) => {
    event.preventDefault();
    setFilter(name, text);
    onDone();
  };
  return (
    <form onSubmit={submit}>
      <input
        aria-label={`Value of ${name}`}
        placeholder="Value"
        list="label-values"
        required
        autocomplete="off"
        spellcheck={false}
        value={text}
        onInput={(event) => setText(event.currentTarget.value)}
      />
      <datalist id="label-values">
        {suggestions?.map(({ value }) => (
          <option key={value} value={value} />
        ))}
      </datalist>
      <Button type="submit">Apply</Button>
    </form>
  );
}
