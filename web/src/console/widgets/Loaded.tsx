import { use, type ReactNode } from "react";
import { Notice } from "../../shared/components";
import { ClusterContext } from "../data/cluster";
import type { Polled } from "../data/polling";
import { Prose } from "../text/Prose";

/** Shows a response, its error, or that it is still loading. */
export function Loaded<T>({ from: { data, error }, children }: { from: Polled<T>; children: (data: T) => ReactNode }) {
  // The top of the page already reports an outage.
  const isReported = use(ClusterContext)?.isStale && data !== undefined;
  return (
    <>
      {error && !isReported && (
        <Notice tone={error.isRefusal ? "plain" : "warn"} isAlert>
          <Prose>{error.message}</Prose>
        </Notice>
      )}
      {data !== undefined
        ? children(data)
        : !error && (
            <p className="empty" aria-busy>
              Loading…
            </p>
          )}
    </>
  );
}
