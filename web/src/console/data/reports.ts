// The fields of the JSON of `mosectl` that the page reads. docs/reference/mosectl.md describes them.

/** Null if it is unknown, which is different from zero. */
export type Figure = number | null;

export interface Advice {
  stage: string;
  problem: string;
  remedy: string;
  setting: string | null;
  value: string | null;
  command: string | null;
  others?: Advice[];
}

export type StageLoad = Record<
  "rate" | "latency_ms" | "queue_ms" | "window_ms" | "work_ms" | "queue" | "batch" | "busy" | "late" | "expired",
  Figure
>;

export interface Stage {
  name: string;
  replicas: number;
  goal: number;
  ready: number;
  size_reason?: string;
  load: StageLoad | null;
  earlier_load?: StageLoad & { age_ms: number };
}

export interface Replica {
  stage: string;
  replica: number;
  /** Only for a stage with `nodes`, whose replicas have an entry for each rank. */
  rank?: number;
  node: string;
  gpus: number[];
  state: string;
  restarts: number;
  failing: boolean;
  last_error: string | null;
  start: { phase: string; seconds: number; last_line: string } | null;
  memory: Figure;
  cpu_percent: Figure;
}

export interface PlacedReplica extends Replica {
  pipeline: string;
  revision: number;
}

export interface Backlog {
  route: string;
  model: string | null;
  queued: number;
  running: number;
  repeating?: number;
}

export interface Revision {
  name: string;
  revision: number;
  phase: string;
  activity?: string;
  activity_reason?: string;
  weight: number;
  reason: string | null;
  images?: { stage: string; image: string; image_secret: string | null }[];
  stages: Stage[];
  replicas: Replica[];
  unplaced: string[];
  jobs?: Backlog[];
  waits_for: string | null;
  traffic: { requests: number; errors: number };
  traffic_in_rollout?: Revision["traffic"];
  load: Record<"rate" | "p50_ms" | "p99_ms", Figure> | null;
  advice: Advice | null;
}

export interface StageSpec {
  name: string;
  calls?: Record<string, number>;
}

export interface Spec {
  stages: StageSpec[];
  routes: { host?: string; path: string; stages: number[] }[];
}

export interface Deployment {
  revision: number;
  outcome: string;
  reason: string | null;
  rollback_of: number | null;
  by: string | null;
  at: string;
}

export interface Pipeline {
  name: string;
  revision: number | null;
  spec: Spec | null;
  revisions: Revision[];
  history: Deployment[];
  events: AuditRecord[];
}

export interface Decision {
  at: string;
  revision: number;
  activity: string;
  replicas: number[];
  reason: string;
}

export interface Node {
  name: string;
  health: string;
  address: string;
  labels: Record<string, string>;
  draining: boolean;
  replicas: number;
  leaving: number;
  gpus: string[];
  gpu_numbers: number[];
  unusable_gpus: { number: number; reason: string }[];
  gpu_use: { number: number; busy: Figure; memory_used: Figure; memory: Figure }[];
  quic_links: number;
  tcp_links: number;
  unreachable: { from: string; cause: string }[];
  cpus: number;
  memory: number;
  build: string | null;
}

export interface Warning {
  kind: string;
  role: string;
  name: string;
  message: string;
}

export interface NodeDescription {
  node: Node;
  replicas: PlacedReplica[];
  events: AuditRecord[];
}

export interface AuditRecord {
  entry: number;
  at: string;
  by: string | null;
  action: string;
  rejection: string | null;
}

export interface ApiKey {
  name: string;
  state: string;
  rate: string | null;
  parallel: Figure;
  tokens?: string;
  jobs_of?: string;
  pipelines: string[] | null;
  expires: string | null;
  created_by: string | null;
}

export interface LogEntry {
  at: string;
  node: string;
  pipeline: string;
  revision: number;
  stage: string;
  replica: number;
  /** Only for a stage with `nodes`. */
  rank?: number;
  stream: string;
  cut_bytes: number;
  lost: number;
}
