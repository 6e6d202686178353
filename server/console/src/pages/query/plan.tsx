// The result of EXPLAIN or EXPLAIN ANALYZE as a tree of operators, with their rows and CPU time.

import type { Result } from "../../api/sql";
import { Scroller } from "../../ui/layout";

const UNIT_NS: Record<string, number> = { ns: 1, µs: 1e3, ms: 1e6, s: 1e9 };

interface Operator {
  name: string;
  detail: string;
  metrics: string;
  rows?: string;
  time?: string;
  timeNs: number;
  children: Operator[];
}

export function isPlan({ columns }: Result): boolean {
  return columns.join() === "plan_type,plan";
}

export function Plan({ result }: { result: Result }) {
  return (
    <Scroller label="Plan">
      {result.rows.map(([title, text]) => {
        const { roots, maxNs } = parse(text ?? "");
        return (
          <>
            <div class="card-header">
              <h2>{title}</h2>
              <span class="muted">Rows flow upwards. Click an operator for its details.</span>
            </div>
            <div class="plan">
              <Operators operators={roots} maxNs={maxNs} />
            </div>
          </>
        );
      })}
    </Scroller>
  );
}

function Operators({ operators, maxNs }: { operators: Operator[]; maxNs: number }) {
  return (
    <ul>
      {operators.map(({ name, detail, metrics, rows, time, timeNs, children }) => (
        <li>
          <details>
            <summary>
              <b>{name}</b>
              <code class="muted">{detail}</code>
              {rows && <span class="plan-figure">{rows} rows</span>}
              {time && <span class="plan-figure">{time}</span>}
              {time && (
                <span class="meter">
                  <span style={{ width: `${(100 * timeNs) / maxNs}%` }} />
                </span>
              )}
            </summary>
            <pre>{`${detail}\n${metrics}`.trim()}</pre>
          </details>
          {children.length > 0 && <Operators operators={children} maxNs={maxNs} />}
        </li>
      ))}
    </ul>
  );
}

/** Parses DataFusion's plan text, in which indentation gives the depth of an operator. */
function parse(text: string): { roots: Operator[]; maxNs: number } {
  const roots: Operator[] = [];
  const ancestors = [{ indent: -1, children: roots }];
  let maxNs = 1;
  for (const line of text.split("\n")) {
    // The stages of a distributed plan are drawn in boxes, whose top edge has the stage's name.
    const indent = line.search(/[^\s│┌└─]/);
    if (indent < 0) continue;
    const isStage = line.includes("┌");
    const operator = parseOperator(line.slice(indent).replaceAll("─", ""));
    const depth = isStage ? line.indexOf("┌") : indent;
    while (ancestors.at(-1)!.indent >= depth) ancestors.pop();
    ancestors.at(-1)!.children.push(operator);
    ancestors.push({ indent: depth, children: operator.children });
    maxNs = Math.max(maxNs, operator.timeNs);
  }
  return { roots, maxNs };
}

function parseOperator(line: string): Operator {
  const [description, metrics = ""] = line.split(/,? metrics=\[(.*)\]/);
  // In a distributed plan, the input stage or the task may precede the name.
  const [, origin = "", name, detail] = description.match(
    /^(?:(\[Stage \d+\]|t\d+)(?: =>|:) )?(Stage \d+|[^:\s]*):?\s*(.*)/s,
  )!;
  const [time, amount, unit] = metrics.match(/(?<=elapsed_compute=)([\d.]+)(ns|µs|ms|s)/) ?? [];
  return {
    name,
    detail: `${origin} ${detail}`.trim(),
    metrics,
    rows: metrics.match(/output_rows=([\d.]+(?: \w)?)/)?.[1],
    time: time && `${amount} ${unit}`,
    timeNs: time ? Number(amount) * UNIT_NS[unit] : 0,
    children: [],
  };
}
