// The reports of `mosectl jobs`.
import { count, plural, share } from "../text/format";

export interface Item {
  id: string;
  kind: "job" | "batch" | "file";
  state: string | null;
  pipelines: string[];
  route: string | null;
  name: string | null;
  bytes: number;
  attempt: number | null;
  progress: number | null;
  lines: { total: number; succeeded: number; failed: number } | null;
  error: string | null;
  created_unix_ms: number;
  started_unix_ms: number | null;
  finished_unix_ms: number | null;
  expires_unix_ms: number;
}

export interface List {
  items: Item[];
  has_more: boolean;
  bytes: number | null;
  max_bytes: number | null;
}

export interface ErrorGroup {
  error: string;
  kind: "job" | "batch";
  count: number;
  example: string;
}

export function progressOf({ lines, progress, state }: Item): string | null {
  if (!lines) return progress === null ? null : share(progress);
  const rest = state === "cancelled" ? "failed or cancelled" : "failed";
  return `${count(lines.succeeded)} of ${plural(lines.total, "line")} succeeded, ${count(lines.failed)} ${rest}`;
}
