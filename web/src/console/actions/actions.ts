// The changes that buttons make, each with the command that does the same.
import { nodePath, pipelinePath } from "../data/client";
import type { Advice, Revision, Stage } from "../data/reports";
import { withQuery, type Query } from "../data/route";

export interface Action {
  label: string;
  title: string;
  effect: string;
  warning?: string;
  needs: "can_deploy" | "can_drain";
  path: string;
  fields?: { label: string; value: number; min: number; max?: number }[];
  /** Takes the value of each field. Returns nothing if they would change nothing. */
  plan: (values: number[]) => { command: string; body: object } | undefined;
}

type Target = Pick<Revision, "name" | "revision">;
type Size = Pick<Stage, "name" | "goal">;
type Canary = Target & { stages: Size[]; traffic: Pick<Revision["traffic"], "errors" | "requests"> };

function mosectl(...words: (string | number)[]): string {
  const quote = (word: string) => (/^[\w%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
  return ["mosectl", ...words.map(String).map(quote)].join(" ");
}

const onPipeline = (name: string, verb: string) =>
  ({ needs: "can_deploy", path: `${pipelinePath(name)}/${verb}` }) as const;

const onNode = (name: string, verb: string) =>
  ({
    needs: "can_drain",
    path: `${nodePath(name)}/${verb}`,
    plan: () => ({ command: mosectl("node", verb, name), body: {} }),
  }) as const;

/** A deployment takes its numbers from the file, so it can undo `scale`. */
function fewerReplicas(name: string, serving: Size[], next: Size[]): string | undefined {
  const smaller = serving.flatMap((old) =>
    next
      .filter((stage) => stage.name === old.name && stage.goal < old.goal)
      .map((stage) => ({ ...stage, before: old.goal })),
  );
  if (smaller.length === 0) return undefined;
  const changes = smaller.map((stage) => `${stage.name} goes from ${stage.before} to ${stage.goal}`);
  const command = mosectl("scale", name, ...smaller.map((stage) => `${stage.name}=${stage.before}`));
  return `This revision has fewer replicas: ${changes.join(", ")}. To keep them, first run \`${command}\`.`;
}

function errorsOf({ errors, requests }: Canary["traffic"]): string | undefined {
  return errors > 0 ? `This revision had errors in ${errors} of its ${requests} requests.` : undefined;
}

export const promote = ({ name, revision, stages, traffic }: Canary, serving: Size[]): Action => ({
  ...onPipeline(name, "promote"),
  label: "Promote",
  title: `Promote revision ${revision} of ${name}`,
  effect: "It replaces the serving revision, and then receives all requests.",
  warning: [errorsOf(traffic), fewerReplicas(name, serving, stages)].join(" ").trim() || undefined,
  plan: () => ({ command: mosectl("rollout", "promote", name, "--revision", revision), body: { revision } }),
});

export const abort = ({ name, revision }: Target): Action => ({
  ...onPipeline(name, "abort"),
  label: "Abort",
  title: `Abort revision ${revision} of ${name}`,
  effect: "Its replicas stop. If an earlier revision is serving, it receives all requests again.",
  plan: () => ({ command: mosectl("rollout", "abort", name, "--revision", revision), body: { revision } }),
});

export const setWeight = ({ name, revision }: Target, current: number): Action => ({
  ...onPipeline(name, "weight"),
  label: "Set weight",
  title: `Set the weight of revision ${revision} of ${name}`,
  effect: "The canary receives this share of the requests, and the serving revision receives the rest.",
  fields: [{ label: "Percent of the requests", value: current, min: 0, max: 100 }],
  plan: ([weight = current]) => ({
    command: mosectl("rollout", "set-weight", name, `${weight}%`, "--revision", revision),
    body: { revision, weight },
  }),
});

export const restart = (name: string): Action => ({
  ...onPipeline(name, "restart"),
  label: "Restart",
  title: `Restart ${name}`,
  effect: "A normal rollout replaces all workers. They get the newest values of their secrets.",
  plan: () => ({ command: mosectl("rollout", "restart", name), body: {} }),
});

export const rollBack = ({ name, revision }: Target): Action => ({
  ...onPipeline(name, "rollback"),
  label: "Roll back",
  title: `Roll ${name} back to revision ${revision}`,
  effect:
    "Its code and settings are deployed again, as a new revision. " +
    "Stages that you have scaled keep their number of replicas, and the others get the number of that revision.",
  plan: () => ({ command: mosectl("rollback", name, revision), body: { revision } }),
});

export const scale = (name: string, stages: Size[], advice?: Advice): Action => ({
  ...onPipeline(name, "scale"),
  label: advice ? "Apply" : "Scale",
  title: `Scale ${name}`,
  effect:
    "Set the number of replicas of each stage. For a stage with `max_replicas`, this is the minimum. " +
    "Put the number into your script or manifest too, because the next deployment uses the number in that file.",
  fields: stages.map((stage) => ({
    label: stage.name,
    value: stage.name === advice?.stage ? Number(advice.value) : stage.goal,
    min: 1,
  })),
  plan(values) {
    // Another user may have scaled the other stages since the dialog opened.
    const changed = stages.flatMap((stage, index) =>
      values[index] === stage.goal ? [] : [[stage.name, values[index]] as const],
    );
    if (changed.length === 0) return undefined;
    return {
      command: mosectl("scale", name, ...changed.map((pair) => pair.join("="))),
      body: { replicas: Object.fromEntries(changed) },
    };
  },
});

export const drain = (name: string): Action => ({
  ...onNode(name, "drain"),
  label: "Drain",
  title: `Drain ${name}`,
  effect: "Its replicas move to other nodes and finish their requests. The node gets no new replicas.",
});

export const uncordon = (name: string): Action => ({
  ...onNode(name, "uncordon"),
  label: "Uncordon",
  title: `Uncordon ${name}`,
  effect: "The node can get replicas again.",
});

const JOB_CHANGES = {
  retry: ["Retry", "Failed jobs run again with their IDs. The failed lines of a batch run as a new batch."],
  cancel: ["Cancel work", "Unfinished jobs and batches end, and cannot be retried. Batches keep their results so far."],
  delete: ["Delete", "Finished work and uploaded files are deleted for good. Clients can no longer fetch the results."],
} as const;

/** `query` has the ID or the flags of the command. */
export function changeJobs(verb: keyof typeof JOB_CHANGES, query: Query): Action {
  const [label, effect] = JOB_CHANGES[verb];
  const words = Object.entries(query).flatMap(([name, value]) =>
    !value ? [] : name === "id" ? [value] : [`--${name}`, value],
  );
  return {
    needs: "can_deploy",
    path: withQuery(`jobs/${verb}`, query),
    label,
    title: `${label}: ${query.id ?? "all that match the filters"}`,
    effect,
    plan: () => ({ command: mosectl("jobs", verb, ...words), body: {} }),
  };
}
