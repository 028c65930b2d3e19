import { useEffect, useRef, useState } from "react";
import { useSWRConfig } from "swr";
import { Code } from "../../shared/Code";
import { Notice } from "../../shared/components";
import { request, toApiError } from "../data/client";
import { useCluster } from "../data/cluster";
import { Prose } from "../text/Prose";
import type { Action } from "./actions";

interface Props {
  action: Action;
  onAccepted: (message?: string) => void;
  onClose: () => void;
}

export function Confirmation({ action, onAccepted, onClose }: Props) {
  const dialog = useRef<HTMLDialogElement>(null);
  const { isStale } = useCluster();
  const { mutate } = useSWRConfig();
  const [values, setValues] = useState(action.fields?.map((field) => field.value) ?? []);
  const [{ isSending, error }, setProgress] = useState<{ isSending?: boolean; error?: string }>({});
  const plan = values.every(Number.isInteger) ? action.plan(values) : undefined;
  useEffect(() => {
    dialog.current?.showModal();
  }, []);

  async function submit(body: object) {
    setProgress({ isSending: true });
    try {
      onAccepted((await request<{ message?: string }>(action.path, body)).message);
      dialog.current?.close();
    } catch (failure) {
      setProgress({ error: toApiError(failure).message });
    }
    await mutate(() => true);
  }

  return (
    <dialog
      ref={dialog}
      className="card"
      aria-label={action.title}
      onClose={onClose}
      onCancel={(event) => {
        if (isSending) event.preventDefault();
      }}
    >
      <form
        className="stack"
        onSubmit={(event) => {
          event.preventDefault();
          if (plan) void submit(plan.body);
        }}
      >
        <h2>{action.title}</h2>
        <Prose>{action.effect}</Prose>
        {action.warning && (
          <Notice tone="warn">
            <Prose>{action.warning}</Prose>
          </Notice>
        )}
        {action.fields?.map(({ label, value, min, max }, index) => (
          <label key={label} className="row">
            {label}
            <input
              className="end"
              type="number"
              required
              min={min}
              max={max}
              defaultValue={value}
              onChange={(event) => setValues(values.with(index, event.target.valueAsNumber))}
            />
          </label>
        ))}
        {plan ? <Code>{plan.command}</Code> : <p className="muted no-plan">Enter a new number to see the command.</p>}
        {error && (
          <Notice tone="bad">
            <Prose>{error}</Prose>
          </Notice>
        )}
        <div className="row end">
          <button type="button" disabled={isSending} onClick={() => dialog.current?.close()}>
            Cancel
          </button>
          <button type="submit" className="primary" disabled={!plan || isStale || isSending}>
            {isSending ? "Sending…" : action.label}
          </button>
        </div>
      </form>
    </dialog>
  );
}
