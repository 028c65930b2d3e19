//! Names the stages that limit a pipeline, and the settings that would help (ADR 70). Pure.
//!
//! [`limit`] finds the stages, [`remedy`] chooses the change, and this module puts both into words. If no stage is at
//! its limit, [`idle`] looks for a setting that keeps requests from the replicas. [`cache`] looks at the tokens of
//! language models.

mod cache;
mod idle;
mod limit;
mod remedy;
mod stage;

use std::fmt;

use mosec_cli::terminal::sanitize;
use serde::Serialize;

pub use self::cache::advise_on_cache;
pub use self::idle::{Jobs, Withheld, explain_idle};
use self::limit::Limit;
pub(crate) use self::limit::add_waiting;
use self::remedy::Remedy;
pub use self::stage::{Stage, StageLoad};

/// The place where a pipeline runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place<'a> {
    Script,
    Cluster { pipeline: &'a str, has_rollout: bool },
}

/// Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Advice {
    pub(crate) stage: String,
    pub(crate) problem: String,
    pub remedy: String,
    /// The key of the stage to change, if a known value helps.
    pub(crate) setting: Option<&'static str>,
    pub(crate) value: Option<String>,
    pub(crate) command: Option<String>,
    /// The advice for further limiting stages, and about the cache.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) others: Vec<Advice>,
    /// Whether the stage would grow if its pipeline had no rollout.
    #[serde(skip)]
    awaits_rollout: bool,
}

impl Advice {
    fn new(stage: &str, problem: String, remedy: String) -> Self {
        Self {
            stage: stage.into(),
            problem,
            remedy,
            setting: None,
            value: None,
            command: None,
            others: Vec::new(),
            awaits_rollout: false,
        }
    }

    /// Adds advice with another cause, which is shown after this one.
    pub fn followed_by(mut self, other: Self) -> Self {
        self.others.push(other);
        self
    }

    /// Adds that the weight of a canary keeps requests from the idle replicas of another revision.
    pub fn mention_weight(&mut self, idle_revision: u64, is_idle_canary: bool) {
        if self.awaits_rollout {
            let change = if is_idle_canary { "raise" } else { "lower" };
            self.remedy += &format!(
                " Revision {idle_revision} has idle replicas: to use them, {change} the canary's `weight` with `mosectl rollout set-weight`."
            );
        }
    }
}

