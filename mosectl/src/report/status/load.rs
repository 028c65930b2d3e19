//! The load of the last seconds in the status. Scripts parse this as JSON, so do not remove or rename fields.

use mosec_api::proto;
use mosec_client_tools::advice::{
    Advice, Place, Stage, StageLoad, Withheld, advise, advise_on_cache, explain_idle,
};
use mosec_types::recent::{ResponseRates, StageWork};
use mosec_types::{PipelineSpec, StageSpec};
use serde::Serialize;

use super::{ReplicaReport, RevisionReport, StageReport};

/// A revision whose stages are less busy than this could serve noticeably more. It is the aim of autoscaling.
const IDLE_BELOW: f64 = 0.7;

/// The responses of a revision. All but the times are per second.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub(crate) struct RevisionLoad {
    /// Includes errors, but not rejections.
    pub(crate) rate: f64,
    pub(crate) errors: f64,
    pub(crate) client_errors: f64,
    pub(crate) rejections: f64,
    pub(crate) input_tokens: f64,
    pub(crate) output_tokens: f64,
    /// The part of `input_tokens` that engines have found in their caches.
    pub(crate) cached_tokens: f64,
    /// Latency of successful requests, or of the first part of a stream.
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
}

/// The last load of a stage that is idle now.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct EarlierLoad {
    age_ms: u64,
    #[serde(flatten)]
    load: StageLoad,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct GpuUseReport {
    pub(crate) number: u32,
    /// From 0 to 1.
    pub(crate) busy: Option<f64>,
    /// In bytes, like `memory`.
    pub(crate) memory_used: Option<u64>,
    pub(crate) memory: Option<u64>,
}

impl From<&proto::GpuUse> for GpuUseReport {
    fn from(gpu: &proto::GpuUse) -> Self {
        Self {
            number: gpu.number,
            busy: gpu.busy.map(|share| rounded(share.into())),
            memory_used: gpu.memory_used,
            memory: gpu.memory,
        }
    }
}

impl From<&proto::RevisionLoad> for RevisionLoad {
    fn from(load: &proto::RevisionLoad) -> Self {
        let rates = ResponseRates::from(load.responses.unwrap_or_default());
        Self {
            rate: rounded(rates.requests),
            errors: rounded(rates.errors),
            client_errors: rounded(rates.client_errors),
            rejections: rounded(rates.rejections),
            input_tokens: rounded(rates.input_tokens),
            output_tokens: rounded(rates.output_tokens),
            cached_tokens: rounded(rates.cached_tokens),
            p50_ms: load.p50_seconds.map(|time| rounded(time * 1000.0)),
            p99_ms: load.p99_seconds.map(|time| rounded(time * 1000.0)),
        }
    }
}

impl RevisionReport {
    /// Sets the load of the revision and of its stages, and the advice that follows from it.
    pub(super) fn set_load(&mut self, spec: &PipelineSpec, load: &proto::RevisionLoad, has_rollout: bool) {
        self.load = Some(load.into());
        let mut stages = Vec::new();
        for ((report, spec), measured) in self.stages.iter_mut().zip(&spec.stages).zip(&load.stages) {
            // A failing replica gets almost no requests, and would make the others seem less busy.
            let is_failing = |it: &&ReplicaReport| it.stage == spec.name && it.is_available && it.failing;
            let ready = report
                .ready
                .saturating_sub(self.replicas.iter().filter(is_failing).count() as u32);
            let load = stage_load(measured.work.unwrap_or_default().into(), spec, ready);
            report.load = Some(load);
            report.earlier_load = measured.earlier_work.map(|work| EarlierLoad {
                age_ms: measured.earlier_age_ms,
                load: stage_load(work.into(), spec, ready),
            });
            let replicas = self
                .replicas
                .iter()
                .filter(|it| it.stage == spec.name && it.is_available);
            stages.push(Stage {
                ready,
                cpus: replicas.map(|it| Some(f64::from(it.cpu_percent?) / 100.0)).sum(),
                idle_cpus: measured.idle_cpus,
                room: measured.room,
                jobs: measured.work.map_or(0.0, |work| work.jobs.into()),
                standing: measured.work.map_or(0.0, |work| work.standing.into()),
                blocked: measured
                    .work
                    .filter(|work| work.watched > 0.0)
                    .map(|work| f64::from(work.blocked / work.watched)),
                ..Stage::new(spec, report.replicas, load)
            });
        }
        let responses = ResponseRates::from(load.responses.unwrap_or_default());
        let withheld = Withheld {
            jobs: self.jobs.iter().filter_map(|it| it.for_advice(spec)).collect(),
            served: responses.requests,
            over_key_rate: responses.over_key_rate,
            over_key_parallel: responses.over_key_parallel,
        };
        // Replicas that a sender cannot reach are idle with any settings.
        let for_idle = || explain_idle(&stages, &withheld).filter(|_| self.unreachable.is_empty());
        let pipeline = &self.name;
        let for_limit = advise(
            &stages,
            Place::Cluster {
                pipeline,
                has_rollout,
            },
        )
        .or_else(for_idle);
        let for_cache = advise_on_cache(&spec.routes, &stages, &responses);
        let all = for_limit.into_iter().chain(for_cache);
        self.advice = all.reduce(Advice::followed_by).filter(|_| self.weight > 0);
    }

    fn has_idle_replicas(&self) -> bool {
        let mut shares = self.stages.iter().map(|stage| stage.load?.busy);
        self.advice.is_none() && shares.all(|busy| busy.is_some_and(|it| it < IDLE_BELOW))
    }
}

/// Extends the advice of a canary or of its serving revision, if the other one has idle replicas.
pub(super) fn mention_weights(revisions: &mut [RevisionReport]) {
    let idle = revisions.iter().filter(|it| it.has_idle_replicas());
    for (name, revision, phase) in Vec::from_iter(idle.map(|it| (it.name.clone(), it.revision, it.phase))) {
        for busy in revisions.iter_mut().filter(|it| it.name == name) {
            if let (Some(advice), ("canary", "serving") | ("serving", "canary")) =
                (&mut busy.advice, (phase, busy.phase))
            {
                advice.mention_weight(revision, phase == "canary");
            }
        }
    }
}

impl StageReport {
    pub(super) fn without_load(&self) -> Self {
        Self {
            load: None,
            earlier_load: None,
            ..self.clone()
        }
    }
}

fn stage_load(work: StageWork, spec: &StageSpec, ready: u32) -> StageLoad {
    let ratio = |sum: f64, count: f64| (count > 0.0).then(|| rounded(sum / count));
    let mean_ms = |seconds: f64| ratio(seconds * 1000.0, work.requests);
    let slots = f64::from(ready) * f64::from(spec.max_concurrency.unwrap_or(1));
    let (wait, window) = work.waits_of_finished();
    let queue = (wait - window).max(0.0);
    StageLoad {
        rate: rounded(work.requests),
        latency_ms: mean_ms(queue + window + work.work),
        queue_ms: mean_ms(queue),
        window_ms: mean_ms(window),
        work_ms: mean_ms(work.work),
        queue: rounded(work.queued),
        batch: ratio(work.requests, work.batches),
        busy: ratio(work.busy.min(slots), slots),
        late: ratio(work.late.min(work.requests), work.requests),
        expired: rounded(work.expired),
    }
}

fn rounded(number: f64) -> f64 {
    (number * 1000.0).round() / 1000.0
}
