// The responses that mosectl/src/console builds only for this page.
import type { Advice, Figure, Node, Pipeline, Warning } from "./reports";

export interface Session {
  name: string;
  role: string;
  pipelines: string | null;
  can_deploy: boolean;
  can_drain: boolean;
  gateway: string | null;
}

export interface PipelineRow {
  name: string;
  revision: number;
  phase: string;
  activity: string | null;
  healthy: boolean;
  ready: number;
  replicas: number;
  start_phase?: string;
  /** Why replicas are not ready. */
  causes?: string[];
  routes: string[];
  models: string[];
  rollout: {
    revision: number;
    phase: string;
    weight: number;
    waits_for: string | null;
    waits_for_promotion: boolean;
  } | null;
  rate: Figure;
  error_rate: Figure;
  client_error_rate?: number;
  p99_ms: Figure;
  advice: Advice | null;
}

export interface Overview {
  age_ms: number;
  /** The time between samples. It grows if the leader is slow, so views that ask the leader also use it. */
  interval_ms: number;
  /** Why there is no newer sample. */
  error: string | null;
  cluster: string;
  members: { id: number; address: string; leader: boolean; health: string }[];
  gateways: { name: string; health: string; build: string }[];
  nodes: Node[];
  problems: { pipeline: string | null; text: string }[];
  warnings: Warning[];
  pipelines: PipelineRow[];
}

/** A pipeline with its part of the overview, from the same moment. */
export interface PipelineDetails extends Pipeline, Pick<Overview, "problems"> {
  row: PipelineRow | null;
}

export interface GpuUser {
  node: string;
  gpu: number;
  pipeline: string;
  revision: number;
  stage: string;
  replica: number;
  state: string;
}

export type Metric =
  | "rate"
  | "error_rate"
  | "rejection_rate"
  | "token_rate"
  | "cached_percent"
  | "p50_ms"
  | "p99_ms"
  | "queue"
  | "ready"
  | "cpu_percent"
  | "memory";

export type Samples = { at: number[] } & Record<Metric, Figure[]>;
