import type { LogEntry } from "../data/reports";

export const MAX_LINES = 5000;

/** A line of the response of `api/logs`. It is empty if it only keeps the connection open. */
export interface Message {
  entry?: LogEntry;
  display?: string;
  problem?: string;
  caught_up?: boolean;
  error?: string;
}

export interface Line extends LogEntry {
  id: number;
  display: string;
}

export interface Log {
  lines: Line[];
  problems: string[];
  isCaughtUp: boolean;
  error?: string;
}

export const EMPTY_LOG: Log = { lines: [], problems: [], isCaughtUp: false };

export function append(log: Log, messages: Message[]): Log {
  let id = log.lines.at(-1)?.id ?? 0;
  const added = messages.flatMap(({ entry, display = "" }) => (entry ? { ...entry, display, id: ++id } : []));
  return {
    lines: [...log.lines, ...added].slice(-MAX_LINES),
    problems: [...new Set([...log.problems, ...messages.flatMap(({ problem }) => problem ?? [])])].slice(-3),
    isCaughtUp: log.isCaughtUp || messages.some((message) => message.caught_up),
    error: messages.find(({ error }) => error)?.error ?? log.error,
  };
}

/** The time, level and source of a record of MOSEC's logger. Its text format adds the process id. */
const RECORD_START = /^\d{4}-\d\d-\d\dT[\d:.]+Z +([A-Z]+) (\S+::\S+) (?:\[\d+\]: )?/;

/** Separates a record from its source, and removes the time and stage, which have their own columns. */
export function shorten({ display, stage, replica }: Pick<Line, "display" | "stage" | "replica">): {
  text: string;
  source?: string;
} {
  const [start, level = "", source] = RECORD_START.exec(display) ?? [];
  if (!start) return { text: display };
  const message = display.slice(start.length);
  const worker = `<${stage}|${replica}> `;
  return { text: `${level} ${message.startsWith(worker) ? message.slice(worker.length) : message}`, source };
}

/** Yields the complete messages of each chunk. */
export async function* readMessages(response: Response): AsyncGenerator<Message[]> {
  if (!response.body) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (rest + chunk.value).split("\n");
    rest = lines.pop() ?? "";
    yield lines.map((line) => JSON.parse(line) as Message);
  }
}
