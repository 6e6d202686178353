// The page and its state, kept in the URL's fragment: `#/query?db=home&q=SELECT+1&range=6h`.
// A fragment is never sent to a server, and reloading or sharing the URL restores the view.

import { signal } from "@preact/signals";

/** Parameters of a route. In a change, `undefined` and the empty string remove one. */
export type Params = Record<string, string | undefined>;

/** Parameters that carry over to other pages. */
const SHARED_PARAMS = ["db", "range", "from", "to", "refresh"];

function parse() {
  const [, page = "", query = ""] = location.hash.match(/^#\/([^?]*)\??(.*)/) ?? [];
  return { page, params: Object.fromEntries(new URLSearchParams(query)) as Params };
}

/** The current page and its parameters. */
export const route = signal(parse());
addEventListener("hashchange", () => (route.value = parse()));

/** Returns whether the URL still names `page`. After a click, it changes before `route` does. */
export function isCurrentPage(page: string): boolean {
  return parse().page === page;
}

/** Returns the link to `page` with the shared parameters and `params`. */
export function linkTo(page: string, params: Params = {}): string {
  const shared = Object.fromEntries(SHARED_PARAMS.map((name) => [name, route.value.params[name]]));
  const entries = Object.entries({ ...shared, ...params }).filter(([, value]) => value);
  return `#/${page}?${new URLSearchParams(entries as [string, string][])}`;
}

/** Opens a link. With "replace", the Back button skips the current view. */
export function navigate(link: string, mode: "push" | "replace" = "push") {
  if (link === location.hash) return;
  history[`${mode}State`](null, "", link);
  route.value = parse();
}

/** Changes some parameters of the current page. */
export function setParams(changes: Params, mode: "push" | "replace" = "push") {
  const { page, params } = route.value;
  navigate(linkTo(page, { ...params, ...changes }), mode);
}
