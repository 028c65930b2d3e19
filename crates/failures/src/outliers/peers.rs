//! Exchanges results and offers with the other nodes of a stage. Pure.
//!
//! Each heartbeat carries a [`Peers`] report of this node, and the leader responds with the sum of the others. A node *offers to
//! take over* if one of its replicas would take the requests of another node. All replicas of a node rest only after such an offer.
//! The leader passes an offer on in `can_take_over` only to nodes that make none, so that two nodes never rely on each other.
//! `has_other_offer` has it in any case, and only decides whether other nodes are comparable.
//!
//! Upstreams may prefer a failing node, so waiting for the regular heartbeat could fail all requests for a second. A node therefore
//! reports at once if its offer changes. For a short time after its last replica has begun to fail, it repeats the report.
//!
//! If a trial waits while other nodes succeed, the pool asks its upstreams for one batch, because they may prefer another node. The end
//! of a rest is no such request, or a broken replica could get all rare requests.

use std::mem::take;
use std::time::Duration;

use mosec_types::peers::{Peers, Pressure, Speed, StrictTally, Tally};
use tokio::time::Instant;

use super::Outliers;
use super::replica::ReplicaHealth;

/// Three missed heartbeats.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between the reports of a node that has begun to fail, until another offers to take over.
const URGENT_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which replicas on probation do not rely on other nodes, if none could take over.
const ALONE_TIME: Duration = Duration::from_secs(5);

/// The exchange with the other nodes.
#[derive(Default)]
pub(super) struct OtherNodes {
    /// The results of this node since its last report.
    pub(super) unreported: Tally,
    pub(super) strict_unreported: StrictTally,
    /// All results that the others have reported for probations.
    pub(super) strict_tally: StrictTally,
    /// `None` once the next report is requested.
    last_report: Option<SentReport>,
    /// The last response of the leader, and its time.
    response: Option<(Instant, Peers)>,
    /// The end of [`ALONE_TIME`].
    alone_until: Option<Instant>,
}

#[derive(Clone, Copy)]
struct SentReport {
    time: Instant,
    has_offer: bool,
}

impl OtherNodes {
    /// Returns the last response of the leader, or an empty one if it has expired.
    pub(super) fn latest(&self) -> Peers {
        self.response.map(|(_, peers)| peers).unwrap_or_default()
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.response.take_if(|(time, _)| now >= *time + RESPONSE_TIMEOUT);
    }

    /// Returns whether replicas on probation may rely on the other nodes.
    pub(super) fn can_help_probations(&self, now: Instant) -> bool {
        self.alone_until.is_none_or(|until| until <= now)
    }
}

impl Outliers {
    /// Returns whether the next report should be sent now.
    pub fn take_urgency(&mut self, now: Instant) -> bool {
        let Some(report) = self.other_nodes.last_report else {
            return false;
        };
        let mut quarantines = self.replicas.values().filter_map(|it| it.quarantine.as_ref());
        let awaits_offer = !self.has_alternative() && quarantines.any(|it| it.is_new(now));
        let has_changed = self.can_take_over(now) != report.has_offer;
        let is_urgent = has_changed || (awaits_offer && now >= report.time + URGENT_INTERVAL);
        if is_urgent {
            self.other_nodes.last_report = None;
        }
        is_urgent
    }

    /// Returns the report for the other nodes.
    pub fn report(&mut self, now: Instant) -> Peers {
        let can_take_over = self.can_take_over(now);
        self.other_nodes.last_report = Some(SentReport {
            time: now,
            has_offer: can_take_over,
        });
        if can_take_over && let Some((_, peers)) = &mut self.other_nodes.response {
            // Otherwise, two nodes could rely on each other.
            peers.can_take_over = false;
        }
        Peers {
            can_take_over,
            is_restarting: self.is_restarting(),
            tally: take(&mut self.other_nodes.unreported),
            strict_tally: take(&mut self.other_nodes.strict_unreported),
            has_other_offer: false,
            pressure: Pressure::default(),
            rate: self.success_rate.per_second,
            speed: Speed::of_fastest(self.speeds(now)),
        }
    }

    /// Records the reports of the other nodes.
    pub fn set_peers(&mut self, peers: Peers, now: Instant) {
        self.tally += peers.tally;
        if peers.tally.successes > 0 {
            self.last_success = Some(now);
            self.last_working = None;
            self.input_failure_rate.record(peers.tally);
        }
        self.strict_tally += peers.strict_tally;
        self.other_nodes.strict_tally += peers.strict_tally;
        // The node then offers to take over again, because a replica elsewhere may fail all of its requests.
        let has_asked_in_vain = self.other_nodes.last_report.is_some_and(|it| !it.has_offer)
            && !peers.can_take_over
            && self.replicas.values().any(|it| it.flakiness.steps_aside());
        // Nodes of release 0.4 do not report what a probation needs.
        let is_incomparable = peers.tally.successes > 0 && peers.strict_tally.all.total() == 0;
        if has_asked_in_vain || is_incomparable {
            self.other_nodes.alone_until = Some(now + ALONE_TIME);
        }
        self.other_nodes.response = Some((now, peers));
    }

    fn can_take_over(&self, now: Instant) -> bool {
        self.replicas
            .values()
            .any(|it| self.replica_can_take_over(it, now))
    }

    fn replica_can_take_over(&self, health: &ReplicaHealth, now: Instant) -> bool {
        if !health.is_ready() {
            return false;
        }
        if health.flakiness.steps_aside() && self.other_nodes.can_help_probations(now) {
            return false;
        }
        let Some(quarantine) = &health.quarantine else {
            return !health.is_spare && !health.repeats.has_failed_recently(now);
        };
        if health.repeats.needs_others(now) {
            return false;
        }
        // Upstreams with little load prefer one node, so a replica on another would otherwise wait for its trial forever.
        quarantine.is_stale(now) && quarantine.is_trial_due(self.tally.since(health.tally_at_last_try), now)
    }
}
