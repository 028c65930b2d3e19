import { createContext, use, useEffect, useState, type ReactNode } from "react";
import { Notice } from "../../shared/components";
import { useCluster } from "../data/cluster";
import type { Action } from "./actions";
import { Confirmation } from "./Confirmation";
import "./actions.css";

const MESSAGE_MS = 5000;
const OpenContext = createContext<((action: Action) => void) | null>(null);

/** A button that asks for confirmation. It is absent if the role does not allow the action. */
export function ActionButton({ action, className }: { action: Action; className?: "primary" | "danger" }) {
  const { session, isStale } = useCluster();
  const open = use(OpenContext);
  return (
    session[action.needs] && (
      <button
        type="button"
        className={className}
        title={action.title}
        disabled={isStale}
        onClick={() => open?.(action)}
      >
        {action.label}
      </button>
    )
  );
}

/** Holds the action as it was at the click, so that a newer revision cannot take the place of the chosen one. */
export function Actions({ children }: { children: ReactNode }) {
  const [action, setAction] = useState<Action>();
  const [accepted, setAccepted] = useState<{ text: string }>();
  useEffect(() => {
    const timer = setTimeout(() => setAccepted(undefined), MESSAGE_MS);
    return () => clearTimeout(timer);
  }, [accepted]);
  return (
    <OpenContext value={setAction}>
      {children}
      {action && (
        <Confirmation
          action={action}
          onAccepted={(text = action.title) => setAccepted({ text })}
          onClose={() => setAction(undefined)}
        />
      )}
      <div className="toast" role="status">
        {accepted && (
          <Notice tone="good" title="Accepted">
            <span className="prose">{accepted.text}</span>
          </Notice>
        )}
      </div>
    </OpenContext>
  );
}
