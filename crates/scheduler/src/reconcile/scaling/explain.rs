//! Tells users why a revision has its activity, and its stages their sizes.

use std::time::Instant;

use mosec_types::topology::Activity;
use mosec_types::{StageIndex, StageSpec};

use super::observed::Observed;
use super::{SAMPLE_INTERVAL, Scaler};
use crate::planner::{Obstacle, Unplaced};
use crate::state::{Model, Rollout};

impl Scaler {
    /// Explains the activity of a serving revision with `idle_timeout`.
    pub fn explain_activity(&self, model: &Model, rollout: &Rollout, now: Instant) -> Option<String> {
        let deployment = &rollout.deployment;
        let timeout = deployment.spec.idle_timeout?;
        let observed = self.observed.get(&deployment.revision)?;
        let reason = model
            .last_scaling(rollout)
            .map_or("no reason is recorded", |it| &it.reason);
        let open = observed.requests.open;
        let held = observed.requests.held;
        let jobs = observed.requests.queued_jobs;
        let waiting = match jobs {
            0 => format!("held requests: {held}"),
            _ => format!("held requests: {held}; queued jobs: {jobs}"),
        };
        Some(
            match (deployment.activity, self.round.waiting.get(&deployment.revision)) {
                // The next decision may also be due in a moment.
                (Activity::Active, _) if observed.idle_for(now) > timeout + SAMPLE_INTERVAL => {
                    let awaited = match model.rolling_out(&deployment.spec.name) {
                        Some(_) => "the end of the rollout",
                        None => "the reports of all gateways",
                    };
                    format!("no request for {timeout:?}; waits for {awaited}")
                }
                (Activity::Active, _) => {
                    format!("idle for {}s of {timeout:?}", observed.idle_for(now).as_secs())
                }
                (Activity::Stopping, _) if open == 0 => {
                    format!("{reason}; waits for the reports of all gateways")
                }
                (Activity::Stopping, _) => format!("{reason}; open requests: {open}"),
                (Activity::Stopped | Activity::Starting, Some(wait)) => {
                    format!("{waiting}; waits for {}", wait.reason)
                }
                (Activity::Stopped, None) if held + jobs > 0 => {
                    format!("{waiting}; waits for the new revision")
                }
                (Activity::Stopped, None) => match self.start_problem(model, rollout, now) {
                    Some(problem) => format!("{reason}; {problem}"),
                    None => format!("{reason}; the next request starts it"),
                },
                (Activity::Starting, _) => waiting,
                (Activity::Failed, _) => reason.to_owned(),
            },
        )
    }

    /// Returns why requests fail or would fail, for a revision that is not active.
    pub(crate) fn start_problem(&self, model: &Model, rollout: &Rollout, now: Instant) -> Option<String> {
        let deployment = &rollout.deployment;
        let observed = self.observed.get(&deployment.revision)?;
        let limit = deployment.spec.start_wait_limit();
        // Requests wait for an update that has its places.
        let has_no_update = || {
            let update = model.rolling_out(&deployment.spec.name).filter(|it| it.promoted);
            update.is_none_or(|it| it.deployment.placements.is_empty())
        };
        match (deployment.activity, &observed.lack_of_room.0) {
            (Activity::Failed, _) => Some("its last start has failed".into()),
            (Activity::Starting, _) if observed.turn_began.is_some() => {
                let cause = model.last_scaling(rollout).map(|it| it.reason.as_str());
                Some(cause.unwrap_or("a stage has lost its last ready replica").into())
            }
            (Activity::Stopped, Some(obstacle)) if has_no_update() => {
                Some(format!("it cannot start: {obstacle}"))
            }
            // Before a request asks for the next attempt, it is healthy. Otherwise, a load balancer would never send one.
            (activity, _)
                if observed.has_failed && (activity == Activity::Starting || observed.demand.is_some()) =>
            {
                Some("its last start has failed, and the next one is not ready yet".into())
            }
            _ => (now > observed.demand?.since + limit)
                .then(|| format!("it has not started within {limit:?} (`max_start_wait`)")),
        }
    }

    /// Explains the size of each stage of an active revision. The texts of stages without `max_replicas` are empty.
    pub fn explain_sizes(&self, rollout: &Rollout) -> Vec<String> {
        let deployment = &rollout.deployment;
        if !deployment.activity.is_active() {
            return Vec::new();
        }
        let Some(observed) = self.observed.get(&deployment.revision) else {
            return Vec::new();
        };
        let explain = |(index, stage)| explain_size(rollout, observed, index, stage).unwrap_or_default();
        deployment.stages().map(explain).collect()
    }

    /// Returns the replicas that the newest load of a stage needs, without limits.
    pub fn need(&self, rollout: &Rollout, stage: StageIndex) -> Option<u32> {
        let observed = self.observed.get(&rollout.deployment.revision)?;
        Some(observed.stages.get(usize::from(stage.0))?.need())
    }
}

/// Explains why a stopped revision would get no place. Names no other pipeline, because limited deployers read this.
pub(super) fn lack_of_room(rollout: &Rollout, unplaced: &Unplaced) -> String {
    if !unplaced
        .reasons
        .iter()
        .any(|(_, it)| matches!(it, Obstacle::Full(_)))
    {
        return unplaced.to_string();
    }
    let priority = rollout.deployment.spec.priority;
    format!(
        "{unplaced}; only pipelines with `idle_timeout` and a `priority` of at most {priority} stop for it"
    )
}

fn explain_size(
    rollout: &Rollout,
    observed: &Observed,
    index: StageIndex,
    stage: &StageSpec,
) -> Option<String> {
    let size = observed.stages.get(usize::from(index.0))?;
    let max = stage.max_replicas?;
    let need = size.need();
    let current = rollout.deployment.replica_count(index);
    let limit = match &observed.obstacle {
        _ if need < current && current <= rollout.minimum_of(index) => "; at its minimum".into(),
        _ if need < current => format!("; keeps the highest need of the last {}s", size.stay().as_secs()),
        _ if need > current && current >= max => "; at max_replicas".into(),
        Some(obstacle) if need > current => format!("; {obstacle}"),
        _ => String::new(),
    };
    Some(size.explain(stage) + &limit)
}
