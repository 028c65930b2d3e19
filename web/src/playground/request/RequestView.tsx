import { useRef, useState, type KeyboardEvent } from "react";
import { Card, Notice } from "../../shared/components";
import { ResponseCard } from "../response/ResponseCard";
import { TimeCard } from "../response/TimeCard";
import { hasBody, knownSchema, knownType, METHODS, type Endpoint } from "../routes/endpoints";
import { ModelChoice } from "../routes/ModelChoice";
import { isMsgpack } from "../values/media";
import { attempt, messageOf } from "../values/value";
import { CodeCard } from "./CodeCard";
import { callOf, EMPTY_DRAFT, formFields, modesOf, withModel, type Draft } from "./draft";
import { Editor } from "./Editor";
import { SendButton } from "./SendButton";
import { Tabs } from "./Tabs";
import { useExchange } from "./useExchange";
import { useIncomingFile } from "./useIncomingFile";

type Target = Pick<Endpoint, "method" | "path">;

export function RequestView({ route, apiKey, isVisible }: { route: Endpoint; apiKey: string; isVisible: boolean }) {
  const [target, setTarget] = useState<Target>();
  const [entered, setEntered] = useState(EMPTY_DRAFT);
  const [mistake, setMistake] = useState("");
  const { exchange, isRunning, send, stop } = useExchange(apiKey);
  const results = useRef<HTMLDivElement>(null);
  const endpoint = target
    ? {
        ...route,
        ...target,
        requestType: knownType(target.path) ?? "application/json",
        schema: (hasBody(target.method) && knownSchema(target.path)) || {},
      }
    : route;
  const modes = modesOf(endpoint);
  const draft = {
    ...entered,
    mode: modes.find((mode) => mode === entered.mode) ?? modes[0],
    model: route.models?.find((model) => model === entered.model) ?? route.models?.[0],
  };

  function edit(changes: Partial<Draft>) {
    setEntered({ ...entered, ...changes });
    setMistake("");
  }
  function submit() {
    try {
      const call = callOf(endpoint, draft);
      setMistake("");
      results.current?.firstElementChild?.scrollIntoView({ block: "nearest" });
      void send(() => Promise.resolve(call));
    } catch (error) {
      setMistake(messageOf(error));
    }
  }
  function handleKey({ key, ctrlKey, metaKey }: KeyboardEvent) {
    if (key === "Enter" && (ctrlKey || metaKey) && !isRunning) submit();
  }
  function receive(file: File) {
    const field = formFields(endpoint).find(({ kind }) => kind.startsWith("file"));
    if (field) edit({ mode: "Form", inputs: new Map(draft.inputs).set(field.name, [file]) });
    else if (modes.includes("File")) edit({ mode: "File", file });
    else setMistake(`This route has no field for the file ${file.name}.`);
  }
  useIncomingFile(isVisible ? receive : undefined);

  return (
    <div className="columns" onKeyDown={handleKey}>
      <Card
        title="Request"
        actions={
          modes.length > 1 && (
            <Tabs label="Editor" names={modes} current={draft.mode} onChange={(mode) => edit({ mode })} />
          )
        }
      >
        {route.kind === "engine" && <TargetInput method={endpoint.method} path={endpoint.path} onChange={setTarget} />}
        <ModelChoice models={route.models} model={draft.model} onChange={(model) => edit(withModel(draft, model))} />
        <Editor endpoint={endpoint} draft={draft} edit={edit} />
        {mistake && <Notice tone="bad">{mistake}</Notice>}
        <div className="row submit">
          <SendButton isRunning={isRunning} onSend={submit} onStop={stop} />
          <span className="muted small shortcut">Ctrl + Enter</span>
          {isMsgpack(route.requestType) && <span className="muted small end">Sent as MessagePack</span>}
        </div>
      </Card>
      <div className="stack" ref={results}>
        <ResponseCard exchange={exchange} />
        <TimeCard exchange={exchange} />
      </div>
      <CodeCard
        call={attempt(() => callOf(endpoint, draft))}
        hasKey={route.needsKey || apiKey !== ""}
        responseType={(exchange?.head?.ok && (exchange.content?.mime ?? exchange.mime)) || route.responseType}
      />
    </div>
  );
}

/** An engine serves all methods, and all paths below its route. */
function TargetInput({ method, path, onChange }: Target & { onChange: (target: Target) => void }) {
  return (
    <div className="target">
      <select aria-label="Method" value={method} onChange={(event) => onChange({ path, method: event.target.value })}>
        {METHODS.map((name) => (
          <option key={name}>{name}</option>
        ))}
      </select>
      <input
        className="mono"
        aria-label="Path"
        value={path}
        onChange={(event) => onChange({ method, path: event.target.value })}
      />
    </div>
  );
}
