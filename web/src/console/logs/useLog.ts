import { useEffect, useState, useSyncExternalStore } from "react";
import { NO_ANSWER, send, toApiError } from "../data/client";
import { append, EMPTY_LOG, readMessages, type Log } from "./log";

const RETRY_MS = 3000;
/** A worker can write much faster than a browser draws. */
const DRAW_MS = 200;

/** Follows a log. A hidden tab closes its connection, because all tabs together have only six. */
export function useLog(path: string, isPaused: boolean): Log {
  const [log, setLog] = useState(EMPTY_LOG);
  const isHidden = useSyncExternalStore(subscribe, () => document.hidden);
  useEffect(() => {
    if (isPaused || isHidden) return;
    const controller = new AbortController();
    let newest: Log | undefined;
    const timer = setInterval(() => {
      if (newest) setLog(newest);
    }, DRAW_MS);
    void follow(path, controller.signal, (next) => (newest = next));
    return () => {
      clearInterval(timer);
      controller.abort();
    };
  }, [path, isPaused, isHidden]);
  return log;
}

async function follow(path: string, signal: AbortSignal, show: (log: Log) => void): Promise<void> {
  let log = EMPTY_LOG;
  while (!signal.aborted) {
    try {
      const response = await send(path, { signal });
      // Each connection begins with the latest old lines.
      log = EMPTY_LOG;
      for await (const messages of readMessages(response)) {
        log = append(log, messages);
        show(log);
      }
      show({ ...log, error: log.error ?? NO_ANSWER });
    } catch (error) {
      show({ ...log, error: toApiError(error).message });
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

function subscribe(listener: () => void) {
  document.addEventListener("visibilitychange", listener);
  return () => document.removeEventListener("visibilitychange", listener);
}
