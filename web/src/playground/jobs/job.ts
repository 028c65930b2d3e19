// The API of jobs, and the ID that a tab remembers for each route.
import type { Call } from "../request/call";
import { keyHeaders, urlOf } from "../routes/gateway";
import { attempt } from "../values/value";

/** Times are Unix seconds. */
export interface Job {
  id: string;
  status: "queued" | "running" | "succeeded" | "failed" | "cancelled";
  /** The number of jobs ahead. */
  position: number | null;
  progress: number | null;
  attempt: number;
  created_at: number;
  started_at: number | null;
  finished_at: number | null;
}

/** A connection to a host that has failed may never end. */
const TIMEOUT_MILLIS = 15_000;

export const isUnfinished = (job?: Job) => job?.status === "queued" || job?.status === "running";
export const jobUrl = (id: string) => urlOf(`/mosec/jobs/${encodeURIComponent(id)}`);
export const asJob = (call: Call): Call => ({ ...call, headers: [...call.headers, ["prefer", "respond-async"]] });
export const resultCall = (id: string): Call => ({ method: "GET", url: `${jobUrl(id)}/result`, headers: [] });

/** Reads or cancels a job. Returns nothing if it does not exist for this key. */
export async function requestJob(method: "GET" | "DELETE", id: string, key: string): Promise<Job | undefined> {
  const signal = AbortSignal.timeout(TIMEOUT_MILLIS);
  const response = await fetch(jobUrl(id), { method, headers: keyHeaders(key), cache: "no-store", signal });
  if ([204, 401, 403, 404].includes(response.status)) return undefined;
  if (!response.ok) throw new Error(`Status ${response.status}: ${(await response.text()).slice(0, 400)}`);
  return response.json() as Promise<Job>;
}

const nameOf = (route: string) => `mosec-job ${location.pathname} ${route}`;

/** An ID may be enough to read a result, so other tabs do not get it. They may show the pages of pipelines. */
export function rememberJob(route: string, id: string): void {
  attempt(() => sessionStorage.setItem(nameOf(route), id));
}

export const rememberedJob = (route: string) => attempt(() => sessionStorage.getItem(nameOf(route))) ?? "";
