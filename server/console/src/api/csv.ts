// Incremental parser for the server's CSV. Values stay text, so nanosecond times and 64-bit integers
// are exact. General CSV libraries lose the difference between NULL (empty) and "" (quoted).

/** A value as the server formatted it, or NULL. */
export type Cell = string | null;

/** Parses a stream of chunks, which may end anywhere. */
export class CsvParser {
  #pending = "";

  /** Returns the rows that `chunk` completes. */
  push(chunk: string): Cell[][] {
    const text = this.#pending + chunk;
    const rows: Cell[][] = [];
    let row: Cell[] = [];
    let rowStart = 0;
    for (let start = 0, end; (end = fieldEnd(text, start)) >= 0; start = end + 1) {
      row.push(unquote(text.slice(start, end)));
      if (text[end] === "\n") {
        rows.push(row);
        row = [];
        rowStart = end + 1;
      }
    }
    this.#pending = text.slice(rowStart);
    return rows;
  }
}

/** Returns the index of the comma or newline after the field at `start`, or -1 if it is incomplete. */
function fieldEnd(text: string, start: number): number {
  let isQuoted = false;
  for (let index = start; index < text.length; index++) {
    const character = text[index];
    if (character === '"') isQuoted = !isQuoted;
    else if (!isQuoted && (character === "," || character === "\n")) return index;
  }
  return -1;
}

function unquote(field: string): Cell {
  if (field === "") return null;
  return field[0] === '"' ? field.slice(1, -1).replaceAll('""', '"') : field;
}
