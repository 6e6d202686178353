// A hook that loads data for a component, with cancellation, polling and reloading after an outage.

import { useEffect, useRef, useState } from "preact/hooks";
import { reconnections } from "../api/http";

/** The state of a load. After a failed reload, it has both the old data and the error. */
export interface Resource<T> {
  data?: T;
  error?: Error;
  isLoading: boolean;
  /** Loads again, and keeps the current data meanwhile. */
  reload(): void;
  /** Aborts the load and stops polling until the next reload. */
  cancel(): void;
}

/**
 * Calls `load` whenever the JSON form of `key` changes, and again `intervalMs` after each call has
 * ended. Data is returned only for the key that it was loaded for. A hidden tab does not poll.
 * While `load` is false, nothing is loaded.
 */
export function useResource<T>(
  load: ((signal: AbortSignal) => Promise<T>) | false,
  key: unknown,
  intervalMs?: number,
): Resource<T> {
  const id = JSON.stringify(key);
  const [state, setState] = useState<{ id?: string; data?: T; error?: Error; isLoading: boolean }>({
    isLoading: true,
  });
  const [reloads, setReloads] = useState(0);
  const reload = () => setReloads((count) => count + 1);
  const abort = useRef(() => {});

  useEffect(() => {
    if (!load) return;
    const controller = new AbortController();
    let timer: number | undefined;
    const update = (change: Partial<typeof state>) => {
      if (!controller.signal.aborted)
        setState((old) => ({ ...(old.id === id && old), id, isLoading: false, ...change }));
    };
    const schedule = () => {
      if (intervalMs && !controller.signal.aborted)
        timer = setTimeout(() => (document.hidden ? schedule() : run()), intervalMs);
    };
    const run = async () => {
      update({ isLoading: true });
      try {
        update({ data: await load(controller.signal), error: undefined });
      } catch (error) {
        update({ error: error as Error });
      }
      schedule();
    };
    abort.current = () => {
      update({ error: new DOMException("The query was cancelled.", "AbortError") });
      controller.abort();
    };
    void run();
    return () => {
      controller.abort();
      clearTimeout(timer);
    };
  }, [id, intervalMs, reloads, !load]);

  // A load that is still running is left alone, and a cancelled one stays cancelled.
  useEffect(() => {
    if (state.error && !state.isLoading && state.error.name !== "AbortError") reload();
  }, [reconnections.value]);

  return {
    ...(state.id === id ? state : { isLoading: true }),
    reload,
    cancel: () => abort.current(),
  };
}

/** Returns `data`, or while it is loaded for a new key, the data of the previous key. */
export function useLastLoaded<T>(data: T | undefined): T | undefined {
  const last = useRef(data);
  if (data !== undefined) last.current = data;
  return last.current;
}
