// Live rows from `/api/v1/tail`. `EventSource` is not used, because it cannot send a token in a header.

import { request } from "./http";

/**
 * Calls `onChange` when the subscription starts, and whenever rows of a device or a gap arrive.
 * Returns when the stream ends. One stream covers all tables, because a browser opens only six
 * connections to a node.
 */
export async function watchRows(
  db: string,
  tag: string,
  onChange: () => void,
  signal: AbortSignal,
) {
  const response = await request("api/v1/tail", { db, table: "*", tag }, { signal });
  const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
  onChange();

  let incomplete = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (incomplete + chunk.value).split("\n");
    incomplete = lines.pop()!;
    if (lines.some((line) => line.startsWith("data:"))) onChange();
  }
}
