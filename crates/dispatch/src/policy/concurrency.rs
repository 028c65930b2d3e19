//! Lowers the concurrency of a replica if clients give up in a queue of its own (ADR 75). Pure.
//!
//! Such a queue has a signature: all recent answers took almost as long as clients wait, and then no answer is in time.
//! By Little's law, a limit of the replica's rate times a target latency then gives that latency.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Number of losses in a row that lower the limit. There must be as many slow answers before them.
const MIN_STREAK: usize = 4;
/// Losses within this time count as one, because they may be the connections of one client.
const MIN_GAP: Duration = Duration::from_millis(20);
/// Twice the default concurrency of an engine. A replica with more answers within one timeout gets no limit.
const MAX_ANSWERS: usize = 512;
/// Growth of the limit with a quick answer. Latency then overshoots its target by a quarter.
const QUICK_GROWTH: f64 = 0.25;
/// Growth with any other answer, so that a wrong limit does not last.
const SLOW_GROWTH: f64 = 0.002;
/// A limit ends if the replica has not reached it for this many times the patience.
const UNUSED_ROUNDS: u32 = 4;
/// A limit is useless if the losses continue within this many times the patience.
const PROOF_ROUNDS: u32 = 6;
/// A useless limit costs the answers of about three rounds, so none follows for this many times the patience.
const PAUSE_ROUNDS: u32 = 100;

/// The recent requests of one replica with connections.
#[derive(Debug, Default)]
pub struct Concurrency {
    /// The end and the duration of each answer, oldest first.
    answers: VecDeque<(Instant, Duration)>,
    quickest: Option<Duration>,
    /// Set after a limit that did not stop the losses.
    no_limit_until: Option<Instant>,
    /// Number of losses since the last answer, and the time of the last one.
    streak: Option<(usize, Instant)>,
    limit: Option<Limit>,
}

#[derive(Debug, Clone, Copy)]
struct Limit {
    requests: f64,
    first_requests: f64,
    /// The time after which clients have given up.
    patience: Duration,
    /// The latency below which the limit grows.
    target: Duration,
    since: Instant,
    /// Losses after the first answer. Before it, the replica may still work for clients that have left.
    losses: usize,
    last_reached: Instant,
}

impl Concurrency {
    pub fn record_answer(&mut self, started: Instant, now: Instant) {
        if self.limit.is_some_and(|limit| started < limit.since) {
            return;
        }
        let time = now - started;
        if self.answers.len() == MAX_ANSWERS {
            self.answers.pop_front();
        }
        self.answers.push_back((now, time));
        self.quickest = Some(self.quickest.map_or(time, |quickest| quickest.min(time)));
        self.streak = None;
        if let Some(limit) = &mut self.limit {
            limit.requests += if time < limit.target {
                QUICK_GROWTH
            } else {
                SLOW_GROWTH
            };
        }
    }

    /// Records a response that was cut off. `body_start`: when its body began.
    pub fn record_loss(&mut self, started: Instant, body_start: Option<Instant>, now: Instant) {
        let patience = now - started;
        // A client that has mostly been reading has probably got what it wanted.
        if body_start.is_some_and(|at| at < started + patience / 2)
            // A request that is lost much earlier has spent its time in another queue.
            || self.limit.is_some_and(|limit| started < limit.since || patience < limit.patience * 3 / 4)
            || self.no_limit_until.is_some_and(|until| now < until)
            || self.streak.is_some_and(|(_, at)| now < at + MIN_GAP)
        {
            return;
        }
        if !self.answers.is_empty()
            && let Some(limit) = &mut self.limit
        {
            limit.losses += 1;
            if now > limit.since + patience * PROOF_ROUNDS {
                limit.requests = (limit.requests - 1.0).max(limit.first_requests);
            } else if limit.losses >= MIN_STREAK.max(self.answers.len() / 5) {
                // The requests themselves are slow.
                self.limit = None;
                self.no_limit_until = Some(now + patience * PAUSE_ROUNDS);
                return;
            }
        }
        let streak = self.streak.map_or(1, |(count, _)| count + 1);
        self.streak = Some((streak, now));
        if streak < MIN_STREAK {
            return;
        }
        let Some(answers) = self.answers_through_queue(patience, now) else {
            return;
        };
        // The rest of the patience is for the queues in front of the replica.
        let target = (self.quickest.unwrap_or_default() * 2).clamp(patience / 5, patience / 2);
        let requests = (answers as f64 * target.div_duration_f64(patience)).max(2.0);
        self.answers.clear();
        self.limit = Some(Limit {
            requests,
            target,
            first_requests: requests,
            patience,
            since: now,
            losses: 0,
            last_reached: now,
        });
    }

