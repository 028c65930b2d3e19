import { useState } from "react";
import { Badge } from "../../shared/components";
import type { Endpoint } from "./endpoints";

/** Longer lists get a search field. */
const SHORT_LIST = 10;

/** Lists each path once. Its other entries are in `Variants`. */
export function RouteList({ endpoints, current }: { endpoints: Endpoint[]; current: Endpoint }) {
  const [search, setSearch] = useState("");
  const routes = endpoints.filter((each, index) => each.path !== endpoints[index - 1]?.path);
  const found = routes.filter(({ path, models = [] }) =>
    [path, ...models].join(" ").toLowerCase().includes(search.toLowerCase()),
  );
  return (
    <nav className="routes" aria-label="Routes">
      {(routes.length > SHORT_LIST || search) && (
        <input
          type="search"
          aria-label="Find a route"
          placeholder="Find a route or model"
          value={search}
          onChange={(event) => setSearch(event.target.value)}
        />
      )}
      <div className="tabs">
        {found.map(({ id, kind, method, path }) => (
          <a key={id} href={`#${encodeURI(id)}`} aria-current={path === current.path ? "page" : undefined}>
            <span className="method">{kind === "chat" ? "CHAT" : method}</span> {path}
          </a>
        ))}
      </div>
      {found.length === 0 && <p className="muted">No route matches.</p>}
    </nav>
  );
}

/** Offers the chat and the methods of the current path. */
export function Variants({ endpoints, current }: { endpoints: Endpoint[]; current: Endpoint }) {
  const variants = endpoints.filter(({ path }) => path === current.path);
  if (variants.length < 2) return <Badge tone="info">{current.method}</Badge>;
  return (
    <nav className="tabs" aria-label="Kind of request">
      {variants.map(({ id, kind, method }) => (
        <a key={id} href={`#${encodeURI(id)}`} aria-current={id === current.id ? "page" : undefined}>
          {kind === "chat" ? "Chat" : method}
        </a>
      ))}
    </nav>
  );
}
