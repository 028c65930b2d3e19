//! Gets the advice of `mosectl status` from the times and settings that a client can see.

use std::collections::BTreeMap;
use std::time::Duration;

use mosec_types::StageSpec;
use mosec_types::route_settings::StageSettings;
use mosec_types::spec::EngineSpec;
use serde::Serialize;

use super::level::Level;
use crate::advice::{Advice, Place, Stage, StageLoad, add_waiting, advise};

/// Requests take turns if their work takes this many times as long as at a lower level with about the same rate.
const SLOWDOWN: f64 = 1.7;
const SAME_RATE: f64 = 1.2;

#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) concurrency: u32,
    #[serde(flatten)]
    pub(super) advice: Advice,
}

/// Examines the lowest level, where batches wait longest, and the highest. The error says why there is no result.
pub(super) fn find(levels: &[Level]) -> Result<Vec<Finding>, &'static str> {
    let mut complete = levels
        .iter()
        .filter(|level| !level.interrupted && level.latency.is_some());
    let (mut findings, mut obstacle) = (Vec::<Finding>::new(), None);
    for level in [complete.next(), complete.next_back()].into_iter().flatten() {
        let result = examine(level, levels);
        obstacle = result.as_ref().err().copied();
        if let Ok(Some(advice)) = result {
            findings.retain(|it| it.advice.stage != advice.stage || it.advice.setting != advice.setting);
            findings.push(Finding {
                concurrency: level.concurrency,
                advice,
            });
        }
    }
    obstacle.filter(|_| findings.is_empty()).map_or(Ok(findings), Err)
}

fn examine(level: &Level, levels: &[Level]) -> Result<Option<Advice>, &'static str> {
    if level.timing.is_empty() {
        return Err("the responses have no server-timing header");
    }
    let settings = level
        .settings
        .as_ref()
        .ok_or("the server does not show its settings to clients")?;
    if level.settings_differ {
        return Err("the replicas or settings differed between requests");
    }
    let specs: Vec<_> = settings.stages.iter().map(to_spec).collect();
    let stages = |has_calls: bool| {
        let selected = settings
            .stages
            .iter()
            .zip(&specs)
            .filter(|(it, _)| it.has_calls == has_calls);
        let mut stages = Vec::from_iter(selected.map(|(it, spec)| Stage {
            idle_cpus: level.idle_cpus,
            has_async_mark: it.has_async_mark,
            takes_turns: levels.iter().any(|lower| takes_turns(it, lower, level)),
            ..Stage::new(spec, spec.replicas, load_of(it, level).unwrap_or_default())
        }));
        add_waiting(&mut stages, level.starved_clients());
        stages
    };
    let place = match &settings.pipeline {
        Some(name) => Place::Cluster {
            pipeline: name.as_str(),
            has_rollout: settings.has_rollout,
        },
        None => Place::Script,
    };
    // A caller may be full only because it waits for a callee, so callers come last.
    let for_caller = || {
        let mut advice = advise(&stages(true), place)?;
        advice.remedy += " If calls take most of its time, the called stage may be the limit.";
        Some(advice)
    };
    let is_hidden = |stage: &StageSettings| stage.has_calls || load_of(stage, level).is_none();
    match advise(&stages(false), place).or_else(for_caller) {
        None if settings.stages.iter().any(is_hidden) => Err("responses do not show the load of all stages"),
        advice => Ok(advice),
    }
}

fn takes_turns(stage: &StageSettings, lower: &Level, level: &Level) -> bool {
    let work = |level| load_of(stage, level)?.work_ms;
    matches!(stage.max_concurrency, Some(2..))
        && !stage.is_engine
        && !stage.has_calls
        && lower.concurrency < level.concurrency
        && level.rate < lower.rate * SAME_RATE
        && work(lower)
            .zip(work(level))
            .is_some_and(|(before, now)| now > before * SLOWDOWN)
}

/// A callee reports only its longest call of each request, so its load may be higher, but is never lower.
fn load_of(stage: &StageSettings, level: &Level) -> Option<StageLoad> {
    let name = stage.name.replace(['"', '\\'], "");
    let time = |kind, stage: Option<&str>| {
        let mut parts = level.timing.iter();
        parts
            .find(|part| part.name.starts_with(kind) && part.stage.as_deref() == stage)
            .map(|part| part.ms)
    };
    let [queue, window, work, call] =
        ["queue-", "batch-", "worker-", "call-"].map(|kind| time(kind, Some(&name)));
    // A stream keeps its slot until it ends.
    let stream = time("stream", None).filter(|_| stage.max_concurrency.is_some() && call.is_none());
    Some(StageLoad::from_times(
        level.rate,
        queue.unwrap_or(0.0),
        window.unwrap_or(0.0),
        work? + stream.unwrap_or(0.0),
    ))
}

/// The advice only asks whether there is an engine and whether environments differ, so their contents are left empty.
fn to_spec(stage: &StageSettings) -> StageSpec {
    StageSpec {
        replicas: stage.replicas,
        max_replicas: stage.max_replicas,
        max_batch_size: stage.max_batch_size,
        max_concurrency: stage.max_concurrency,
        max_wait: Duration::from_millis(stage.max_wait_ms),
        batching: stage.batching,
        timeout: Duration::from_millis(stage.timeout_ms),
        engine: stage.is_engine.then(|| EngineSpec::new("")),
        env: match stage.has_one_env {
            true => Vec::new(),
            false => vec![BTreeMap::new(), BTreeMap::from([Default::default()])],
        },
        ..StageSpec::new(stage.name.as_str(), "", "")
    }
}
