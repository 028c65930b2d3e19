import type { Revision } from "./reports";
import type { PipelineRow } from "./summaries";

type Progress = Pick<Revision, "revision" | "phase" | "activity" | "weight">;

/** A row comes from the last sample, so it can be some seconds behind the revisions on the same page. */
export function withCurrentState(row: PipelineRow, revisions: Progress[]): PipelineRow {
  const newest = revisions.findLast(({ phase }) => phase !== "retiring");
  if (!newest) return row;
  const shown = revisions.find(({ phase }) => phase === "serving") ?? newest;
  return {
    ...row,
    phase: shown.phase,
    activity: shown.activity ?? null,
    rollout: newest === shown ? null : { waits_for: null, waits_for_promotion: false, ...newest },
  };
}

/** Names the first models and routes, and counts the others. */
export function served({ models, routes }: Pick<PipelineRow, "models" | "routes">): string {
  const shown = models.length > 0 ? 1 : 2;
  const shorten = (names: string[]) =>
    names.slice(0, shown).join(", ") + (names.length > shown ? ` +${names.length - shown}` : "");
  return [models, [...new Set(routes)]].map(shorten).filter(Boolean).join(" · ");
}
