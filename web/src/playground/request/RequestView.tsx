import { useRef, useState, type KeyboardEvent } from "react";
import { Card, Notice } from "../../shared/components";
import { asJob, isUnfinished, jobUrl, resultCall, type Job } from "../jobs/job";
import { JobCard } from "../jobs/JobCard";
import { useJob } from "../jobs/useJob";
import { ResponseCard } from "../response/ResponseCard";
import { TimeCard } from "../response/TimeCard";
import { hasBody, knownSchema, knownType, METHODS, type Endpoint } from "../routes/endpoints";
import { ModelChoice } from "../routes/ModelChoice";
import { OperationChoice } from "../routes/OperationChoice";
import type { Operation } from "../routes/operations";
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
  const [target, setTarget] = useState<Target | Operation>();
  const [entered, setEntered] = useState(EMPTY_DRAFT);
  const [mistake, setMistake] = useState("");
  const { exchange, isRunning, send, stop, clear } = useExchange(apiKey);
  const [wantsJob, setWantsJob] = useState(true);
  const jobs = useJob(route.id, apiKey, (id) => void send(() => Promise.resolve(resultCall(id))));
  const isJobRunning = isUnfinished(jobs.state.job);
  const results = useRef<HTMLDivElement>(null);
  const endpoint = target
    ? {
        ...route,
        requestType: knownType(target.path) ?? "application/json",
        schema: (hasBody(target.method) && knownSchema(target.path)) || {},
        ...target,
      }
    : route;
  const modes = modesOf(endpoint);
  const draft = {
    ...entered,
    mode: modes.find((mode) => mode === entered.mode) ?? modes[0],
    model: route.models?.find((model) => model === entered.model) ?? route.models?.[0],
  };
  const hasJobs = route.hasJobs && endpoint.method === "POST";
  const isJob = hasJobs && wantsJob;
  const createCall = () => (isJob ? asJob(callOf(endpoint, draft)) : callOf(endpoint, draft));

  function edit(changes: Partial<Draft>) {
    setEntered({ ...entered, ...changes });
    setMistake("");
  }
  function choose(operation: Operation) {
    setTarget(operation);
    setEntered(({ model, headers }) => ({ ...EMPTY_DRAFT, model, headers }));
    setMistake("");
  }
  async function submit() {
    try {
      const call = createCall();
      setMistake("");
      results.current?.firstElementChild?.scrollIntoView({ block: "nearest" });
      jobs.follow();
      const { head, text } = await send(() => Promise.resolve(call));
      if (isJob && head?.status === 202) {
        jobs.follow(JSON.parse(text) as Job);
        clear();
      }
    } catch (error) {
      setMistake(messageOf(error));
    }
  }
  function handleKey({ key, ctrlKey, metaKey }: KeyboardEvent) {
    if (key === "Enter" && (ctrlKey || metaKey) && !isRunning && !isJobRunning) void submit();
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
        {route.kind === "engine" && (
          <OperationChoice
            key={draft.model}
            endpoint={endpoint}
            model={draft.model}
            apiKey={apiKey}
            onChange={choose}
          />
        )}
        {route.kind === "engine" && <TargetInput method={endpoint.method} path={endpoint.path} onChange={setTarget} />}
        <ModelChoice models={route.models} model={draft.model} onChange={(model) => edit(withModel(draft, model))} />
        <Editor endpoint={endpoint} draft={draft} edit={edit} />
        {mistake && <Notice tone="bad">{mistake}</Notice>}
        <div className="row submit">
          <SendButton
            isRunning={isRunning || isJobRunning}
            stopLabel={isJobRunning ? "Cancel" : "Stop"}
            onSend={() => void submit()}
            onStop={isJobRunning ? () => void jobs.cancel() : stop}
          />
          <span className="muted small shortcut">Ctrl + Enter</span>
          {isMsgpack(route.requestType) && <span className="muted small end">Sent as MessagePack</span>}
          {hasJobs && (
            <label className="row end">
              <input type="checkbox" checked={wantsJob} onChange={(event) => setWantsJob(event.target.checked)} />
              Run as a job
            </label>
          )}
        </div>
      </Card>
      <div className="stack" ref={results}>
        {jobs.state.id && <JobCard {...jobs.state} />}
        {(exchange || !jobs.state.id) && <ResponseCard exchange={exchange} />}
        {!jobs.state.id && <TimeCard exchange={exchange} />}
      </div>
      <CodeCard
        call={attempt(createCall)}
        jobsUrl={isJob ? jobUrl("") : undefined}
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
