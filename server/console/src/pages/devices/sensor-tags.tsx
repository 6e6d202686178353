// Asks which tags separate the sensors of a device. The schema cannot tell such a tag from one that
// changes over time. The answer for each table is kept in this browser.

import { signal } from "@preact/signals";

const ANSWERS_KEY = "alluvium.sensor-tags";

const answers = signal<Record<string, string[]>>(
  JSON.parse(localStorage.getItem(ANSWERS_KEY) ?? "{}"),
);

/** Returns those of `tags` that the user has chosen, or undefined if there is no answer yet. */
export function chosenSensorTags(db: string, table: string, tags: string[]): string[] | undefined {
  return answers.value[JSON.stringify([db, table])]?.filter((tag) => tags.includes(tag));
}

export function chooseSensorTags(db: string, table: string, tags: string[]) {
  answers.value = { ...answers.value, [JSON.stringify([db, table])]: tags };
  localStorage.setItem(ANSWERS_KEY, JSON.stringify(answers.value));
}

interface SensorTagsProps {
  tags: string[];
  chosen: string[];
  onChange: (chosen: string[]) => void;
}

export function SensorTags({ tags, chosen, onChange }: SensorTagsProps) {
  const question = "Which tags separate a device’s sensors?";
  const toggle = (tag: string) =>
    onChange(tags.filter((other) => chosen.includes(other) !== (other === tag)));
  return (
    <div class="sensor-tags" role="group" aria-label={question}>
      <span>{question}</span>
      {tags.map((tag) => (
        <label key={tag} class="checkbox">
          <input type="checkbox" checked={chosen.includes(tag)} onChange={() => toggle(tag)} />
          {tag}
        </label>
      ))}
    </div>
  );
}
