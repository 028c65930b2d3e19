/** Returns the URL of a path of the gateway. It keeps the prefix under which a proxy serves this page. */
export function urlOf(path: string): string {
  if (!path.startsWith("/")) throw new Error(`The path "${path}" must begin with a slash.`);
  return new URL(`../..${path}`, location.origin + location.pathname).href;
}

export function keyHeaders(key: string): [string, string][] {
  if (/[^ -~]/.test(key)) throw new Error("The API key has a character that is not ASCII: copy it again.");
  return key ? [["authorization", `Bearer ${key}`]] : [];
}

export async function getJson(path: string, key: string, signal?: AbortSignal): Promise<unknown> {
  const response = await fetch(urlOf(path), { headers: keyHeaders(key), cache: "no-cache", signal });
  if (!response.ok) throw new Error(`${urlOf(path)} responded with status ${response.status}`);
  return response.json();
}
