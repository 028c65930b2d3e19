import { count, duration, percent, rate, size, tenths } from "../text/format";
import type { ChartSpec } from "./options";

const REQUESTS: ChartSpec = {
  title: "Requests",
  format: rate,
  lines: [
    { metric: "rate", label: "answered", color: "worker" },
    { metric: "rejection_rate", label: "rejected", color: "queue" },
    { metric: "error_rate", label: "errors", color: "bad" },
  ],
};
const LATENCY: ChartSpec = {
  title: "Latency",
  format: duration,
  lines: [
    { metric: "p50_ms", label: "median", color: "worker" },
    { metric: "p99_ms", label: "p99", color: "batch" },
  ],
};
const QUEUE: ChartSpec = {
  title: "Queue",
  format: tenths,
  lines: [{ metric: "queue", label: "waiting requests", color: "queue" }],
};
const REPLICAS: ChartSpec = {
  title: "Replicas",
  format: count,
  lines: [{ metric: "ready", label: "ready", color: "batch" }],
};
const CPU: ChartSpec = {
  title: "CPU",
  format: percent,
  lines: [{ metric: "cpu_percent", label: "all workers", color: "worker" }],
};
const MEMORY: ChartSpec = {
  title: "Memory",
  format: size,
  lines: [{ metric: "memory", label: "all workers", color: "worker" }],
};

export const TOKENS: ChartSpec = {
  title: "Tokens",
  format: rate,
  lines: [{ metric: "token_rate", label: "generated", color: "batch" }],
};
export const CACHE: ChartSpec = {
  title: "Prompt cache",
  format: percent,
  lines: [{ metric: "cached_percent", label: "cached input tokens", color: "worker" }],
};
export const CLUSTER_CHARTS = [REQUESTS, QUEUE, REPLICAS];
export const PIPELINE_CHARTS = [REQUESTS, LATENCY, QUEUE, REPLICAS, CPU, MEMORY];
