import { Code } from "../../shared/Code";
import { Notice } from "../../shared/components";
import { ActionButton } from "../actions/ActionButton";
import { scale } from "../actions/actions";
import type { Advice, Revision } from "../data/reports";
import { href } from "../data/route";
import type { PipelineDetails } from "../data/summaries";
import { allAdvice, withoutName } from "../overview/findings";
import { capitalize, rate, summarize } from "../text/format";
import { Prose } from "../text/Prose";
import { useLimit } from "../widgets/useLimit";
import { Reason } from "./Reason";

/** The problems of a pipeline with their causes, and its advice. */
export function Notices({ pipeline: { name, revisions, problems, row } }: { pipeline: PipelineDetails }) {
  const current = revisions.filter((each) => each === revisions.at(-1) || !["failed", "retiring"].includes(each.phase));
  // The cause of a failed revision follows in full.
  const lines = problems
    .map(({ text }) => withoutName(text, name))
    .filter((line) => !/^revision \d+ has failed/.test(line));
  const [shown, more] = useLimit([...new Set([...lines, ...current.flatMap((each) => each.unplaced)])], 5);
  const errors = row?.error_rate ?? 0;
  return (
    <>
      {shown.length > 0 && (
        <Notice tone="warn">
          {shown.map((line) => (
            <p key={line}>
              <Prose>{capitalize(line)}</Prose>
            </p>
          ))}
          {more}
        </Notice>
      )}
      {errors > 0 && (
        <Notice tone="bad" isAlert={false}>
          Requests fail at {rate(errors)}. <a href={href("logs", { pipeline: name })}>Show the logs</a>
        </Notice>
      )}
      {current.map((revision) => (
        <Cause key={revision.revision} revision={revision} />
      ))}
      {current.flatMap((revision) =>
        allAdvice(revision.advice).map((advice) => (
          <AdviceNotice
            key={`${revision.revision} ${advice.stage} ${advice.setting}`}
            revision={revision}
            advice={advice}
          />
        )),
      )}
    </>
  );
}

/** Explains why a revision, or one of its replicas, does not run. */
function Cause({ revision: { name, revision, reason, activity, activity_reason, replicas } }: { revision: Revision }) {
  const failure = (title: string, error: string) => (
    <Notice tone="bad" title={title} isAlert={false}>
      <p>
        <Prose>{summarize(error)}</Prose>
      </p>
      {error.trim().includes("\n") && <Code>{error.trim()}</Code>}
      <a href={href("logs", { pipeline: name, revision: String(revision) })}>Logs of revision {revision}</a>
    </Notice>
  );
  const broken = replicas.find(({ state, last_error }) => last_error && ["back-off", "starting"].includes(state));
  if (reason) return failure(`Revision ${revision} has failed`, reason);
  if (activity === "failed" && activity_reason) return failure("The last start has failed", activity_reason);
  if (broken?.last_error)
    return failure(`A replica of ${broken.stage} has failed on ${broken.node}`, broken.last_error);
  if (!activity || activity === "active") return null;
  return (
    <Notice title={`Revision ${revision} is ${activity}`}>
      {activity_reason && <Reason text={capitalize(activity_reason)} />}
    </Notice>
  );
}

function AdviceNotice({ revision: { name, stages }, advice }: { revision: Revision; advice: Advice }) {
  const { problem, remedy, setting, command } = advice;
  return (
    <Notice tone="info" title={<Prose>{capitalize(problem)}</Prose>}>
      <Prose>{capitalize(remedy)}</Prose>
      {command && (
        <div className="row remedy">
          <Code>{command}</Code>
          {setting === "replicas" && <ActionButton action={scale(name, stages, advice)} className="primary" />}
        </div>
      )}
    </Notice>
  );
}
