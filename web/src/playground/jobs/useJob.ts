import { useEffect, useEffectEvent, useState } from "react";
import { messageOf } from "../values/value";
import { isUnfinished, rememberedJob, rememberJob, requestJob, type Job } from "./job";

export interface JobState {
  /** Empty without a job. */
  id: string;
  job?: Job;
  isMissing?: boolean;
  pollError?: string;
  cancelError?: string;
}

/** Pauses double up to the maximum, so that the result of a short job appears at once. */
const FIRST_PAUSE_MILLIS = 30;
const MAX_PAUSE_MILLIS = 500;

/** Follows the latest job of a route, also after a reload. Calls `onResult` when it has succeeded or failed. */
export function useJob(route: string, key: string, onResult: (id: string) => void) {
  const [state, setState] = useState<JobState>(() => ({ id: rememberedJob(route) }));
  const { id } = state;
  const needsPolls = id !== "" && (!state.job || isUnfinished(state.job));
  const reportResult = useEffectEvent(onResult);

  useEffect(() => {
    if (!needsPolls) return;
    let isCurrent = true;
    let timer = setTimeout(() => void poll(FIRST_PAUSE_MILLIS));
    async function poll(pause: number) {
      try {
        const job = await requestJob("GET", id, key);
        if (!isCurrent) return;
        setState(({ cancelError }) => ({ id, job, isMissing: !job, cancelError }));
        if (job?.status === "succeeded" || job?.status === "failed") reportResult(id);
        if (!isUnfinished(job)) return;
      } catch (error) {
        if (!isCurrent) return;
        setState((known) => ({ ...known, pollError: messageOf(error) }));
      }
      timer = setTimeout(() => void poll(Math.min(2 * pause, MAX_PAUSE_MILLIS)), pause);
    }
    return () => {
      isCurrent = false;
      clearTimeout(timer);
    };
  }, [id, key, needsPolls]);

  /** Without a job, forgets the current one. */
  function follow(job?: Job) {
    rememberJob(route, job?.id ?? "");
    setState({ id: job?.id ?? "", job: isUnfinished(job) ? job : undefined });
  }
  async function cancel() {
    const changes = await requestJob("DELETE", id, key).then(
      (job) => ({ job, isMissing: !job, pollError: undefined, cancelError: undefined }),
      (error: unknown) => ({ cancelError: messageOf(error) }),
    );
    setState((known) => (known.id === id ? { ...known, ...changes } : known));
  }
  return { state, follow, cancel };
}
