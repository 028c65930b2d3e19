//! Decides how many jobs of a route a gateway claims and starts. Pure.
//!
//! A long job is claimed only when a replica is free for it, so that any gateway can take it, and its status is true. Short
//! jobs are claimed ahead, because the replicas would otherwise wait for the store. The queues of the stages decide when a
//! started job runs. `bench/jobs/sharing.py` measures these rules.

use std::time::Duration;

use mosec_dispatch::sharing::SHORT;
use tokio::time::Instant;

/// Number of short attempts in a row after which the next ones are expected to be short.
const MIN_STREAK: usize = 16;
/// Work that is claimed ahead, in addition to one round. Half of it outlasts several commits.
const AHEAD_TIME: Duration = Duration::from_millis(200);
const MAX_AHEAD: u128 = 512;
/// Round trips to the store from a claim to its answer, including the wait for other writers.
const CLAIM_ROUND_TRIPS: u32 = 20;
/// If a claim takes this long, replicas lose too much time while they wait for [`MIN_STREAK`].
const SLOW_CLAIM: Duration = Duration::from_millis(400);
/// Longest job behind which others then wait. They must start before their queue runner returns them to the store.
const MAX_WAIT: Duration = Duration::from_secs(3);
/// Time after a client's request during which no second round of jobs waits in front of the replicas.
const CLIENT_MEMORY: Duration = Duration::from_secs(10);
/// Extends this time to a number of attempts, because longer batches gain less from the round, and delay rare clients more.
const CLIENT_MEMORY_ATTEMPTS: u32 = 2000;

/// The capacity of a route, in requests.
#[derive(Debug, Clone, Copy)]
pub(super) struct RouteCapacity {
    /// Requests that all replicas process at a time.
    pub(super) slots: usize,
    /// The slots that are ready and that this gateway may use.
    pub(super) usable: usize,
    /// Further batches that the replicas accept now.
    pub(super) credits: usize,
    /// Requests that should start together, because a smaller batch would wait for `max_wait`. At least 1.
    pub(super) batch: usize,
    /// The largest batch of the later stages. At least 1.
    pub(super) later_batch: usize,
    /// Size of the queue of the first stage.
    pub(super) queue: usize,
    pub(super) parallel: Option<usize>,
    pub(super) has_connections: bool,
    /// Whether jobs wait at the gateway until a replica is free, so that clients overtake them on the whole route.
    pub(super) has_shared_places: bool,
    /// If false, the end of this gateway would fail the jobs that it has claimed ahead.
    pub(super) may_repeat: bool,
    /// This gateway, and the others that have jobs of the route.
    pub(super) runners: usize,
    /// Number of jobs that these others have.
    pub(super) claimed_by_others: usize,
    /// Whether a full batch of clients waits. Fewer only wait for their batch to fill, which light traffic does all the time.
    pub(super) is_saturated: bool,
}

impl RouteCapacity {
    /// Returns this gateway's part of a number of jobs, in whole batches.
    fn share_of(&self, jobs: usize) -> usize {
        self.share_in_steps(jobs, self.batch.max(self.later_batch))
    }

    /// Returns an equal part, or all that the others leave. They may be stopping, or reach only some of the nodes.
    fn share_in_steps(&self, jobs: usize, step: usize) -> usize {
        let equal = jobs.div_ceil(self.runners).next_multiple_of(step).min(jobs);
        let left = jobs.saturating_sub(self.claimed_by_others);
        equal.max(left - left % step)
    }

    /// Rounds down to whole batches, unless no running job could make more room.
    fn cut_to_batches(&self, free: usize, running: usize) -> usize {
        if running == 0 {
            free
        } else {
            free - free % self.batch
        }
    }

    /// Returns how many lines may run. They leave a quarter of the connections to single jobs and clients.
    fn max_lines(&self) -> usize {
        if self.has_connections {
            self.share_in_steps(self.slots - self.slots / 4, 1)
        } else {
            usize::MAX
        }
    }
}

/// Numbers of single jobs, and of lines of bulk work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct JobCounts {
    pub(super) singles: usize,
    pub(super) lines: usize,
}

impl JobCounts {
    pub(super) fn total(self) -> usize {
        self.singles + self.lines
    }
}

