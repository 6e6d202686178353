// The nodes, shards and moves of the cluster, and the health that follows from them.
//
// Each is polled separately with stale consistency, so that a slow one does not delay the others
// and the page works without a quorum.

import { select } from "../../api/sql";
import { useResource } from "../../state/resource";
import { plural } from "../../ui/format";
import type { Tone } from "../../ui/layout";

export interface Node {
  node_id: string;
  roles: string;
  http: string;
  version: string;
  state: "ready" | "draining" | "down";
  started: string | null;
}

export interface Shard {
  shard_id: string;
  leader: string | null;
  /** Node names, separated by commas. */
  replicas: string;
  /** Lag per replica, as in `s1=0,s2=17`. */
  replica_lag_entries: string | null;
  rows_in_memory: string;
  wal_bytes: string;
  stopped: string | null;
  under_replicated: "true" | "false";
}

/** A running move or split. */
export interface Move {
  kind: "move" | "split";
  shard_id: string;
  from_nodes: string;
  to_nodes: string;
}

/** Polls a query of the system tables. */
export function useSystemRows<Row>(db: string, sql: string, intervalMs: number) {
  return useResource(
    (signal) => select<Row>({ db, sql, isStale: true }, signal),
    [db, sql],
    intervalMs,
  );
}

export function useTopology(db: string) {
  return {
    // This query is kept trivial and frequent, so that a failed node shows within two seconds.
    nodes: useSystemRows<Node>(db, "SELECT * FROM system.nodes WHERE state <> 'gone'", 300),
    shards: useSystemRows<Shard>(db, "SELECT * FROM system.shards ORDER BY shard_id", 1_000),
    moves: useSystemRows<Move>(db, "SELECT * FROM system.moves WHERE state = 'running'", 2_000),
  };
}

/** Returns the number of log entries that the replica on `node` lacks, if its leader reported it. */
export function replicaLag(shard: Shard, node: string): number | undefined {
  const entry = shard.replica_lag_entries?.split(",").find((entry) => entry.startsWith(`${node}=`));
  return entry === undefined ? undefined : Number(entry.slice(node.length + 1));
}

/** Classifies a shard. Nodes that are `down` count at once, before the shard's leader notices. */
export function shardState(
  shard: Shard,
  down: Set<string>,
): "Healthy" | "Under-replicated" | "No leader" {
  if (shard.leader === null || down.has(shard.leader)) return "No leader";
  const hasLostReplica =
    shard.stopped !== null || shard.replicas.split(",").some((node) => down.has(node));
  return hasLostReplica || shard.under_replicated === "true" ? "Under-replicated" : "Healthy";
}

export function downNodes(nodes: Node[]): Set<string> {
  return new Set(nodes.filter(({ state }) => state === "down").map(({ node_id }) => node_id));
}

export interface Health {
  tone: Tone;
  title: string;
  detail: string;
  down: number;
  underReplicated: number;
  leaderless: number;
}

export function assessHealth(nodes: Node[], shards: Shard[]): Health {
  const down = downNodes(nodes);
  const count = (state: string) =>
    shards.filter((shard) => shardState(shard, down) === state).length;
  const counts = {
    down: down.size,
    underReplicated: shards.length - count("Healthy"),
    leaderless: count("No leader"),
  };
  const causes =
    down.size > 0 ? `${[...down].join(", ")} ${down.size > 1 ? "are" : "is"} down. ` : "";
  if (counts.leaderless > 0) {
    const detail = `${causes}Reads and writes wait for a leader on ${plural(counts.leaderless, "shard")}.`;
    return { ...counts, tone: "bad", title: "Unavailable", detail };
  }
  if (down.size > 0 || counts.underReplicated > 0) {
    const detail = `${causes}Every shard has a leader and serves reads and writes.`;
    return { ...counts, tone: "warning", title: "Degraded", detail };
  }
  return {
    ...counts,
    tone: "good",
    title: "Healthy",
    detail: "All nodes are up, and every shard has a leader and all its replicas.",
  };
}
