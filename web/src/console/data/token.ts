import { useSyncExternalStore } from "react";
import { load, store } from "../../shared/storage";

// Behind an Ingress, several consoles can share an origin.
const key = () => `mosec.token:${location.pathname}`;

/** Returns the token in a link, or the text if it is a token. */
export function parseToken(text: string): string | undefined {
  return /(?:^|#token=)([\w.~+/=-]+)$/.exec(text.trim())?.[1];
}

export function currentToken(): string {
  return load(key()) ?? "";
}

export function setToken(token: string): void {
  store(key(), token);
  // The browser notifies only the other tabs.
  dispatchEvent(new Event("storage"));
}

export function useToken(): string {
  return useSyncExternalStore(subscribe, currentToken);
}

/** Moves the token out of the address, so that bookmarks and shared links do not contain it. */
export function takeTokenFromAddress(): void {
  const token = parseToken(location.hash);
  if (!token) return;
  history.replaceState(null, "", "#/");
  setToken(token);
}

function subscribe(listener: () => void) {
  addEventListener("storage", listener);
  return () => removeEventListener("storage", listener);
}
