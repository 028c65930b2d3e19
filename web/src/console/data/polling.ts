import { useCallback, useLayoutEffect, useRef } from "react";
import useSWR from "swr";
import { request, type ApiError } from "./client";

export const SLOW_MS = 10_000;

export interface Polled<T> {
  data?: T;
  error?: ApiError;
}

/** Repeats a request while the page is visible. During an outage, returns the last response with the error. */
export function usePolled<T>(path: string, intervalMs = 2000): Polled<T> {
  // SWR restarts its timer if the option changes, so an interval that keeps changing would never end.
  const interval = useRef(intervalMs);
  useLayoutEffect(() => {
    interval.current = intervalMs;
  }, [intervalMs]);
  const { data, error } = useSWR<T, ApiError>(path, () => request<T>(path), {
    refreshInterval: useCallback(() => interval.current, []),
    dedupingInterval: 500,
    focusThrottleInterval: 0,
    // Loopback also works on a laptop without a network.
    isOnline: () => true,
    onErrorRetry: (_error, _key, _config, retry, options) => setTimeout(() => void retry(options), intervalMs),
  });
  return { data: error?.isRefusal ? undefined : data, error };
}
