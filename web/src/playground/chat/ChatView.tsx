import { useRef, useState, type KeyboardEvent } from "react";
import { Card, Empty } from "../../shared/components";
import { CodeCard } from "../request/CodeCard";
import type { Inputs } from "../request/fields";
import { Form } from "../request/Form";
import { SendButton } from "../request/SendButton";
import { useExchange } from "../request/useExchange";
import { TimeCard } from "../response/TimeCard";
import type { Endpoint } from "../routes/endpoints";
import { ModelChoice } from "../routes/ModelChoice";
import { attempt } from "../values/value";
import { chatCall, listModels, SETTINGS, type Turn } from "./conversation";
import { Messages } from "./Messages";

export function ChatView({ route, apiKey }: { route: Endpoint; apiKey: string }) {
  const [earlier, setEarlier] = useState<Turn[]>([]);
  const [question, setQuestion] = useState("");
  const [message, setMessage] = useState("");
  const [settings, setSettings] = useState<Inputs>(new Map());
  const [chosen, setChosen] = useState("");
  const [listed, setListed] = useState<string[]>([]);
  const { exchange, isRunning, send, stop, clear } = useExchange(apiKey);
  const log = useRef<HTMLDivElement>(null);
  const turns = exchange ? [...earlier, { question, exchange }] : earlier;
  const models = route.models ?? listed;
  const model = models.includes(chosen) ? chosen : models[0];

  async function findModel(signal: AbortSignal) {
    if (model || route.models || !route.modelsPath) return model;
    const names = await listModels(route.modelsPath, apiKey, signal);
    setListed(names);
    return names[0];
  }
  async function submit() {
    if (isRunning || !message.trim()) return;
    setEarlier(turns.filter((turn) => turn.exchange.head?.ok));
    setQuestion(message);
    setMessage("");
    log.current?.scrollTo(0, 0);
    const { head, state } = await send(async (signal) =>
      chatCall(route.path, await findModel(signal), settings, turns, message),
    );
    // After a rejection, Enter tries again.
    if (!head?.ok && state !== "stopped") setMessage((typed) => typed || message);
  }
  function handleKey(event: KeyboardEvent) {
    if (event.key !== "Enter" || event.shiftKey || event.nativeEvent.isComposing) return;
    event.preventDefault();
    void submit();
  }
  function restart() {
    clear();
    setEarlier([]);
    setQuestion("");
  }

  return (
    <div className="columns chat">
      <Card
        title="Chat"
        actions={
          <button type="button" className="quiet" onClick={restart}>
            New chat
          </button>
        }
      >
        <div ref={log} className="log follow" role="log" aria-label="Conversation" tabIndex={0}>
          {turns.length ? (
            <div className="stack">
              {turns.map((turn, index) => (
                <Messages key={index} {...turn} />
              ))}
            </div>
          ) : (
            <Empty title={`Ask ${model ?? "the model"} something`}>
              Each answer shows the time to its first token, and its speed.
            </Empty>
          )}
        </div>
        <div className="composer">
          <textarea
            aria-label="Message"
            placeholder="Write a message"
            value={message}
            onChange={(event) => setMessage(event.target.value)}
            onKeyDown={handleKey}
          />
          <SendButton isRunning={isRunning} onSend={() => void submit()} onStop={stop} />
        </div>
      </Card>
      <div className="stack">
        <Card title="Settings">
          <ModelChoice models={models} model={model} onChange={setChosen} />
          <Form fields={SETTINGS} inputs={settings} onChange={setSettings} />
        </Card>
        <TimeCard exchange={exchange} />
      </div>
      <CodeCard
        call={attempt(() =>
          chatCall(route.path, model, settings, message ? turns : earlier, message || question || "Hello"),
        )}
        hasKey={route.needsKey || apiKey !== ""}
        responseType="text/event-stream"
      />
    </div>
  );
}
