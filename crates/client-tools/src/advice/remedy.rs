//! Chooses the change that lifts the limit of a stage.

use mosec_types::spec::{MAX_CONCURRENCY, MAX_REPLICAS};

use super::limit::{FULL, Limit, has_hidden_items};
use super::stage::{Stage, StageLoad};

/// Most models gain little from larger batches, and may run out of memory.
const LARGE_BATCH: u32 = 32;
/// Largest step of a batch size or concurrency. Replicas cost more, so they at most double.
const MAX_FACTOR: f64 = 4.0;
/// A stage that uses fewer CPUs mostly waits, so it can grow on a full host.
pub(super) const FEW_CPUS: f64 = 0.25;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Remedy {
    Replicas(u32),
    MaxReplicas(u32),
    BatchSize(u32),
    Concurrency(u32),
    AdaptiveBatching,
    DeclareCapacity,
    Unblock,
    AddCpus,
    AddNode,
    AwaitReplicas,
    AwaitAutoscaling,
    FinishRollout,
}

pub(super) fn choose(stage: &Stage<'_>, limit: Limit, has_rollout: bool) -> Remedy {
    match limit {
        Limit::Window => Remedy::AdaptiveBatching,
        Limit::Engine => Remedy::DeclareCapacity,
        Limit::Turns | Limit::Blocked => Remedy::Unblock,
        _ if has_rollout => Remedy::FinishRollout,
        _ if stage.ready < stage.replicas && stage.room != Some(0) => Remedy::AwaitReplicas,
        // Autoscaling counts slots, so it sees this load only if there are fewer.
        Limit::Process if may_grow(stage) => {
            Remedy::Concurrency((stage.fill() * f64::from(stage.slots()) / 2.0).ceil() as u32)
        }
        Limit::Process => more_replicas(stage, 2.0),
        Limit::Capacity => match more_replicas(stage, 1.0 + stage.waiting() / stage.running()) {
            Remedy::AwaitAutoscaling => Remedy::AwaitAutoscaling,
            other => larger_batches(stage)
                .or_else(|| more_concurrency(stage))
                .unwrap_or(other),
        },
    }
}

fn may_grow(stage: &Stage<'_>) -> bool {
    stage.spec.max_replicas.is_some_and(|max| stage.replicas < max)
}

/// Returns the power of two that is closest to the number of open requests of one replica.
pub(super) fn first_batch_size(stage: &Stage<'_>) -> u32 {
    (stage.demand().log2().round().exp2() as u32).clamp(2, LARGE_BATCH)
}

/// A size of 1 stays, because `forward` would otherwise get a list.
fn larger_batches(stage: &Stage<'_>) -> Option<Remedy> {
    let size = stage.spec.max_batch_size;
    // The batch has to stay well within its timeout, even if its time grows with its size.
    let in_time = stage.spec.timeout.as_secs_f64() * 1000.0 / 4.0 / stage.load.work_ms?;
    // A batch that cannot fill would wait for `max_wait`.
    let fillable = match has_hidden_items(stage) {
        true => 1.0 + stage.waiting() / stage.running(),
        false if stage.fill() >= FULL => stage.demand() / FULL,
        false => return None,
    };
    let factor = fillable.min(in_time).min(MAX_FACTOR) as u32;
    let larger = size.saturating_mul(factor).min(LARGE_BATCH);
    (size > 1 && larger > size).then_some(Remedy::BatchSize(larger))
}

/// The value of an engine describes its capacity, and a worker with 1 is only known to be async if it reports its loop.
fn more_concurrency(stage: &Stage<'_>) -> Option<Remedy> {
    let slots = stage
        .spec
        .max_concurrency
        .filter(|&slots| (slots > 1 || stage.blocked.is_some()) && stage.spec.engine.is_none())?;
    let until_cpu_is_full = stage.cpus_per_replica().map_or(MAX_FACTOR, |cpus| 1.0 / cpus);
    let factor = stage
        .demand()
        .ceil()
        .max(2.0)
        .min(until_cpu_is_full)
        .min(stage.blocked.map_or(MAX_FACTOR, |share| 1.0 / share))
        .min(MAX_FACTOR) as u32;
    let more = slots.saturating_mul(factor).min(MAX_CONCURRENCY);
    (more > slots && replicas_for_idle_cpus(stage) > 0).then_some(Remedy::Concurrency(more))
}

fn more_replicas(stage: &Stage<'_>, factor: f64) -> Remedy {
    // A long queue does not show how much is missing, but the requests that expire in it do.
    let StageLoad { rate, expired, .. } = stage.load;
    let unserved = if rate > 0.0 { expired / rate } else { 0.0 };
    let growth = (factor - 1.0).min(1.0).max(unserved);
    let wanted = (f64::from(stage.replicas) * growth).ceil().max(1.0) as u32;
    let room = stage
        .room
        .unwrap_or(u32::MAX)
        .min(MAX_REPLICAS.saturating_sub(stage.replicas));
    match wanted.min(room).min(replicas_for_idle_cpus(stage)) {
        0 if room == 0 => Remedy::AddNode,
        0 => Remedy::AddCpus,
        _ if may_grow(stage) => Remedy::AwaitAutoscaling,
        more if stage.spec.max_replicas.is_some() => Remedy::MaxReplicas(stage.replicas + more),
        more => Remedy::Replicas(stage.replicas + more),
    }
}

fn replicas_for_idle_cpus(stage: &Stage<'_>) -> u32 {
    match (stage.idle_cpus, stage.cpus) {
        (_, Some(used)) if used < FEW_CPUS => u32::MAX,
        (Some(idle), Some(_)) if idle < FEW_CPUS => 0,
        (Some(idle), Some(used)) => (idle / used * f64::from(stage.ready)).round() as u32,
        _ => u32::MAX,
    }
}
