// The overview of an empty database. It shows how to send a point, and waits for it.

import { useEffect } from "preact/hooks";
import type { Catalog } from "../../api/catalog";
import { linkTo } from "../../state/route";
import { PageHeader } from "../../ui/layout";
import { RejectedLines } from "../write/rejected";
import { Snippets } from "../write/snippets";
import { LISTED_ROWS } from "./queries";

const POLL_INTERVAL_MS = 2_000;

export function FirstPoint({
  catalog,
  reloadCatalog,
}: {
  catalog: Catalog;
  reloadCatalog: () => void;
}) {
  const { db } = catalog;
  // Each loaded catalog starts one timer, so a slow load is never aborted by the next.
  useEffect(() => {
    const timer = setTimeout(() => document.hidden || reloadCatalog(), POLL_INTERVAL_MS);
    document.addEventListener("visibilitychange", reloadCatalog);
    return () => {
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", reloadCatalog);
    };
  }, [catalog]);

  return (
    <div class="page first-point">
      <PageHeader
        title="Send your first point"
        detail={
          <>
            The database “{db}” has no points. Run the code below, and the device appears here. For
            a simulated fleet, run <code>alluvium demo</code>.
          </>
        }
      >
        <a class="button primary" href={linkTo("write")}>
          Write from the browser
        </a>
      </PageHeader>
      <Snippets db={db} catalog={catalog} />
      <RejectedLines db={db} limit={LISTED_ROWS} />
    </div>
  );
}
