import { useState } from "react";
import type { Endpoint } from "./endpoints";

/** Longer lists get a search field. */
const SHORT_LIST = 10;

export function RouteList({ endpoints, current }: { endpoints: Endpoint[]; current: Endpoint }) {
  const [search, setSearch] = useState("");
  const found = endpoints.filter(({ path, models = [] }) =>
    [path, ...models].join(" ").toLowerCase().includes(search.toLowerCase()),
  );
  return (
    <nav className="routes" aria-label="Routes">
      {(endpoints.length > SHORT_LIST || search) && (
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
          <a key={id} href={`#${encodeURI(id)}`} aria-current={id === current.id ? "page" : undefined}>
            <span className="method">{kind === "chat" ? "CHAT" : method}</span> {path}
          </a>
        ))}
      </div>
      {found.length === 0 && <p className="muted">No route matches.</p>}
    </nav>
  );
}
