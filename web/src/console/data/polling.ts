import useSWR from "swr";
import { request, type ApiError } from "./client";

export const SLOW_MS = 10_000;

export interface Polled<T> {
  data?: T;
  error?: ApiError;
}

/** Repeats a request while the page is visible. During an outage, returns the last response with the error. */
export function usePolled<T>(path: string, intervalMs = 2000): Polled<T> {
  const { data, error } = useSWR<T, ApiError>(path, () => request<T>(path), {
    refreshInterval: intervalMs,
    dedupingInterval: 500,
    focusThrottleInterval: 0,
    // Loopback also works on a laptop without a network.
    isOnline: () => true,
    onErrorRetry: (_error, _key, _config, retry, options) => setTimeout(() => void retry(options), intervalMs),
  });
  return { data: error?.isRefusal ? undefined : data, error };
}