/// Returns `None` for a healthy or idle pipeline. `stages` has the order of the specification.
pub fn advise(stages: &[Stage<'_>], place: Place<'_>) -> Option<Advice> {
    let limits = limit::find(stages).into_iter();
    let mut all = limits.map(|(stage, limit)| advise_stage(stages, stage, limit, place));
    let first = all.next()?;
    Some(Advice {
        others: all.collect(),
        ..first
    })
}

fn advise_stage(stages: &[Stage<'_>], stage: &Stage<'_>, limit: Limit, place: Place<'_>) -> Advice {
    let remedy = remedy::choose(
        stage,
        limit,
        matches!(
            place,
            Place::Cluster {
                has_rollout: true,
                ..
            }
        ),
    );
    let change = setting_of(remedy, place);
    let instruction = change
        .as_ref()
        .map(|(key, value)| format!("Set `{key}` to {value}"));
    let (setting, value) = change.unzip();
    let command = match (remedy, place) {
        (Remedy::Replicas(count), Place::Cluster { pipeline, .. }) if stage.spec.has_one_env() => {
            Some(scale_command(pipeline, &stage.spec.name, count))
        }
        _ => None,
    };
    let effect = match limit::starved_callee(stages, stage) {
        Some(callee) if limit == Limit::Capacity => format!(
            " Its callee {} can take {:.0} requests, so it neither fills nor scales.",
            callee.spec.name,
            callee.capacity()
        ),
        _ => String::new(),
    };
    let mut advice = Advice {
        stage: stage.spec.name.clone(),
        problem: format!(
            "Stage {} limits the pipeline: {}.{effect}",
            stage.spec.name,
            evidence(stage, limit)
        ),
        remedy: instruction.unwrap_or_default() + explanation(stage, remedy) + &alternative(stage, remedy),
        setting,
        value,
        command,
        others: Vec::new(),
        awaits_rollout: remedy == Remedy::FinishRollout,
    };
    // A backlog keeps any number of replicas busy. Beside enough clients, jobs get too little time to matter.
    if limit != Limit::Window && stage.jobs > stage.running() / 2.0 {
        advice.problem += " Most of this load is jobs, which use all free capacity.";
        advice.remedy += " If the jobs can wait, lower `jobs.parallel` of their route instead.";
    }
    advice
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n{}", sanitize(&self.problem), self.remedy)?;
        self.command
            .iter()
            .try_for_each(|command| writeln!(f, "    {}", sanitize(command)))?;
        self.others.iter().try_for_each(|other| other.fmt(f))
    }
}

fn evidence(stage: &Stage<'_>, limit: Limit) -> String {
    let (load, running) = (&stage.load, stage.running());
    match limit {
        Limit::Capacity => {
            let state = match (stage.spec.max_concurrency, stage.slots(), stage.ready) {
                (Some(2..), slots, _) => format!("the {slots} slots of each replica are in use"),
                (None, size @ 2.., _) if stage.fill() >= limit::FULL => {
                    format!("its batches of {size} are full")
                }
                (_, _, 1) => "its only replica is busy".into(),
                (_, _, ready) => format!("its {ready} replicas are busy"),
            };
            match stage.waiting().round() as u64 {
                0 => format!("{state}, and its callers wait"),
                1 => format!("{state}, and 1 request waits"),
                waiting => format!("{state}, and {waiting} requests wait"),
            }
        }
        Limit::Process => format!("each process uses a whole CPU, for which {running:.0} requests compete"),
        Limit::Turns => format!("its {running:.0} requests take turns instead of running at the same time"),
        Limit::Blocked => format!(
            "calls block its event loop for {:.0}% of the time",
            100.0 * stage.blocked.unwrap_or(0.0)
        ),
        Limit::Engine => format!("its callers wait for {running:.0} requests inside the engine"),
        Limit::Window => {
            let [window, work] = [load.window_ms, load.work_ms].map(Option::unwrap_or_default);
            format!("requests wait {window:.0} ms for their batch to fill, which then takes {work:.1} ms")
        }
    }
}

fn setting_of(remedy: Remedy, place: Place<'_>) -> Option<(&'static str, String)> {
    Some(match remedy {
        Remedy::Replicas(count) if place == Place::Script => ("num", count.to_string()),
        Remedy::Replicas(count) => ("replicas", count.to_string()),
        Remedy::MaxReplicas(count) => ("max_replicas", count.to_string()),
        Remedy::BatchSize(size) => ("max_batch_size", size.to_string()),
        Remedy::Concurrency(slots) => ("max_concurrency", slots.to_string()),
        Remedy::AdaptiveBatching => ("batching", "adaptive".into()),
        _ => return None,
    })
}

/// Returns the text after the new value, or the whole text if no setting changes.
fn explanation(stage: &Stage<'_>, remedy: Remedy) -> &'static str {
    let may_lack_cpus = stage.cpus.is_none() && stage.idle_cpus.is_some_and(|idle| idle < remedy::FEW_CPUS);
    match remedy {
        Remedy::Replicas(_) if !stage.spec.has_one_env() => {
            ", and add an entry to `env` for each new replica."
        }
        Remedy::Replicas(_) | Remedy::MaxReplicas(_) if may_lack_cpus => {
            " only if the stage mostly waits, for example for a GPU. Otherwise add CPUs, because this host has no idle one."
        }
        Remedy::Replicas(_) | Remedy::MaxReplicas(_) if stage.spec.engine.is_some() => {
            ". If the engine can serve more requests at once, raise `max_concurrency` instead."
        }
        Remedy::Replicas(_) | Remedy::MaxReplicas(_) => ".",
        Remedy::BatchSize(_) if limit::has_hidden_items(stage) => {
            ", because each item of a list and each call counts. If the rate does not rise, raise `max_batch_cost` if it is set, or add replicas."
        }
        Remedy::BatchSize(_) => ". If the rate does not rise, add replicas instead.",
        Remedy::Concurrency(slots) if slots < stage.slots() => {
            " (`max_batch_size` for a StepWorker), so that autoscaling sees the load."
        }
        Remedy::Concurrency(_) if stage.blocked.is_some() => {
            ", because its event loop has time for more requests."
        }
        Remedy::Concurrency(_) => {
            " (`max_batch_size` for a StepWorker). If the rate does not rise, do not raise it again: move calls that block the event loop to `asyncio.to_thread`, or add replicas."
        }
        Remedy::Unblock if stage.blocked.is_some() => {
            "Move them to `asyncio.to_thread`, or use an async library. The log of the stage names the line."
        }
        Remedy::Unblock => {
            "Move calls that block the event loop to `asyncio.to_thread`. If there are none, add replicas, or speed up the service that it awaits."
        }
        Remedy::AdaptiveBatching => ", so that a free replica starts at once instead of after `max_wait`.",
        Remedy::DeclareCapacity => {
            "Set its `max_concurrency` to the number of requests that the engine serves at once, so that its queue becomes visible."
        }
        Remedy::AddCpus => "Add CPUs or a host, because too few CPUs are idle for another replica.",
        Remedy::AddNode => "Add a node or free its resources, because no node has room for another replica.",
        Remedy::AwaitReplicas => {
            "Some of its replicas are starting or failing: wait for them, or look at their errors."
        }
        Remedy::AwaitAutoscaling => "Autoscaling adds replicas if the load lasts.",
        Remedy::FinishRollout => {
            "Finish or abort the rollout first, because it divides the replicas and requests between revisions."
        }
    }
}

/// Returns a change that is cheaper than replicas, but depends on code that the settings do not show.
fn alternative(stage: &Stage<'_>, remedy: Remedy) -> String {
    let needs_replicas = matches!(
        remedy,
        Remedy::Replicas(_)
            | Remedy::MaxReplicas(_)
            | Remedy::AddCpus
            | Remedy::AddNode
            | Remedy::AwaitAutoscaling
    );
    let mostly_waits = stage
        .cpus_per_replica()
        .is_none_or(|cpus| cpus < limit::FULL / 2.0);
    if !needs_replicas || stage.spec.engine.is_some() || stage.blocked.is_some() {
        String::new()
    } else if limit::has_hidden_items(stage) {
        " If requests contain lists, a larger `max_batch_size` may also help.".into()
    } else if stage.slots() > 1 {
        String::new()
    } else if stage.has_async_mark && mostly_waits {
        " Its `forward` is async, so first try a `max_concurrency` of 16.".into()
    } else if stage.spec.max_concurrency.is_some() {
        " One replica can also serve several streams, as a StepWorker with a `max_batch_size` above 1.".into()
    } else {
        format!(
            " Many models gain more from batches: set `max_batch_size` to {}, and let `forward` take and return a list.",
            remedy::first_batch_size(stage)
        )
    }
}

/// The name of a stage may contain any character.
fn scale_command(pipeline: &str, stage: &str, count: u32) -> String {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "_-.".contains(it);
    if stage.chars().all(is_plain) && !stage.starts_with('-') {
        return format!("mosectl scale {pipeline} {stage}={count}");
    }
    format!(
        "mosectl scale {pipeline} -- '{}={count}'",
        stage.replace('\'', r"'\''")
    )
}

#[cfg(test)]
mod tests;
