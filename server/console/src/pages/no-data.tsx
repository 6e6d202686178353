// The state of a page whose database has no telemetry. It leads to the Write page.

import { Database } from "lucide";
import { hasScope } from "../api/access";
import { linkTo } from "../state/route";
import { Empty } from "../ui/layout";

export function NoData({ db }: { db: string }) {
  return (
    <Empty
      icon={Database}
      title={`The database “${db}” has no points`}
      detail="Tables and devices appear as soon as the first point arrives."
    >
      {!hasScope() && (
        <a class="button primary" href={linkTo("write")}>
          Write data
        </a>
      )}
    </Empty>
  );
}
