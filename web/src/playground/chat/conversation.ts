import type { Call } from "../request/call";
import { fieldsOf, valueOf, type Inputs } from "../request/fields";
import type { Exchange } from "../response/exchange";
import { getJson, urlOf } from "../routes/gateway";
import { at, listOf, textAt } from "../values/value";
import { answerOf } from "./answer";

export interface Turn {
  question: string;
  exchange: Exchange;
}

export const SETTINGS = fieldsOf(
  { properties: { system: { type: "string" }, temperature: { type: "number" }, max_tokens: { type: "integer" } } },
  {},
);

/** Leaves out questions without an answer, because many models require alternating roles. */
export function chatCall(
  path: string,
  model: string | undefined,
  settings: Inputs,
  turns: Turn[],
  question: string,
): Call {
  const { system, ...options } = valueOf(SETTINGS, settings);
  const history = turns.flatMap((turn) => {
    const content = answerOf(turn.exchange).text;
    return content
      ? [
          { role: "user", content: turn.question },
          { role: "assistant", content },
        ]
      : [];
  });
  const messages = [
    ...(system ? [{ role: "system", content: system }] : []),
    ...history,
    { role: "user", content: question },
  ];
  const value = {
    ...(model ? { model } : {}),
    messages,
    ...options,
    stream: true,
    stream_options: { include_usage: true },
  };
  return {
    method: "POST",
    url: urlOf(path),
    headers: [["content-type", "application/json"]],
    body: { kind: "json", value },
  };
}

/** Returns no names if the engine has no list. Other causes of a failure then appear in the chat itself. */
export async function listModels(path: string, key: string, signal: AbortSignal): Promise<string[]> {
  const list = await getJson(path, key, signal).catch(() => undefined);
  return listOf(at(list, "data")).map((model) => textAt(model, "id"));
}
