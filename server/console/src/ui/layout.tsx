// Building blocks of a page: headings, cards, figures, badges, and the loading, empty and error states.

import { CircleAlert, Code, type IconNode, Info } from "lucide";
import type { ComponentChildren } from "preact";
import { isOffline } from "../api/http";
import type { Resource } from "../state/resource";
import { linkTo } from "../state/route";
import { Button, Icon } from "./controls";

/** The meaning of a color. */
export type Tone = "good" | "warning" | "bad" | "neutral";

interface HeadedProps {
  title: ComponentChildren;
  /** Secondary text next to the title. */
  detail?: ComponentChildren;
  children?: ComponentChildren;
}

/** The heading of a page. Its children are the page's controls. */
export function PageHeader({ title, detail, children }: HeadedProps) {
  return (
    <div class="page-header">
      <div>
        <h1>{title}</h1>
        {detail && <p class="muted">{detail}</p>}
      </div>
      <div class="controls">{children}</div>
    </div>
  );
}

export function Card({
  title,
  detail,
  actions,
  children,
}: HeadedProps & { actions?: ComponentChildren }) {
  return (
    <section class="card">
      <div class="card-header">
        <h2>{title}</h2>
        <span class="muted">{detail}</span>
        <div class="controls">{actions}</div>
      </div>
      {children}
    </section>
  );
}

/** A key figure. Figures stand in a `<dl class="stats">`. */
export function Stat({
  label,
  tone,
  children,
}: {
  label: string;
  tone?: Tone;
  children: ComponentChildren;
}) {
  return (
    <div>
      <dt>{label}</dt>
      <dd class={tone}>{children}</dd>
    </div>
  );
}

export function Badge({ tone, children }: { tone: Tone; children: ComponentChildren }) {
  return <span class={`badge ${tone}`}>{children}</span>;
}

/** A link that opens the query of a chart or table on the Query page. */
export function OpenAsSql({ sql, view = "chart" }: { sql: string; view?: "chart" | "table" }) {
  return (
    <a class="button quiet" title="Open as SQL" href={linkTo("query", { q: sql, view })}>
      <Icon of={Code} />
      Open as SQL
    </a>
  );
}

/** A region that scrolls, also from the keyboard. */
export function Scroller({ label, children }: { label: string; children: ComponentChildren }) {
  return (
    <div class="scroller" role="region" aria-label={label} tabIndex={0}>
      {children}
    </div>
  );
}

/** Explains why there is nothing to show. Its children lead to the next step. */
export function Empty({ icon, title, detail, children }: HeadedProps & { icon?: IconNode }) {
  return (
    <div class="empty">
      {icon && (
        <span class="empty-icon">
          <Icon of={icon} />
        </span>
      )}
      <strong>{title}</strong>
      {detail && <p class="muted">{detail}</p>}
      {children && <div class="controls">{children}</div>}
    </div>
  );
}

export function Notice({ tone, children }: { tone?: Tone; children: ComponentChildren }) {
  return (
    <div class={`notice ${tone ?? ""}`} role="status">
      <Icon of={Info} />
      <span>{children}</span>
    </div>
  );
}

export function ErrorNotice({ error, onRetry }: { error: Error; onRetry?: () => void }) {
  return (
    <div class="notice bad" role="alert">
      <Icon of={CircleAlert} />
      <span>{error.message}</span>
      {onRetry && <Button onClick={onRetry}>Retry</Button>}
    </div>
  );
}

export function Loading() {
  return (
    <div class="empty" role="status" aria-label="Loading">
      <span class="spinner" />
    </div>
  );
}

/** Shows the data of a resource through `children`, and its loading and error states. */
export function Loaded<T>({
  resource,
  children,
}: {
  resource: Resource<T>;
  children: (data: T) => ComponentChildren;
}) {
  const { data, error, reload } = resource;
  // The connection banner already explains why data is not refreshed.
  const isExplained = isOffline.value && data !== undefined;
  return (
    <>
      {error && !isExplained && <ErrorNotice error={error} onRetry={reload} />}
      {data !== undefined ? children(data) : !error && <Loading />}
    </>
  );
}
