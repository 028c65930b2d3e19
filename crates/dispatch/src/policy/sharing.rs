//! Decides how the requests of clients and jobs share the batches of a node (ADR 74). Pure.
//!
//! After a batch with jobs, clients go first. On a GPU, their small batch takes almost as long as a full one, so jobs get
//! its room for free. On a CPU, jobs would delay the clients, which therefore run without them.

use std::time::Duration;

use tokio::time::Instant;

/// Number of batches with jobs after which clients get a batch of their own again, which measures its time.
const MEASURE_AFTER: u32 = 32;
/// Number of batches with jobs after which clients are forgotten.
const CLIENT_MEMORY: u32 = 2 * MEASURE_AFTER;
/// Number of batches of clients after which jobs are forgotten. Waiting jobs would have had a batch by then, unless clients
/// leave no room to fill. It is short, because clients may wait at a busy node while a stage is mixed and its window is not shared.
const JOB_MEMORY: u32 = 8;
/// Only shorter jobs are claimed ahead, and can fill batches. For longer ones, a commit between two costs less than 1 %.
pub const SHORT: Duration = Duration::from_secs(2);
/// Limits the wait for the jobs that gateways send when they get the results of the last batch.
const MAX_WAIT: Duration = Duration::from_millis(50);

/// The requests that wait at a node.
#[derive(Debug, Clone, Copy)]
pub struct WaitingWork {
    pub clients: usize,
    pub jobs: usize,
}

/// The contents of the batch that follows a batch with jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextBatch {
    /// At most this number of requests, with those of clients first.
    Take(usize),
    /// Decide again when a request arrives or a batch ends.
    Wait,
    /// Also decide again at this time.
    WaitUntil(Instant),
}

/// The last batch of a kind.
#[derive(Debug, Clone, Copy)]
struct Last {
    time: Duration,
    /// The time of the batch before it, or its own if there was none.
    previous_time: Duration,
    end: Instant,
    /// Number of batches that have ended since.
    age: u32,
}

/// The recent batches of a stage with jobs.
#[derive(Debug, Default)]
pub struct Sharing {
    with_jobs: Option<Last>,
    without_jobs: Option<Last>,
}

impl Sharing {
    /// Returns whether both clients and short jobs have used the stage recently.
    pub fn is_mixed(&self) -> bool {
        self.mixed().is_some()
    }

    pub fn record_end(&mut self, has_jobs: bool, time: Duration, now: Instant) {
        let (same, other, memory) = if has_jobs {
            (&mut self.with_jobs, &mut self.without_jobs, CLIENT_MEMORY)
        } else {
            (&mut self.without_jobs, &mut self.with_jobs, JOB_MEMORY)
        };
        *same = Some(Last {
            time,
            previous_time: same.map_or(time, |last| last.time),
            end: now,
            age: 0,
        });
        other.take_if(|last| {
            last.age += 1;
            last.age >= memory
        });
    }

    pub fn decide(
        &self,
        waiting: WaitingWork,
        batch_size: usize,
        has_idle_worker: bool,
        now: Instant,
    ) -> NextBatch {
        let mixed = self.mixed();
        // One slow batch of clients, or one small batch of jobs, says little about the model.
        let has_free_room = mixed.is_some_and(|(clients, jobs)| {
            clients.age < MEASURE_AFTER
                && 3 * clients.time.min(clients.previous_time) >= 2 * jobs.time.max(jobs.previous_time)
        });
        if waiting.clients > 0 && !has_free_room {
            return NextBatch::Take(waiting.clients.min(batch_size));
        }
        match mixed {
            // No client could overtake jobs that a busy worker has prefetched.
            Some(_) if !has_idle_worker => NextBatch::Wait,
            // Clients, or the jobs that they have displaced, would otherwise start just before the next jobs arrive.
            Some((_, jobs)) if waiting.clients + waiting.jobs < batch_size => {
                let due = jobs.end + (jobs.time / 4).min(MAX_WAIT);
                if now < due {
                    NextBatch::WaitUntil(due)
                } else {
                    NextBatch::Take(batch_size)
                }
            }
            _ => NextBatch::Take(batch_size),
        }
    }

