// A hook that delays a value while the user is typing.

import { useEffect, useState } from "preact/hooks";

/** Time without typing after which a search starts. */
export const SEARCH_DELAY_MS = 250;

/** Returns the last `value` that has stayed the same for {@link SEARCH_DELAY_MS}. */
export function useDebounced(value: string): string {
  const [settled, setSettled] = useState(value);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(value), SEARCH_DELAY_MS);
    return () => clearTimeout(timer);
  }, [value]);
  return settled;
}
