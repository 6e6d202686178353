// SQL highlighting and completion of keywords, tables, columns, functions and placeholders.

import { type Completion, type CompletionContext, ifNotIn } from "@codemirror/autocomplete";
import { SQLDialect, sql } from "@codemirror/lang-sql";
import { systemTables } from "../../api/access";
import type { Catalog, Table } from "../../api/catalog";
import { quoteName, selectQueued } from "../../api/sql";

const KEYWORDS =
  "select from where group by order having limit offset as and or not in is like ilike between " +
  "case when then else end distinct with union all except intersect join left right full inner " +
  "cross asof match_condition on using over partition rows range preceding following unbounded " +
  "current row qualify window filter asc desc nulls cast interval exists values explain analyze " +
  "show describe create alter drop database table set if flush compact kill query user default " +
  "true false null top into fetch lateral unnest array current_date current_time current_timestamp " +
  "struct trim insert update delete attribute";

export const dialect = SQLDialect.define({
  keywords: KEYWORDS,
  types: "bigint boolean double timestamp varchar",
  specialVar: "$",
});

/** Names that the server provides in every database. */
export interface BuiltIns {
  functions: string[];
  systemTables: string[];
}

export async function loadBuiltIns(db: string, signal: AbortSignal): Promise<BuiltIns> {
  const rows = await selectQueued<Record<string, string>>({ db, sql: "SHOW FUNCTIONS" }, signal);
  return {
    functions: [...new Set(rows.map((row) => Object.values(row)[0]))],
    systemTables: systemTables.peek() ?? [],
  };
}

/** Returns a name as a person would type it: quoted only if necessary. */
export function sqlName(name: string): string {
  const isPlain = /^[a-z_][a-z0-9_]*$/.test(name) && !KEYWORDS.split(" ").includes(name);
  return isPlain ? name : quoteName(name);
}

/** Returns the editor extensions for the SQL of one database. */
export function sqlLanguage({ tables }: Catalog, builtIns?: BuiltIns) {
  const schema = {
    ...Object.fromEntries(
      tables.map((table) => [table.name.replaceAll(".", "\\."), columnsOf(table)]),
    ),
    system: Object.fromEntries((builtIns?.systemTables ?? []).map((name) => [name, []])),
  };
  const functions = (builtIns?.functions ?? []).map((label) => ({
    label,
    detail: "function",
    boost: -1,
  }));
  const placeholders = ["$from", "$to", "$bucket"].map((label) => ({
    label,
    detail: "time range",
  }));

  // The SQL package completes columns only after "table.".
  const unqualified = (context: CompletionContext) => {
    const word = context.matchBefore(/[\w$.]*/)!;
    if (word.text.includes(".") || (!word.text && !context.explicit)) return null;
    const text = context.state.doc.toString();
    const mentioned = tables.filter(({ name }) => text.includes(name));
    const columns = (mentioned.length > 0 ? mentioned : tables).flatMap(columnsOf);
    return { from: word.from, options: [...columns, ...placeholders, ...functions] };
  };
  return [
    sql({ dialect, schema, upperCaseKeywords: true }),
    dialect.language.data.of({
      autocomplete: ifNotIn(
        ["String", "QuotedIdentifier", "LineComment", "BlockComment"],
        unqualified,
      ),
    }),
  ];
}

function columnsOf(table: Table): Completion[] {
  return table.columns.map(({ name, kind, type }) => ({
    label: name,
    apply: sqlName(name),
    detail: kind === "field" ? type : kind,
    boost: 1,
  }));
}
