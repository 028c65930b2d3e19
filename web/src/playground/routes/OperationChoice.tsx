import { useId, useState } from "react";
import { Notice } from "../../shared/components";
import { messageOf } from "../values/value";
import { hasBody, type Endpoint } from "./endpoints";
import { loadOperations, type Operation } from "./operations";

interface Props {
  endpoint: Endpoint;
  model?: string;
  apiKey: string;
  onChange: (operation: Operation) => void;
}

const nameOf = ({ method, path }: Operation) => `${method} ${path}`;

/** Offers the operations of an engine. It loads them only after a click, because a request starts a stopped pipeline. */
export function OperationChoice({ endpoint, model, apiKey, onChange }: Props) {
  const id = useId();
  const [state, setState] = useState<{ isLoading?: true; operations?: Operation[]; failure?: string }>({});
  const { isLoading, operations, failure } = state;
  function choose(operation?: Operation) {
    if (operation) onChange(operation);
  }
  async function load() {
    setState({ isLoading: true });
    try {
      const found = await loadOperations(endpoint.id.replace(/\?.*/, ""), apiKey, model);
      setState({ operations: found });
      choose(found.find(({ method }) => hasBody(method)) ?? found[0]);
    } catch (error) {
      setState({ failure: messageOf(error) });
    }
  }
  return operations ? (
    <div className="field">
      <label htmlFor={id}>Operation</label>
      <select
        id={id}
        value={endpoint.parameters ? nameOf(endpoint) : ""}
        onChange={(event) => choose(operations[event.target.selectedIndex])}
      >
        {operations.map(nameOf).map((name) => (
          <option key={name}>{name}</option>
        ))}
        <option hidden />
      </select>
    </div>
  ) : (
    <>
      <div className="row">
        <button disabled={isLoading} onClick={() => void load()}>
          Load forms
        </button>
        <span className="muted small">from the OpenAPI document of the engine</span>
      </div>
      {failure && <Notice tone="warn">{failure}</Notice>}
    </>
  );
}