    fn mixed(&self) -> Option<(Last, Last)> {
        self.without_jobs
            .zip(self.with_jobs.filter(|jobs| jobs.time < SHORT))
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Returns the state after a batch of clients, and batches of jobs that take 100 ms.
    fn after(client_millis: u64, job_batches: u32, now: Instant) -> Sharing {
        let mut sharing = Sharing::default();
        sharing.record_end(false, ms(client_millis), now);
        (0..job_batches).for_each(|_| sharing.record_end(true, ms(100), now));
        sharing
    }

    #[test]
    fn jobs_fill_the_batch_of_a_client_only_if_it_was_recently_not_much_quicker() {
        let now = Instant::now();
        let waiting = WaitingWork { clients: 1, jobs: 8 };
        let next = [(90, 1), (90, 31), (90, 32), (20, 1), (90, 0)]
            .map(|(millis, batches)| after(millis, batches, now).decide(waiting, 8, true, now));
        assert_eq!(next, [8, 8, 1, 1, 1].map(NextBatch::Take));
    }

    #[test]
    fn one_unusual_batch_does_not_let_jobs_delay_quick_clients() {
        let now = Instant::now();
        for (has_jobs, millis) in [(false, 300), (true, 20)] {
            let mut sharing = after(20, 2, now);
            let next = [(); 2].map(|()| {
                sharing.record_end(has_jobs, ms(millis), now);
                sharing.decide(WaitingWork { clients: 1, jobs: 8 }, 8, true, now)
            });
            assert_eq!(next, [1, 8].map(NextBatch::Take));
        }
    }

    #[test]
    fn a_stage_is_mixed_while_it_has_clients_and_short_jobs() {
        let now = Instant::now();
        assert_eq!(
            [0, 1, 63, 64].map(|jobs| after(1, jobs, now).is_mixed()),
            [false, true, true, false]
        );
        for (has_jobs, time, batches) in [(true, SHORT, 1), (false, ms(1), 8)] {
            let mut sharing = after(1, 1, now);
            (0..batches).for_each(|_| sharing.record_end(has_jobs, time, now));
            assert!(!sharing.is_mixed());
        }
    }

    #[test]
    fn an_incomplete_batch_waits_for_a_quarter_of_the_last_one() {
        let now = Instant::now();
        let next = |millis, clients, jobs, is_idle, at| {
            after(millis, 1, now).decide(WaitingWork { clients, jobs }, 8, is_idle, now + ms(at))
        };
        assert_eq!(next(90, 1, 0, true, 0), NextBatch::WaitUntil(now + ms(25)));
        assert_eq!(next(20, 0, 1, true, 0), NextBatch::WaitUntil(now + ms(25)));
        assert_eq!(next(90, 0, 8, false, 25), NextBatch::Wait);
        assert_eq!(next(90, 1, 0, true, 25), NextBatch::Take(8));
        assert_eq!(next(20, 1, 0, false, 0), NextBatch::Take(1));
    }

    #[test]
    fn an_idle_worker_waits_only_briefly_and_only_for_an_incomplete_batch() {
        let mut now = Instant::now();
        for seed in 0..200 {
            let mut random = SmallRng::seed_from_u64(seed);
            let (mut sharing, mut has_had_clients) = (Sharing::default(), false);
            for _ in 0..100 {
                let has_jobs = random.random_range(0..20) > 0;
                has_had_clients |= !has_jobs;
                sharing.record_end(has_jobs, ms(random.random_range(0..1000)), now);
                now += ms(random.random_range(0..60));
                let [clients, jobs] = [(); 2].map(|()| random.random_range(0..10));
                let is_right = match sharing.decide(WaitingWork { clients, jobs }, 8, true, now) {
                    NextBatch::Take(most) => (clients.clamp(1, 8)..=8).contains(&most),
                    NextBatch::Wait => false,
                    NextBatch::WaitUntil(due) => {
                        has_had_clients && clients + jobs < 8 && due <= now + MAX_WAIT
                    }
                };
                assert!(is_right, "seed {seed}");
            }
        }
    }
}