/// The jobs that this gateway has claimed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ClaimedJobs {
    pub(super) ready: JobCounts,
    pub(super) running: JobCounts,
    /// Jobs whose result is not stored yet.
    pub(super) ended: usize,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ClaimPlan {
    pub(super) start: JobCounts,
    pub(super) claim: usize,
    /// The part of `claim` that may be lines.
    pub(super) claim_lines: usize,
    /// Limit for the claimed jobs of all gateways, which the store enforces.
    pub(super) max_claimed: Option<usize>,
}

/// The number of further jobs that this gateway may have.
struct ClaimRoom {
    /// Jobs that may start now.
    free: usize,
    /// Jobs that are claimed in addition.
    ahead: usize,
    /// Nothing is claimed while more results wait for the store.
    max_ended: usize,
    max_claimed: Option<usize>,
}

/// The recent attempts and clients of a route.
#[derive(Debug, Default)]
pub(super) struct ClaimPolicy {
    streak: usize,
    mean: Duration,
    claim_time: Duration,
    last_end: Option<Instant>,
    last_repetition: Option<Instant>,
    /// Number of responses to clients, and when it last changed.
    responses: u64,
    last_client: Option<Instant>,
}

impl ClaimPolicy {
    pub(super) fn record_attempt(&mut self, time: Duration, now: Instant) {
        let continues = time < SHORT && is_within(self.last_end, SHORT, now);
        (self.streak, self.mean) = if continues {
            (self.streak + 1, (self.mean * 7 + time) / 8)
        } else {
            (0, time)
        };
        self.last_end = Some(now);
    }

    /// Records the claim of a job that has lost an attempt. Such jobs are not claimed ahead, because each death of a
    /// gateway would cost them another. Returns whether this one may have been, and must return to the store.
    pub(super) fn record_repetition(&mut self, now: Instant) -> bool {
        let before = self.last_repetition.replace(now);
        (self.streak >= MIN_STREAK || self.hides_slow_claims(now)) && !is_within(before, SHORT, now)
    }

    pub(super) fn record_round_trip(&mut self, time: Duration) {
        self.claim_time = (time * CLAIM_ROUND_TRIPS).min(SHORT);
    }

    pub(super) fn record_responses(&mut self, total: u64, now: Instant) {
        if std::mem::replace(&mut self.responses, total) != total {
            self.last_client = Some(now);
        }
    }

    pub(super) fn decide(&self, capacity: &RouteCapacity, held: ClaimedJobs, now: Instant) -> ClaimPlan {
        let room = self.room(capacity, held.running.total(), now);
        let free_for_lines = capacity
            .max_lines()
            .saturating_sub(held.running.lines)
            .min(room.free);
        let singles = held.ready.singles.min(room.free);
        let lines = held.ready.lines.min(room.free - singles).min(free_for_lines);
        let claim = if held.ended <= room.max_ended {
            (room.free + room.ahead).saturating_sub(held.ready.total())
        } else {
            0
        };
        ClaimPlan {
            start: JobCounts { singles, lines },
            claim,
            claim_lines: claim.min((free_for_lines + room.ahead).saturating_sub(held.ready.lines)),
            max_claimed: room.max_claimed,
        }
    }

    /// Returns the number of running jobs at which no repeat starts. Repeats leave at least as much room to clients as lines.
    pub(super) fn limit_for_repeats(&self, capacity: &RouteCapacity, running: usize, now: Instant) -> usize {
        match capacity.parallel {
            // The other gateways may use all places except that of the suspect.
            Some(_) if capacity.runners > 1 => 1,
            _ => (running + self.room(capacity, running, now).free).min(capacity.max_lines()),
        }
    }

    fn room(&self, capacity: &RouteCapacity, running: usize, now: Instant) -> ClaimRoom {
        let is_short = self.streak >= MIN_STREAK && is_within(self.last_end, SHORT, now);
        // A second round would double the time of longer jobs, and those behind it would return to the store.
        let is_short = is_short && (self.mean < SHORT / 4 || !self.hides_slow_claims(now));
        match self.may_claim_ahead(capacity, now) {
            true if is_short => self.room_for_short_jobs(capacity, running, now),
            true if self.hides_slow_claims(now) => self.room_for_slow_claims(capacity, running),
            _ => room_for_long_jobs(capacity, running),
        }
    }

