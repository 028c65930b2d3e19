// `localStorage` throws if the browser blocks site data. Values then last until the page closes.
const fallback = new Map<string, string>();

export function load(key: string): string | undefined {
  try {
    return fallback.get(key) ?? localStorage.getItem(key) ?? undefined;
  } catch {
    return undefined;
  }
}

export function store(key: string, value: string): void {
  try {
    localStorage.setItem(key, value);
  } catch {
    fallback.set(key, value);
  }
}
