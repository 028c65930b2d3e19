import { useEffect, useRef, type ReactNode } from "react";
import { nodePath, pipelinePath } from "../data/client";
import { href } from "../data/route";

/** The heading of a view. It takes the focus, so that the keyboard continues there after a link. */
export function Title({ text, children }: { text: string; children?: ReactNode }) {
  const heading = useRef<HTMLHeadingElement>(null);
  useEffect(() => {
    document.title = `${text} · MOSEC console`;
    scrollTo(0, 0);
    heading.current?.focus();
  }, [text]);
  return (
    <div className="row title">
      <h1 ref={heading} tabIndex={-1}>
        {text}
      </h1>
      {children}
    </div>
  );
}

export function PipelineLink({ name }: { name: string }) {
  return (
    <a className="name" href={href(pipelinePath(name))}>
      {name}
    </a>
  );
}

export function NodeLink({ name }: { name: string }) {
  return (
    <a className="name" href={href(nodePath(name))}>
      {name}
    </a>
  );
}

export function Facts({ facts }: { facts: Record<string, ReactNode> }) {
  return (
    <dl className="facts">
      {Object.entries(facts).map(
        ([name, value]) =>
          value !== null && (
            <div key={name}>
              <dt>{name}</dt>
              <dd>{value}</dd>
            </div>
          ),
      )}
    </dl>
  );
}

/** A bar that is filled to `share`, between 0 and 1. `text` says the same. */
export function Meter({ label, share, text }: { label?: string; share: number; text: string }) {
  return (
    <div className="meter small">
      {label && <span className="muted">{label}</span>}
      <span className="track">
        <span style={{ width: `${share * 100}%` }} />
      </span>
      <span>{text}</span>
    </div>
  );
}

export function Swatch({ color }: { color: string }) {
  return <span className="swatch" style={{ background: `var(--${color})` }} />;
}

export function Search({ label, onChange }: { label: string; onChange: (text: string) => void }) {
  return (
    <input type="search" aria-label={label} placeholder={label} onChange={(event) => onChange(event.target.value)} />
  );
}