    fn may_claim_ahead(&self, capacity: &RouteCapacity, now: Instant) -> bool {
        let may_lose_attempt = capacity.may_repeat && !is_within(self.last_repetition, SHORT, now);
        may_lose_attempt && capacity.parallel.is_none() && !capacity.is_saturated
    }

    fn hides_slow_claims(&self, now: Instant) -> bool {
        self.claim_time >= SLOW_CLAIM && self.mean < MAX_WAIT && is_within(self.last_end, MAX_WAIT, now)
    }

    /// Jobs start like long ones, but the rounds that end during a claim are claimed ahead.
    fn room_for_slow_claims(&self, capacity: &RouteCapacity, running: usize) -> ClaimRoom {
        let round = capacity.share_of(capacity.slots).min(capacity.usable);
        let ahead = (1 + self.jobs_during(self.claim_time, round)).next_multiple_of(round.max(1));
        ClaimRoom {
            ahead,
            max_ended: round + ahead,
            max_claimed: None,
            ..room_for_long_jobs(capacity, running)
        }
    }

    fn jobs_during(&self, time: Duration, round: usize) -> usize {
        (round as u128 * time.as_micros() / self.mean.as_micros().max(1)).min(MAX_AHEAD) as usize
    }

    /// A batch starts as soon as one place is free, because the jobs that a client has displaced wait for it at their node.
    fn room_for_short_jobs(&self, capacity: &RouteCapacity, running: usize, now: Instant) -> ClaimRoom {
        let round = capacity.share_of(capacity.slots).min(capacity.usable);
        let wanted = capacity.share_of(capacity.slots + self.waiting_jobs(capacity, now));
        let limit = wanted.min(round + round.min(capacity.queue / 2));
        // Jobs that start during one claim are only replaced by the next. The mean includes the wait of a second round.
        let for_claims = self.jobs_during(self.claim_time * 3 / 2, limit);
        let ahead = round + self.jobs_during(AHEAD_TIME, round) + for_claims;
        let free = limit.saturating_sub(running);
        ClaimRoom {
            free: if running > 0 && capacity.queue >= 2 * capacity.batch {
                free.next_multiple_of(capacity.batch)
            } else {
                capacity.cut_to_batches(free, running)
            },
            ahead,
            max_ended: limit + ahead,
            max_claimed: None,
        }
    }

    /// Returns how many short jobs of all gateways should wait in front of busy replicas.
    fn waiting_jobs(&self, capacity: &RouteCapacity, now: Instant) -> usize {
        let memory = CLIENT_MEMORY.max(self.mean * CLIENT_MEMORY_ATTEMPTS);
        let delays_clients = !capacity.has_shared_places && is_within(self.last_client, memory, now);
        if !capacity.has_connections && !delays_clients {
            // A second round hides the way to the gateway and back. At a node, it takes the credits that a client would need.
            capacity.slots
        } else if capacity.later_batch > 1 {
            // Jobs reach a later stage one by one, too late to fill the batch of a client.
            capacity.later_batch
        } else {
            0
        }
    }
}

/// Whole batches start when replicas are free for them. If clients saturate the stage, one batch waits for its turn.
fn room_for_long_jobs(capacity: &RouteCapacity, running: usize) -> ClaimRoom {
    let total = capacity.slots.min(capacity.parallel.unwrap_or(usize::MAX));
    let batch = capacity.batch.min(capacity.queue);
    let usable = if capacity.is_saturated {
        batch
    } else {
        capacity.usable.max(running + capacity.credits * batch)
    };
    let limit = capacity.share_of(total).min(usable);
    ClaimRoom {
        free: capacity.cut_to_batches(limit.saturating_sub(running), running),
        ahead: 0,
        // Results count for `max_claimed` until they are stored, and would cut the next batch.
        max_ended: if capacity.batch > 1 { 0 } else { limit },
        max_claimed: Some(total),
    }
}

