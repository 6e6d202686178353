// Splits the text of the editor into statements, and finds the one at the cursor.

import { dialect } from "./language";

/** A part of the editor's text. */
export interface Span {
  from: number;
  to: number;
}

/** Returns the statements of `script`, each from its first word to its semicolon. */
export function splitStatements(script: string): Span[] {
  const statements: Span[] = [];
  let current: Span | undefined;
  // Only semicolons end a statement. The parser's recovery from an error could also end one before
  // its WHERE clause.
  const cursor = dialect.language.parser.parse(script).cursor();
  while (cursor.next()) {
    const { name, from, to, node } = cursor;
    if (node.firstChild || from === to || name.endsWith("Comment")) continue;
    if (!current && name !== ";") statements.push((current = { from, to }));
    if (current) current.to = to;
    if (name === ";") current = undefined;
  }
  return statements;
}

/**
 * Returns the statement that contains `cursor` or ends before it on the same line. Otherwise it is
 * the next one, or the last. A script of one statement is returned whole, with its comments.
 */
export function statementAt(script: string, cursor: number): Span {
  const statements = splitStatements(script);
  if (statements.length < 2) return { from: 0, to: script.length };

  const index = statements.findLastIndex(
    ({ from }, index) =>
      // Directly after a semicolon, the cursor belongs to the statement that was just typed.
      from < cursor || (from === cursor && statements[index - 1]?.to !== cursor),
  );
  const previous = statements[index];
  const isOnItsLine = previous && !script.slice(previous.to, cursor).includes("\n");
  return isOnItsLine ? previous : (statements[index + 1] ?? previous);
}
