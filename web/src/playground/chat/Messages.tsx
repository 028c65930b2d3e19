import { memo } from "react";
import { CopyButton } from "../../shared/Code";
import { Failure } from "../response/Failure";
import { Waiting } from "../response/Waiting";
import { answerOf } from "./answer";
import type { Turn } from "./conversation";

/** A question and its answer. */
export const Messages = memo(function Messages({ question, exchange }: Turn) {
  const { text, reasoning, toolCalls, figures } = answerOf(exchange);
  const { state, head, elapsed } = exchange;
  const isEmpty = !(text || reasoning || toolCalls);
  return (
    <>
      <p className="question">
        <span className="sr-only">You: </span>
        {question}
      </p>
      <div className="answer" data-state={state} aria-busy={state === "running"}>
        {reasoning && (
          <details open={!text}>
            <summary>Reasoning</summary>
            <p className="muted">{reasoning}</p>
          </details>
        )}
        {text && <p>{text}</p>}
        {toolCalls && <pre>Tool call: {toolCalls}</pre>}
        {isEmpty && state === "running" && <Waiting elapsed={elapsed} />}
        {isEmpty && state === "complete" && head?.ok && (
          <p className="muted">
            The answer has no text in the format of OpenAI. The POST entry of this route shows the whole response.
          </p>
        )}
        <Failure exchange={exchange} />
        <div className="row muted small figures">
          {[...figures, ...(state === "stopped" ? ["stopped"] : [])].join(" · ")}
          {text && <CopyButton text={text} label="Copy the answer" />}
        </div>
      </div>
    </>
  );
});
