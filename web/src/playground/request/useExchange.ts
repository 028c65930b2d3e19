import { useEffect, useRef, useState } from "react";
import { receive, type Exchange } from "../response/exchange";
import { keyHeaders } from "../routes/gateway";
import { encodeBody, type Call } from "./call";

/** Sends one request at a time, and keeps the state of the latest. */
export function useExchange(key: string) {
  const [exchange, setExchange] = useState<Exchange>();
  const current = useRef<AbortController>(null);
  useEffect(() => () => current.current?.abort(), []);

  function send(prepare: (signal: AbortSignal) => Promise<Call>): Promise<Exchange> {
    const controller = new AbortController();
    const { signal } = controller;
    current.current?.abort();
    current.current = controller;
    async function start(markSent: () => void) {
      const { url, method, headers, body } = await prepare(signal);
      const encoded = body && (await encodeBody(body));
      markSent();
      return fetch(url, {
        method,
        signal,
        cache: "no-store",
        headers: [...headers, ...keyHeaders(key), ["mosec-trace", "1"]],
        body: encoded,
      });
    }
    return receive(start, signal, (state) => {
      if (current.current === controller) setExchange(state);
    });
  }
  function clear() {
    current.current?.abort();
    current.current = null;
    setExchange(undefined);
  }
  return { exchange, isRunning: exchange?.state === "running", send, clear, stop: () => current.current?.abort() };
}