    /// Returns how many connections the replica may have, or `None` without a limit. `starts`: those of its connections.
    pub fn review(&mut self, starts: impl ExactSizeIterator<Item = Instant>, now: Instant) -> Option<usize> {
        self.limit
            .take_if(|limit| now > limit.last_reached + limit.patience * UNUSED_ROUNDS);
        let limit = self.limit.as_mut()?;
        let open = starts.len();
        // Long streams and WebSockets do not wait in the queue, and must not use up the limit.
        let most = limit.requests as usize + starts.filter(|&at| now > at + limit.patience * 2).count();
        if open + 1 >= most {
            limit.last_reached = now;
        }
        Some(most)
    }

    /// Returns the number of answers within the patience of clients, if the last quarter of them shows a queue.
    fn answers_through_queue(&self, patience: Duration, now: Instant) -> Option<usize> {
        let &(last, _) = self.answers.back().filter(|&&(at, _)| now < at + patience * 2)?;
        self.quickest.filter(|&time| time < patience / 2)?;
        let newest = self.answers.iter().rev();
        let count = newest
            .clone()
            .take_while(|&&(at, _)| at + patience > last)
            .count();
        let slow = newest
            .take_while(|&&(_, time)| time >= patience / 2 && time <= patience * 2)
            .count();
        ((MIN_STREAK..MAX_ANSWERS).contains(&count) && slow >= MIN_STREAK.max(count / 4)).then_some(count)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const STEP: Duration = Duration::from_millis(10);
    const PATIENCE: u32 = 200;
    const STEPS: u32 = 20_000;

    /// Returns the answers of an engine that gets a request in each step, and works on its oldest `slots` requests.
    fn answers(slots: usize, is_limited: bool, work: std::ops::Range<u32>) -> f64 {
        let (mut policy, mut now, mut answers) = (Concurrency::default(), Instant::now(), 0);
        let (mut random, mut open) = (SmallRng::seed_from_u64(1), Vec::<(Instant, u32)>::new());
        for _ in 0..STEPS {
            now += STEP;
            open.iter_mut().take(slots).for_each(|(_, left)| *left -= 1);
            for (started, left) in
                open.extract_if(.., |&mut (at, left)| left == 0 || now >= at + STEP * PATIENCE)
            {
                answers += u32::from(left == 0);
                match left {
                    0 => policy.record_answer(started, now),
                    _ => policy.record_loss(started, None, now),
                }
            }
            let most = policy.review(open.iter().map(|&(at, _)| at), now);
            if open.len() < most.filter(|_| is_limited).unwrap_or(256) {
                open.push((now, random.random_range(work.clone())));
            }
        }
        answers.into()
    }

    #[test]
    fn an_engine_with_a_queue_of_its_own_keeps_answering() {
        for (slots, work) in [(1, 10..11), (2, 20..21), (8, 20..61), (16, 40..41)] {
            let capacity = slots as f64 * f64::from(STEPS * 2) / f64::from(work.start + work.end - 1);
            let [without, with] =
                [false, true].map(|is_limited| answers(slots, is_limited, work.clone()) / capacity);
            assert!(
                without < 0.5 && with >= 0.9,
                "{without} {with} with {slots} slots"
            );
        }
    }

    #[test]
    fn an_engine_whose_requests_are_only_slow_keeps_its_concurrency() {
        for work in [1..400, 50..250, 150..300, 120..260, 90..260] {
            let [without, with] = [false, true].map(|is_limited| answers(256, is_limited, work.clone()));
            assert!(with >= without * 0.95, "{without} {with} with {work:?}");
        }
    }
}
