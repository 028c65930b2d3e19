//! Decides whether a stage is so busy that it needs its replicas on [probation](super::probation). Pure.
//!
//! It does while requests wait long, expire in the queues or fill them. The leader adds up these queues for the agents. A lack of room
//! is no overload by itself, because clients that wait for each answer keep any number of replicas busy.

use std::time::Duration;

use mosec_types::peers::Pressure;
use tokio::time::Instant;

/// A stage is overloaded if this many requests expire in its queues for each successful batch. That is about what a probation saves.
const EXPIRED_SHARE: f64 = 0.02;
/// Time for which replicas on probation help after an overload. Each attempt without them delays or loses some requests.
const HELP_TIME: Duration = Duration::from_secs(30);
/// Replaces [`HELP_TIME`] while the others have no room for the whole load. It ends too, because small batches make a stage look busy.
const LONG_HELP_TIME: Duration = Duration::from_secs(600);

/// The settings that decide how many requests may wait for a stage.
#[derive(Debug, Clone, Copy)]
pub struct QueueLimits {
    /// The capacity of one queue.
    pub capacity: u32,
    pub timeout: Duration,
    pub batch_size: usize,
}

/// The state of the replicas of a stage on all nodes.
pub(super) struct StageCapacity {
    /// Successful batches per second.
    pub(super) rate: f64,
    /// Possible batches per second of those that are not on probation. Zero if it is unknown.
    pub(super) reliable_capacity: f64,
    /// Whether one on this node is on probation.
    pub(super) has_probation: bool,
}

#[derive(Default)]
pub(super) struct Overloads {
    /// The last overload.
    last: Option<Instant>,
    /// The last overload that a rest may have caused.
    last_on_probation: Option<Instant>,
}

impl Overloads {
    pub(super) fn record(
        &mut self,
        pressure: Pressure,
        limits: QueueLimits,
        replicas: StageCapacity,
        now: Instant,
    ) {
        let loses_requests = pressure.expired > EXPIRED_SHARE * replicas.rate;
        let is_half_full = pressure.queued > f64::from(limits.capacity) / 2.0;
        let served_in_time =
            replicas.reliable_capacity * limits.batch_size as f64 * limits.timeout.as_secs_f64();
        let waits_long = served_in_time > 0.0 && pressure.queued > served_in_time / 2.0;
        if loses_requests || is_half_full || (waits_long && replicas.has_probation) {
            self.last = Some(now);
            if replicas.has_probation {
                self.last_on_probation = Some(now);
            }
        }
    }

    /// `has_room`: whether the other replicas could carry the whole load.
    pub(super) fn needs_help(&self, has_room: bool, now: Instant) -> bool {
        let is_within = |start: Option<Instant>, time| start.is_some_and(|at| now < at + time);
        is_within(self.last, HELP_TIME) || (!has_room && is_within(self.last_on_probation, LONG_HELP_TIME))
    }
}
