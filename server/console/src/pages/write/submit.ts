// Writes pasted line protocol, and derives the outcome of each line from the response.

import { ApiError, type ErrorBody, request } from "../../api/http";

/** The server names at most this many rejected lines, so no more outcomes are certain. */
const MAX_LISTED_LINES = 1_000;

export interface WriteOutcome {
  stored: number;
  rejected: number;
  /** The first lines, without blank lines and comments. A stored line has no `error`. */
  lines: { number: number; text: string; error?: string }[];
}

/**
 * Writes `body` to `db`.
 *
 * @throws if the request failed as a whole. Rejected lines are part of the outcome.
 */
export async function submitLines(
  db: string,
  precision: string,
  body: string,
): Promise<WriteOutcome> {
  let failure: ErrorBody | undefined;
  try {
    await request("api/v3/write_lp", { db, precision }, { method: "POST", body });
  } catch (error) {
    if (!(error instanceof ApiError) || !error.body.rejected_lines) throw error;
    failure = error.body;
  }
  const errors = new Map(failure?.data?.map((line) => [line.line_number, line.error_message]));
  const lines = body
    .split("\n")
    .map((text, index) => ({ number: index + 1, text, error: errors.get(index + 1) }))
    .filter(({ text }) => !/^\s*(#|$)/.test(text));
  const rejected = failure?.rejected_lines ?? 0;
  return { stored: lines.length - rejected, rejected, lines: lines.slice(0, MAX_LISTED_LINES) };
}
