import { Paperclip } from "lucide-react";
import { useRef } from "react";
import type { Endpoint } from "../routes/endpoints";
import { isMsgpack } from "../values/media";
import { formFields, jsonOf, markerOf, parameterFields, type Draft } from "./draft";
import { FileInput } from "./FileInput";
import { Form } from "./Form";

interface Props {
  endpoint: Endpoint;
  draft: Draft;
  edit: (changes: Partial<Draft>) => void;
}

/** The inputs for the body, the query and the headers. */
export function Editor({ endpoint, draft, edit }: Props) {
  return (
    <>
      <Form
        fields={parameterFields(endpoint)}
        inputs={draft.parameters}
        onChange={(parameters) => edit({ parameters })}
      />
      {draft.mode === "Form" && (
        <Form
          fields={formFields(endpoint)}
          inputs={draft.inputs}
          onChange={(inputs) => edit({ inputs, json: undefined })}
        />
      )}
      {draft.mode === "JSON" && endpoint.isUndescribed && !endpoint.schema.properties && (
        <>
          <FileInput label="File" files={[]} onChange={([file]) => edit({ mode: "File", file })} />
          <p className="muted">Or write JSON:</p>
        </>
      )}
      {draft.mode === "JSON" && <JsonEditor endpoint={endpoint} draft={draft} edit={edit} />}
      {draft.mode === "Text" && (
        <textarea
          className="body mono"
          aria-label="Body"
          spellCheck={false}
          value={draft.text}
          onChange={(event) => edit({ text: event.target.value })}
        />
      )}
      {draft.mode === "File" && (
        <FileInput label="File" files={draft.file ? [draft.file] : []} onChange={([file]) => edit({ file })} />
      )}
      <details>
        <summary>Query and headers</summary>
        <div className="stack">
          <label className="field">
            Query
            <input
              className="mono"
              placeholder="name=value&other=value"
              value={draft.query}
              onChange={(event) => edit({ query: event.target.value })}
            />
          </label>
          <label className="field">
            Headers
            <textarea
              className="mono"
              aria-label="Headers"
              placeholder="name: value"
              value={draft.headers}
              onChange={(event) => edit({ headers: event.target.value })}
            />
          </label>
        </div>
      </details>
    </>
  );
}

function JsonEditor({ endpoint, draft, edit }: Props) {
  const area = useRef<HTMLTextAreaElement>(null);
  const json = jsonOf(endpoint, draft);
  function insert(input: HTMLInputElement) {
    const file = input.files?.[0];
    if (!file || !area.current) return;
    const { selectionStart, selectionEnd } = area.current;
    edit({
      json: json.slice(0, selectionStart) + JSON.stringify(markerOf(file)) + json.slice(selectionEnd),
      attached: [...draft.attached, file],
    });
    input.value = "";
  }
  const isPacked = isMsgpack(endpoint.requestType);
  return (
    <>
      <textarea
        ref={area}
        className="body mono"
        aria-label="Body"
        spellCheck={false}
        value={json}
        onChange={(event) => edit({ json: event.target.value })}
      />
      <div className="drop small">
        <Paperclip /> Insert a file at the cursor, as {isPacked ? "bytes" : "Base64"}
        <input type="file" aria-label="Insert a file" onChange={(event) => insert(event.target)} />
      </div>
      {endpoint.kind === "worker" && !endpoint.isRaw && !endpoint.schema.type && !endpoint.schema.properties && (
        <p className="muted small">
          This route has no schema. To get a form, annotate the request of <code>forward</code> with a type of msgspec
          or pydantic.
          {endpoint.isUndescribed && " Then deploy the pipeline again."}
        </p>
      )}
    </>
  );
}
