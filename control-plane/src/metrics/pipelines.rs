//! Metrics of single pipelines. They disappear with their pipeline, and with the leadership.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use mosec_scheduler::reconcile::LeaderState;
use mosec_scheduler::state::Model;
use mosec_telemetry::{Kind, MetricsRegistry, ReadMetric};
use mosec_types::topology::Phase;
use parking_lot::Mutex;

const AVAILABLE: [ReadMetric<bool>; 1] = [(
    "mosec_control_plane_pipeline_available",
    "Whether the pipeline can serve: each stage has a ready worker, or a request would start one. \
     Only the leader reports this metric.",
    |&is_available| is_available.into(),
)];
const JOBS_AVAILABLE: [ReadMetric<bool>; 1] = [(
    "mosec_control_plane_pipeline_jobs_available",
    "For each pipeline with `jobs`, whether all gateways can use the same job store, and one of them runs jobs. \
     Only the leader reports this metric.",
    |&is_available| is_available.into(),
)];
const OF_PIPELINES: [ReadMetric<()>; 1] = [(
    "mosec_control_plane_pipeline_activity",
    "Always 1, for the current state of each pipeline with `idle_timeout`: active, stopping, stopped, starting or failed. \
     Only the leader reports this metric.",
    |()| 1.0,
)];
const OF_STAGES: [ReadMetric<Size>; 2] = [
    (
        "mosec_control_plane_stage_needed_replicas",
        "Replicas that the load of a stage with `max_replicas` needs, without limits. Only the leader reports this metric.",
        |size| size.needed.into(),
    ),
    (
        "mosec_control_plane_stage_wanted_replicas",
        "Replicas that a stage with `max_replicas` has been given. Only the leader reports this metric.",
        |size| size.wanted.into(),
    ),
];

#[derive(Clone, Copy)]
struct Size {
    needed: u32,
    wanted: u32,
}

/// The values at one moment, with their labels.
#[derive(Default)]
pub(crate) struct PipelineStats {
    available: Vec<(Vec<String>, bool)>,
    jobs_available: Vec<(Vec<String>, bool)>,
    pipelines: Vec<(Vec<String>, ())>,
    stages: Vec<(Vec<String>, Size)>,
}

impl PipelineStats {
    /// Registers metrics that show the content of the result.
    pub(super) fn register(registry: &MetricsRegistry) -> prometheus::Result<Arc<Mutex<Self>>> {
        let stats = Arc::<Mutex<Self>>::default();
        let (first, second, third) = (stats.clone(), stats.clone(), stats.clone());
        registry.read(Kind::Gauge, &OF_PIPELINES, &["pipeline", "state"], move || {
            first.lock().pipelines.clone()
        })?;
        registry.read(Kind::Gauge, &OF_STAGES, &["pipeline", "stage"], move || {
            second.lock().stages.clone()
        })?;
        registry.read(Kind::Gauge, &AVAILABLE, &["pipeline"], move || {
            third.lock().available.clone()
        })?;
        let fourth = stats.clone();
        registry.read(Kind::Gauge, &JOBS_AVAILABLE, &["pipeline"], move || {
            fourth.lock().jobs_available.clone()
        })?;
        Ok(stats)
    }

    pub(super) fn collect(model: &Model, leader_state: &LeaderState) -> Self {
        let outages = leader_state.outages(model, Instant::now());
        let failing = outages
            .keys()
            .map(|revision| &model.rollouts[revision].deployment);
        let failing = BTreeSet::from_iter(failing.filter(|it| it.weight > 0).map(|it| &it.spec.name));
        let jobs_work = leader_state.job_problem(Instant::now()).is_none();
        let mut stats = Self::default();
        for rollout in model
            .rollouts
            .values()
            .filter(|it| it.deployment.phase == Phase::Serving)
        {
            let deployment = &rollout.deployment;
            let name = &deployment.spec.name;
            stats
                .available
                .push((vec![name.to_string()], !failing.contains(name)));
            if deployment.spec.has_jobs() {
                stats.jobs_available.push((vec![name.to_string()], jobs_work));
            }
            let labels = |second: &str| vec![name.to_string(), second.to_owned()];
            if deployment.spec.idle_timeout.is_some() {
                stats.pipelines.push((labels(deployment.activity.name()), ()));
            }
            for (index, stage) in deployment
                .stages()
                .filter(|(_, stage)| stage.max_replicas.is_some())
            {
                let wanted = deployment.replica_count(index);
                let needed = leader_state.scaler.need(rollout, index).unwrap_or(wanted);
                stats.stages.push((labels(&stage.name), Size { needed, wanted }));
            }
        }
        stats
    }
}
