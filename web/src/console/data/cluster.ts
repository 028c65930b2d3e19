import { createContext, use } from "react";
import type { Overview, Session } from "./summaries";

interface Cluster {
  session: Session;
  overview: Overview;
  isStale: boolean;
}

export const ClusterContext = createContext<Cluster | null>(null);

export function useCluster(): Cluster {
  const cluster = use(ClusterContext);
  if (!cluster) throw new Error("useCluster needs a ClusterContext");
  return cluster;
}
