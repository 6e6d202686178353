// Reloads the parts of a device's page when its rows arrive. The charts show averages, anomalies and
// forecasts that the server computes, so a row causes a query and is not drawn itself.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { watchRows } from "../api/tail";
import type { Resource } from "./resource";

const RECONNECT_MS = 3_000;
const MIN_PAUSE_MS = 500;
/** The pause after a load as a multiple of its duration, which limits the load on the server. */
const PAUSE_FACTOR = 5;

/** Number of times that the watched device may have changed. */
let changes = 0;

/**
 * Watches the rows that have one of `tags`, each given as `NAME=VALUE`, while the tab is visible.
 * Returns the failure, if any.
 */
export function useLiveRows(db: string, tags: string[], isEnabled: boolean): Error | undefined {
  const [error, setError] = useState<Error>();
  const isActive = useIsVisible() && isEnabled;

  useEffect(() => {
    if (!isActive) return;
    const controller = new AbortController();
    const { signal } = controller;
    const onChange = () => {
      changes++;
      setError(undefined);
    };
    const watch = async (tag: string) => {
      while (!signal.aborted) {
        await watchRows(db, tag, onChange, signal).catch(
          (error) => signal.aborted || setError(error),
        );
        await new Promise((resolve) => setTimeout(resolve, RECONNECT_MS));
      }
    };
    for (const tag of tags) void watch(tag);
    return () => controller.abort();
  }, [db, JSON.stringify(tags), isActive]);

  return isActive ? error : undefined;
}

/** Reloads `resource` if {@link useLiveRows} has received rows since its last load began. */
export function useLiveReload({
  isLoading,
  reload,
}: Pick<Resource<unknown>, "isLoading" | "reload">) {
  const loadedChanges = useRef(changes);
  const startedAt = useRef(performance.now());

  // A plain effect could miss the start of a load that ends within one frame.
  useLayoutEffect(() => {
    if (isLoading) {
      startedAt.current = performance.now();
      return;
    }
    const check = () => {
      if (loadedChanges.current !== changes) reload();
      loadedChanges.current = changes;
      timer = setTimeout(check, MIN_PAUSE_MS);
    };
    const durationMs = performance.now() - startedAt.current;
    let timer = setTimeout(check, Math.max(MIN_PAUSE_MS, PAUSE_FACTOR * durationMs));
    return () => clearTimeout(timer);
  }, [isLoading]);
}

function useIsVisible(): boolean {
  const [isVisible, setVisible] = useState(!document.hidden);
  useEffect(() => {
    const update = () => setVisible(!document.hidden);
    document.addEventListener("visibilitychange", update);
    return () => document.removeEventListener("visibilitychange", update);
  }, []);
  return isVisible;
}
