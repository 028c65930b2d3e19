import { useState, useSyncExternalStore } from "react";
import { Boundary } from "../shared/Boundary";
import { Notice } from "../shared/components";
import { ChatView } from "./chat/ChatView";
import { RequestView } from "./request/RequestView";
import { hasBody, type Endpoint } from "./routes/endpoints";
import { RouteList, Variants } from "./routes/RouteList";
import { attempt } from "./values/value";

function subscribe(listener: () => void) {
  addEventListener("hashchange", listener);
  return () => removeEventListener("hashchange", listener);
}

/** Shows the route that the address names. Earlier views are only hidden, so that they keep inputs and results. */
export function Workspace({ endpoints, apiKey }: { endpoints: Endpoint[]; apiKey: string }) {
  const wanted = useSyncExternalStore(subscribe, () => attempt(() => decodeURI(location.hash.slice(1))));
  const [visited, setVisited] = useState<string[]>([]);
  const current =
    endpoints.find(({ id }) => id === (wanted || visited[0])) ??
    endpoints.find(({ method }) => hasBody(method)) ??
    endpoints[0];
  if (!current) return null;
  if (!visited.includes(current.id)) setVisited([...visited, current.id]);
  return (
    <div className="workspace">
      {endpoints.some(({ path }) => path !== current.path) && <RouteList endpoints={endpoints} current={current} />}
      <div className="stack">
        {wanted && wanted !== current.id && <Notice tone="warn">This gateway has no route {wanted}.</Notice>}
        <div className="row">
          <Variants endpoints={endpoints} current={current} />
          <h1>{current.path}</h1>
          <span className="muted end">{current.summary}</span>
        </div>
        {current.needsKey && !apiKey && (
          <Notice tone="info">
            This route needs an API key. Enter it at the top of the page, which does not store it.
          </Notice>
        )}
        {endpoints
          .filter(({ id }) => visited.includes(id))
          .map((route) => (
            <div key={route.id} hidden={route !== current}>
              <Boundary>
                {route.kind === "chat" ? (
                  <ChatView route={route} apiKey={apiKey} />
                ) : (
                  <RequestView route={route} apiKey={apiKey} isVisible={route === current} />
                )}
              </Boundary>
            </div>
          ))}
      </div>
    </div>
  );
}
