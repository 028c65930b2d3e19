import { useState, type ReactNode } from "react";
import { count } from "../text/format";

const STEP = 100;

/** Returns the first items, and a button that adds more. This keeps the views of a large cluster quick. */
export function useLimit<T>(items: T[], first: number): [T[], ReactNode] {
  const [limit, setLimit] = useState(first);
  const rest = items.length - limit;
  const more = rest > 0 && (
    <button type="button" className="quiet more" onClick={() => setLimit(limit + STEP)}>
      Show {rest > STEP && `${STEP} of `}
      {count(rest)} more
    </button>
  );
  return [items.slice(0, limit), more];
}
