// Turns the choices of the "Create an alert" dialog into a `CREATE ALERT` statement.

import { quoteName, quoteText } from "../../api/sql";
import { sqlName } from "../query/language";
import type { Source } from "./queries";

const EVALUATION_INTERVAL = "30s";

/** The chart that an alert is created from. */
export interface AlertSubject {
  source: Source;
  field: string;
  splitTags: string[];
}

/** The values of the dialog's controls. */
export interface AlertDraft {
  /** Empty for the default name. */
  name: string;
  /** "above", "below" or "silent". */
  condition: string;
  /** "device" or "all". */
  scope: string;
  /** "series" compares each line of the chart with the threshold, and "device" only the newest. */
  grouping: string;
  threshold: string;
  /** Time for which the threshold must be crossed, or empty. */
  delay: string;
  /** Time without data after which a device is silent. */
  silence: string;
  /** Empty for no notifications. */
  target: string;
}

/** Returns a name such as `fridge_temp_above_8` or `fridge_silent_f1`. */
export function defaultName(
  { source, field }: AlertSubject,
  { condition, threshold, scope }: AlertDraft,
): string {
  const rule =
    condition === "silent" ? [condition] : [field, condition, threshold.replace(/^-/, "minus ")];
  const words = [source.table, ...rule, scope === "device" ? source.device : ""].join(" ");
  return words
    .toLowerCase()
    .match(/[\p{L}\p{N}]+/gu)!
    .join("_");
}

/** Returns the statement that creates the alert. */
export function createAlertSql(subject: AlertSubject, draft: AlertDraft): string {
  const name = quoteName(draft.name.trim() || defaultName(subject, draft));
  const delay = draft.delay && draft.condition !== "silent" ? ` FOR ${quoteText(draft.delay)}` : "";
  const notify = draft.target.trim() ? ` NOTIFY ${quoteName(draft.target.trim())}` : "";
  return `CREATE ALERT ${name}
EVERY '${EVALUATION_INTERVAL}'${delay}${notify} AS
${conditionSql(subject, draft)}`;
}

/** Returns the alert's query. It has no time range, so a device that goes silent keeps firing. */
function conditionSql({ source, field, splitTags }: AlertSubject, draft: AlertDraft): string {
  const device = sqlName(source.routingTag);
  const filter = draft.scope === "device" ? ` WHERE ${device} = ${quoteText(source.device)}` : "";
  const from = `FROM ${sqlName(source.table)}${filter}`;
  if (draft.condition === "silent") {
    return `SELECT ${device}, max(time) AS last_seen
${from}
GROUP BY ${device}
HAVING max(time) < now() - INTERVAL ${quoteText(draft.silence)}`;
  }

  const keys = [device, ...(draft.grouping === "series" ? splitTags.map(sqlName) : [])].join(", ");
  const last = `last(${sqlName(field)}, time)`;
  return `SELECT ${keys}, ${last} AS ${sqlName(field)}
${from}
GROUP BY ${keys}
HAVING ${last} ${draft.condition === "above" ? ">" : "<"} ${draft.threshold || "…"}`;
}
