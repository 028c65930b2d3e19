// Views are in the fragment of the address, so that the console also works below a prefix.
import { useSyncExternalStore } from "react";

export type Query = Partial<Record<string, string>>;

export interface Route {
  view: string;
  name: string;
  query: Query;
}

export function parseRoute(hash: string): Route {
  const [, view = "", name = "", search] = /^#\/([^/?]*)\/?([^?]*)\??(.*)/.exec(hash) ?? [];
  const query = Object.fromEntries(new URLSearchParams(search));
  try {
    return { view, name: decodeURIComponent(name), query };
  } catch {
    return { view, name, query };
  }
}

export function withQuery(path: string, query: Query): string {
  const search = new URLSearchParams(Object.entries(query).flatMap(([key, value]) => (value ? [[key, value]] : [])));
  return search.size ? `${path}?${search.toString()}` : path;
}

export const href = (path: string, query: Query = {}) => `#/${withQuery(path, query)}`;

export function useRoute(): Route {
  return parseRoute(useSyncExternalStore(subscribe, () => location.hash));
}

function subscribe(listener: () => void) {
  addEventListener("hashchange", listener);
  return () => removeEventListener("hashchange", listener);
}
