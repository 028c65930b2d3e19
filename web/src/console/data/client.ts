import { currentToken } from "./token";

/** Longer than the console waits for a leader, because its error says more. */
const TIMEOUT_MS = 30_000;
export const NO_ANSWER =
  "The console does not respond. Check that it is running. If it has restarted, open its new link.";

export class ApiError extends Error {
  /** `status` is 0 without a response. `command` prints the link with the token. */
  constructor(
    message: string,
    readonly status = 0,
    readonly command?: string | null,
  ) {
    super(message);
  }

  /** Whether the console has refused the request. Earlier responses are then no longer shown. */
  get isRefusal(): boolean {
    return this.status >= 400 && this.status < 500;
  }
}

export function toApiError(error: unknown): ApiError {
  return error instanceof ApiError ? error : new ApiError(NO_ANSWER);
}

export async function send(path: string, options: RequestInit): Promise<Response> {
  const headers = { authorization: `Bearer ${currentToken()}`, "content-type": "application/json" };
  const response = await fetch(`api/${path}`, { ...options, headers });
  if (response.ok) return response;
  // The error page of a proxy is not JSON.
  const body = (await response.json().catch(() => ({}))) as { error?: string; command?: string | null };
  throw new ApiError(body.error ?? `${NO_ANSWER} (HTTP ${response.status})`, response.status, body.command);
}

/** Sends a GET request, or a POST request if there is a body. Throws only `ApiError`. */
export async function request<T>(path: string, body?: object): Promise<T> {
  try {
    const post = body && { method: "POST", body: JSON.stringify(body) };
    const response = await send(path, { ...post, signal: AbortSignal.timeout(TIMEOUT_MS) });
    return (await response.json()) as T;
  } catch (error) {
    throw toApiError(error);
  }
}

export const pipelinePath = (name: string) => `pipelines/${encodeURIComponent(name)}`;
export const nodePath = (name: string) => `nodes/${encodeURIComponent(name)}`;
