import { useSyncExternalStore } from "react";
import { load, store } from "./storage";

const KEY = "mosec.theme";
const prefersDark = matchMedia("(prefers-color-scheme: dark)");
const listeners = new Set<() => void>();

const systemTheme = () => (prefersDark.matches ? "dark" : "light");
const currentTheme = () => load(KEY) || systemTheme();

export function useTheme(): string {
  return useSyncExternalStore(subscribe, currentTheme);
}

/** Switches between light and dark. After a switch to the theme of the system, the page follows the system again. */
export function toggleTheme(): void {
  const next = currentTheme() === "dark" ? "light" : "dark";
  store(KEY, next === systemTheme() ? "" : next);
  apply();
}

function subscribe(listener: () => void) {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

function apply() {
  document.documentElement.dataset.theme = currentTheme();
  for (const listener of listeners) listener();
}

prefersDark.addEventListener("change", apply);
addEventListener("storage", apply);
apply();
