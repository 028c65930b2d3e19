import { Notice } from "../../shared/components";
import { parseOrNothing, textAt } from "../values/value";
import type { Exchange } from "./exchange";
import { errorIn } from "./parts";

const MAX_CHARACTERS = 4000;
const ADVICE: Record<number, string> = {
  401: "Enter a valid API key at the top of the page.",
  403: "Check that the API key may use this pipeline.",
};

/** Shows why a request has failed, and nothing if it has not. */
export function Failure({ exchange: { state, head, failure, text, parts } }: { exchange: Exchange }) {
  const late = errorIn(parts);
  if (state === "broken" && !late)
    return (
      <Notice tone="bad" title={head ? "The response is incomplete" : "There is no response"}>
        {failure}
      </Notice>
    );
  if (!head || (head.ok && !late)) return null;
  const id = head.headers.get("x-request-id");
  return (
    <Notice
      tone="bad"
      title={head.ok ? "The stream ended with an error" : `The request failed with status ${head.status}`}
    >
      <pre>{(late ?? (textAt(parseOrNothing(text), "error", "message") || text)).slice(0, MAX_CHARACTERS)}</pre>
      <p>{ADVICE[head.status] ?? head.headers.get("mosec-hint")}</p>
      {id && (head.status === 500 || late) && (
        <p>
          For the cause, search the log for the request id <code>{id}</code>.
        </p>
      )}
    </Notice>
  );
}
