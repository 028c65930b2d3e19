import { CircleAlert, CircleCheck, Info, Lightbulb, TriangleAlert } from "lucide-react";
import type { ReactNode } from "react";

export type Tone = "good" | "warn" | "bad" | "info" | "plain";

const ICONS = { good: CircleCheck, warn: TriangleAlert, bad: CircleAlert, info: Lightbulb, plain: Info };

export function Card({ title, actions, children }: { title: ReactNode; actions?: ReactNode; children: ReactNode }) {
  return (
    <section className="card stack">
      <div className="row">
        <h2>{title}</h2>
        {actions && <div className="row end">{actions}</div>}
      </div>
      {children}
    </section>
  );
}

export function Badge({ tone = "plain", children }: { tone?: Tone; children: ReactNode }) {
  return <span className={`badge ${tone}`}>{children}</span>;
}

interface NoticeProps {
  tone?: Tone;
  title?: ReactNode;
  /** Screen readers announce each change of an alert, which does not suit text that updates itself. */
  isAlert?: boolean;
  children?: ReactNode;
}

export function Notice({ tone = "plain", title, isAlert = tone === "bad", children }: NoticeProps) {
  const Icon = ICONS[tone];
  return (
    <div className={`notice ${tone}`} role={isAlert ? "alert" : undefined}>
      <Icon />
      <div>
        {title && <strong>{title}</strong>}
        {children && <div>{children}</div>}
      </div>
    </div>
  );
}

/** Explains why there is nothing to show, and what to do next. */
export function Empty({ title, children }: { title: string; children?: ReactNode }) {
  return (
    <div className="empty">
      <strong>{title}</strong>
      {children}
    </div>
  );
}