fn is_within(event: Option<Instant>, time: Duration, now: Instant) -> bool {
    event.is_some_and(|at| now < at + time)
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn capacity(replicas: usize, batch: usize) -> RouteCapacity {
        RouteCapacity {
            slots: replicas * batch,
            usable: usize::MAX,
            credits: 0,
            batch,
            later_batch: 1,
            queue: 1024,
            parallel: None,
            has_connections: false,
            has_shared_places: false,
            may_repeat: true,
            runners: 1,
            claimed_by_others: 0,
            is_saturated: false,
        }
    }

    fn after_jobs_of(millis: u64, now: Instant) -> ClaimPolicy {
        let mut pace = ClaimPolicy::default();
        (0..=MIN_STREAK).for_each(|_| pace.record_attempt(Duration::from_millis(millis), now));
        pace
    }

    fn lines(ready: usize, running: usize) -> ClaimedJobs {
        let counts = |lines| JobCounts { singles: 0, lines };
        ClaimedJobs {
            ready: counts(ready),
            running: counts(running),
            ended: 0,
        }
    }

    #[test]
    fn repeats_leave_room_for_clients_and_other_gateways() {
        let (now, mut route) = (Instant::now(), capacity(8, 1));
        let limit =
            |route: &RouteCapacity, running| ClaimPolicy::default().limit_for_repeats(route, running, now);
        assert_eq!([0, 7, 8].map(|running| limit(&route, running)), [8; 3]);
        route.has_connections = true;
        assert_eq!(limit(&route, 5), 6);
        route.parallel = Some(3);
        assert_eq!(limit(&route, 1), 3);
        route.runners = 2;
        assert_eq!(limit(&route, 0), 1);
        (route.parallel, route.is_saturated) = (None, true);
        assert_eq!(limit(&route, 0), 1);
    }

    #[test]
    fn jobs_that_have_lost_an_attempt_are_not_claimed_ahead() {
        let now = Instant::now();
        let mut pace = after_jobs_of(100, now);
        assert_eq!([(); 2].map(|()| pace.record_repetition(now)), [true, false]);
        let claims = [0, 8].map(|running| pace.decide(&capacity(1, 8), lines(0, running), now).claim);
        assert_eq!(claims, [8, 0]);
    }

    #[test]
    fn only_short_jobs_are_claimed_while_the_replica_is_busy() {
        let now = Instant::now();
        let claims = |millis, at| {
            after_jobs_of(millis, now)
                .decide(&capacity(1, 8), lines(0, 8), at)
                .claim
        };
        assert_eq!(
            [claims(120_000, now), claims(100, now), claims(100, now + SHORT)],
            [0, 32, 0]
        );
    }

    #[test]
    fn a_distant_store_is_asked_ahead_after_the_first_short_job() {
        let claims = |(round_trip, job)| {
            let (mut pace, now) = (ClaimPolicy::default(), Instant::now());
            pace.record_round_trip(Duration::from_millis(round_trip));
            pace.record_attempt(Duration::from_millis(job), now);
            pace.decide(&capacity(1, 4), lines(0, 4), now).claim
        };
        assert_eq!(
            [(1, 1000), (80, 1000), (80, 2500), (80, 60_000)].map(claims),
            [0, 8, 4, 0]
        );
    }

    #[test]
    fn a_second_batch_waits_only_if_it_delays_no_client() {
        let now = Instant::now();
        let mut pace = after_jobs_of(100, now);
        let starts = |pace: &ClaimPolicy| {
            [0, 1, 32, 33, 64]
                .map(|running| pace.decide(&capacity(1, 32), lines(99, running), now).start.lines)
        };
        assert_eq!(starts(&pace), [64, 64, 32, 32, 0]);
        pace.record_responses(1, now);
        assert_eq!(starts(&pace), [32, 32, 0, 0, 0]);
        let shared = RouteCapacity {
            has_shared_places: true,
            ..capacity(1, 32)
        };
        assert_eq!(pace.decide(&shared, lines(99, 32), now).start.lines, 32);
    }

    #[test]
    fn one_whole_batch_waits_in_front_of_a_later_stage_with_clients() {
        let now = Instant::now();
        let mut pace = after_jobs_of(100, now);
        pace.record_responses(1, now);
        let starts = |(replicas, runners)| {
            let capacity = RouteCapacity {
                batch: 1,
                later_batch: 8,
                runners,
                claimed_by_others: (runners - 1) * 16,
                ..capacity(replicas, 8)
            };
            pace.decide(&capacity, lines(99, 0), now).start.lines
        };
        assert_eq!([(1, 1), (3, 1), (1, 2), (3, 2)].map(starts), [16, 32, 8, 16]);
    }

    #[test]
    fn a_gateway_uses_the_replicas_that_the_others_leave() {
        let now = Instant::now();
        let with_other = |claimed_by_others, capacity| RouteCapacity {
            runners: 2,
            claimed_by_others,
            ..capacity
        };
        let mut short = after_jobs_of(100, now);
        short.record_responses(1, now);
        for pace in [ClaimPolicy::default(), short] {
            let starts = |capacity| pace.decide(&capacity, lines(99, 0), now).start.lines;
            assert_eq!(
                [1, 4, 8].map(|it| starts(with_other(it, capacity(8, 1)))),
                [7, 4, 4]
            );
            assert_eq!(
                [1, 4, 8].map(|it| starts(with_other(it, capacity(4, 4)))),
                [12, 12, 8]
            );
            let engine = RouteCapacity {
                has_connections: true,
                ..capacity(8, 1)
            };
            assert_eq!([1, 3].map(|it| starts(with_other(it, engine))), [5, 3]);
        }
    }

    #[test]
    fn a_batch_of_long_jobs_is_claimed_after_the_last_one_is_stored() {
        let claims = |ended| {
            ClaimPolicy::default()
                .decide(
                    &capacity(1, 4),
                    ClaimedJobs {
                        ended,
                        ..ClaimedJobs::default()
                    },
                    Instant::now(),
                )
                .claim
        };
        assert_eq!([1, 0].map(claims), [0, 4]);
    }

    #[test]
    fn bulk_work_leaves_a_quarter_of_the_connections_to_single_jobs_and_clients() {
        let engine = RouteCapacity {
            has_connections: true,
            ..capacity(8, 1)
        };
        let plan = ClaimPolicy::default().decide(&engine, lines(0, 5), Instant::now());
        assert_eq!((plan.claim, plan.claim_lines), (3, 1));
    }

    #[test]
    fn each_plan_keeps_the_limits_and_makes_progress() {
        let now = Instant::now();
        for seed in 0..20_000 {
            let mut random = SmallRng::seed_from_u64(seed);
            let mut below = |end: usize| random.random_range(0..end);
            let capacity = RouteCapacity {
                usable: 1 + below(40),
                credits: below(3),
                queue: 1 + below(40),
                parallel: (below(3) == 0).then(|| 1 + below(9)),
                has_connections: below(2) == 0,
                may_repeat: below(4) > 0,
                later_batch: 1 + below(9),
                runners: 1 + below(3),
                claimed_by_others: below(30),
                is_saturated: below(3) == 0,
                has_shared_places: below(2) == 0,
                ..capacity(1 + below(5), 1 + below(5))
            };
            let [ready, running] = [(); 2].map(|()| JobCounts {
                singles: below(3),
                lines: below(2) * below(30),
            });
            let mut pace = after_jobs_of(below(3000) as u64, now);
            pace.record_round_trip(Duration::from_millis((below(2) * below(200)) as u64));
            let plan = pace.decide(
                &capacity,
                ClaimedJobs {
                    ready,
                    running,
                    ended: 0,
                },
                now,
            );
            let (start, limit) = (
                plan.start,
                capacity
                    .parallel
                    .unwrap_or(2 * capacity.slots + capacity.batch - 1),
            );
            assert!(
                start.singles <= ready.singles && start.lines <= ready.lines,
                "seed {seed}"
            );
            assert!(
                start.total() <= limit.saturating_sub(running.total()),
                "seed {seed}"
            );
            assert!(start.lines == 0 || start.singles == ready.singles, "seed {seed}");
            if plan.claim > 0 && (capacity.parallel.is_some() || !capacity.may_repeat) {
                assert!(
                    plan.max_claimed
                        .is_some_and(|most| most <= limit.min(capacity.slots)),
                    "seed {seed}"
                );
            }
            if capacity.is_saturated {
                assert!(
                    start.total().max(plan.claim) <= capacity.batch.saturating_sub(running.total()),
                    "seed {seed}"
                );
            }
            if running.total() == 0 {
                assert!(
                    start.total() > 0 || (ready.total() == 0 && plan.claim_lines > 0),
                    "seed {seed}"
                );
            }
        }
    }
}
