// The live map of the cluster: nodes grouped by role, and a matrix of shards and their replicas.

import { formatBytes, formatCompact, formatDuration } from "../../ui/format";
import { Badge, Scroller, type Tone } from "../../ui/layout";
import { downNodes, type Move, type Node, replicaLag, type Shard, shardState } from "./topology";

const NODE_TONES: Record<Node["state"], Tone> = { ready: "good", draining: "warning", down: "bad" };
const SHARD_TONES = { Healthy: "good", "Under-replicated": "warning", "No leader": "bad" } as const;

export function NodeMap({ nodes, shards }: { nodes: Node[]; shards: Shard[] }) {
  const roles = [...new Set(nodes.map((node) => node.roles))].sort();
  return (
    <div class="node-map">
      {roles.map((role) => (
        <div key={role}>
          <h3>{role.replaceAll(",", " · ")}</h3>
          <ul>
            {nodes
              .filter((node) => node.roles === role)
              .map((node) => (
                <NodeTile key={node.node_id} node={node} shards={shards} />
              ))}
          </ul>
        </div>
      ))}
    </div>
  );
}

function NodeTile({ node, shards }: { node: Node; shards: Shard[] }) {
  const { node_id: name, state, started } = node;
  const uptimeMs = started ? Date.now() - Date.parse(started) : 0;
  const led = shards.filter(({ leader }) => leader === name).length;
  return (
    <li class={`node ${state}`} aria-label={name} title={`Version ${node.version}`}>
      <b>{name}</b>
      <Badge tone={NODE_TONES[state]}>{state}</Badge>
      <small class="muted">
        {node.http}
        <br />
        {state === "down" ? "not responding" : `up ${formatDuration(Math.max(1e3, uptimeMs))}`}
        {state !== "down" && node.roles.includes("storage") && ` · leads ${led}`}
      </small>
    </li>
  );
}

export function ShardMap({
  nodes,
  shards,
  moves,
}: {
  nodes: Node[];
  shards: Shard[];
  moves: Move[];
}) {
  const down = downNodes(nodes);
  const storage = nodes
    .filter(({ roles }) => roles.includes("storage"))
    .map(({ node_id }) => node_id);
  const hosts = [
    ...new Set([...storage, ...shards.flatMap(({ replicas }) => replicas.split(","))]),
  ].filter(Boolean);
  return (
    <Scroller label="Shards">
      <table class="list shard-map">
        <thead>
          <tr>
            <th>Shard</th>
            <th>State</th>
            {hosts.map((host) => (
              <th>{host}</th>
            ))}
            <th class="number">WAL</th>
          </tr>
        </thead>
        <tbody>
          {shards.map((shard) => {
            const state = shardState(shard, down);
            const move = moves.find(({ shard_id }) => shard_id === shard.shard_id);
            return (
              <tr key={shard.shard_id}>
                <td>
                  <b>{shard.shard_id}</b>
                </td>
                <td>
                  <Badge tone={SHARD_TONES[state]}>{state}</Badge>
                  {move && (
                    <small class="muted">{move.kind === "split" ? "Splitting" : "Moving"}</small>
                  )}
                  {shard.stopped && <small class="wrap">{shard.stopped}</small>}
                </td>
                {hosts.map((host) => (
                  <td>
                    <Replica shard={shard} host={host} isDown={down.has(host)} move={move} />
                  </td>
                ))}
                <td
                  class="number"
                  title={`${formatCompact(Number(shard.rows_in_memory))} rows in memory`}
                >
                  {formatBytes(Number(shard.wal_bytes))}
                </td>
              </tr>
            );
          })}
        </tbody>
      </table>
    </Scroller>
  );
}

/** The role of `host` in a shard, if it has one. */
function Replica({
  shard,
  host,
  isDown,
  move,
}: {
  shard: Shard;
  host: string;
  isDown: boolean;
  move?: Move;
}) {
  const isIn = (list = "") => list.split(",").includes(host);
  const isChanging = move?.kind === "move" && isIn(move.from_nodes) !== isIn(move.to_nodes);
  if (!isIn(shard.replicas) && !isChanging) return null;
  if (isDown) return <span class="replica down">Down</span>;
  if (isChanging)
    return <span class="replica moving">{isIn(move.to_nodes) ? "Joining" : "Leaving"}</span>;
  if (shard.leader === host) return <span class="replica leader">Leader</span>;
  const lag = replicaLag(shard, host);
  return (
    <span class="replica" title="A follower, and the number of log entries that it lacks">
      {lag === undefined ? "Follower" : `Lag ${formatCompact(lag)}`}
    </span>
  );
}
