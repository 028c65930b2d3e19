import type { PipelineRow } from "./summaries";

/** Names the first models and routes, and counts the others. */
export function served({ models, routes }: Pick<PipelineRow, "models" | "routes">): string {
  const shown = models.length > 0 ? 1 : 2;
  const shorten = (names: string[]) =>
    names.slice(0, shown).join(", ") + (names.length > shown ? ` +${names.length - shown}` : "");
  return [models, [...new Set(routes)]].map(shorten).filter(Boolean).join(" · ");
}
