import { useMemo, useState } from "react";
import useSWR from "swr";
import { Code } from "../shared/Code";
import { Empty, Notice } from "../shared/components";
import { Header } from "../shared/Header";
import { Waiting } from "./response/Waiting";
import { endpointsOf } from "./routes/endpoints";
import { getJson } from "./routes/gateway";
import { Workspace } from "./Workspace";

/** A page without routes asks for them at this interval. Other pages ask when they get the focus. */
const POLL_MILLIS = 2000;

async function load([, key]: [string, string]) {
  // During an upgrade, the request for models may reach a gateway that does not know it.
  return Promise.all([
    getJson("/openapi/metadata.json", key),
    getJson("/openapi/playground/models.json", key).catch(() => ({})),
  ]);
}

const refreshInterval = (data?: [unknown, unknown]) => (data && endpointsOf(...data).length ? 0 : POLL_MILLIS);

export function App() {
  // The key is never stored, because the pages of pipelines have the same origin.
  const [key, setKey] = useState("");
  const { data, error } = useSWR<[unknown, unknown], Error>(["routes", key], load, {
    keepPreviousData: true,
    refreshInterval,
    errorRetryInterval: POLL_MILLIS,
  });
  const endpoints = useMemo(() => data && endpointsOf(...data), [data]);
  return (
    <>
      <Header name="Playground">
        <a className="button quiet reference" href="../swagger/" target="_blank">
          API reference
        </a>
        <input
          className="key"
          type="password"
          aria-label="API key"
          placeholder="API key"
          autoComplete="off"
          value={key}
          onChange={(event) => setKey(event.target.value.trim())}
        />
      </Header>
      <main className="page stack">
        {error && (
          <Notice tone="warn" isAlert title="Cannot load the routes. The page keeps trying.">
            {error instanceof TypeError ? "The server does not respond: check that it is running." : error.message}
          </Notice>
        )}
        {!endpoints && !error && <Waiting elapsed={0} />}
        {endpoints?.length === 0 && (
          <div className="card">
            <Empty title="No pipeline is serving yet">
              Deploy one, and its routes appear here.<Code>mosectl deploy server.py</Code>
            </Empty>
          </div>
        )}
        {endpoints && <Workspace endpoints={endpoints} apiKey={key} />}
      </main>
    </>
  );
}
