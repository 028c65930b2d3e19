import type { Tone } from "../../shared/components";
import type { Overview } from "../data/summaries";
import { rate } from "../text/format";

export interface Finding {
  kind: "Problem" | "Errors" | "Canary" | "Advice";
  tone: Tone;
  /** Null for the cluster itself. */
  pipeline: string | null;
  lines: string[];
}

/** Returns everything that needs attention, the most urgent first. */
export function findings({ problems, pipelines }: Pick<Overview, "problems" | "pipelines">): Finding[] {
  const grouped = new Map<string | null, string[]>([[null, []]]);
  for (const { pipeline, text } of problems) {
    grouped.set(pipeline, [...(grouped.get(pipeline) ?? []), withoutName(text, pipeline)]);
  }
  return [
    ...[...grouped].flatMap(([pipeline, lines]) => finding("Problem", "bad", pipeline, lines)),
    ...pipelines.flatMap(({ name, error_rate: errors, rate: all }) =>
      errors ? finding("Errors", "bad", name, [`requests fail at ${rate(errors)}, of ${rate(all)} in total`]) : [],
    ),
    ...pipelines.flatMap(({ name, advice }) =>
      advice ? finding("Advice", "warn", name, [advice.problem, advice.remedy]) : [],
    ),
    ...pipelines.flatMap(({ name, rollout }) =>
      rollout?.waits_for_promotion
        ? finding("Canary", "info", name, [
            `revision ${rollout.revision} has ${rollout.weight}% of the requests, and waits for promotion`,
          ])
        : [],
    ),
  ];
}

function finding(kind: Finding["kind"], tone: Tone, pipeline: string | null, lines: string[]): Finding[] {
  return lines.length > 0 ? [{ kind, tone, pipeline, lines }] : [];
}

/** Removes the name of the pipeline from the start of its problem. */
export function withoutName(text: string, pipeline: string | null): string {
  const prefix = pipeline && [`${pipeline}: `, `${pipeline} `].find((start) => text.startsWith(start));
  return text.slice(prefix?.length);
}
