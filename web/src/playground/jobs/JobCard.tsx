import { CopyButton } from "../../shared/Code";
import { Badge, Card, Notice, type Tone } from "../../shared/components";
import { isUnfinished, jobUrl, type Job } from "./job";
import "./jobs.css";
import type { JobState } from "./useJob";

const TONES: Record<Job["status"], Tone> = {
  queued: "plain",
  running: "info",
  succeeded: "good",
  failed: "bad",
  cancelled: "warn",
};

export function JobCard({ id, job, isMissing, pollError, cancelError }: JobState) {
  const summary = (
    <>
      <span aria-live="polite" data-job={job?.status}>
        {job && <Badge tone={TONES[job.status]}>{job.status}</Badge>}
      </span>
      <span className="muted small mono job-id">{id}</span>
      <CopyButton text={jobUrl(id)} label="Copy the URL of the job" />
    </>
  );
  return (
    <Card title="Job" actions={summary}>
      {job && (
        <p className="row figures">
          {describe(job)}
          {job.attempt > 1 && <span className="muted small end">Attempt {job.attempt}</span>}
        </p>
      )}
      {job && isUnfinished(job) && (
        <>
          <progress aria-label="Progress" value={job.status === "queued" ? 0 : (job.progress ?? undefined)} />
          <p className="muted small">The job continues if you reload or close this page.</p>
        </>
      )}
      {isMissing && (
        <Notice tone="info" title="The job was not found">
          If you sent it with an API key, enter this key at the top. Otherwise, it has expired or was deleted.
        </Notice>
      )}
      {pollError && (
        <Notice tone="warn" title="Cannot read the status. The page keeps trying.">
          {pollError}
        </Notice>
      )}
      {cancelError && isUnfinished(job) && (
        <Notice tone="bad" title="The job was not cancelled. Try again.">
          {cancelError}
        </Notice>
      )}
    </Card>
  );
}

function describe({ status, position, progress, created_at, started_at, finished_at }: Job): string {
  if (status === "queued" && position === null) return "Waiting in the queue";
  if (status === "queued") return `Number ${(position ?? 0) + 1} in the queue`;
  if (status === "running") return progress === null ? "In progress" : `${Math.round(progress * 100)}% done`;
  if (started_at === null || finished_at === null) return "It did not start.";
  return `It waited for ${time(started_at - created_at)} and ran for ${time(finished_at - started_at)}.`;
}

function time(seconds: number): string {
  if (seconds < 1) return "less than 1 s";
  return seconds < 120 ? `${Math.round(seconds)} s` : `${Math.round(seconds / 60)} min`;
}
