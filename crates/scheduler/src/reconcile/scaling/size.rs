//! Decides how many replicas the load of one stage needs (ADR 52).

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use mosec_types::StageSpec;
use mosec_types::rollout::HUNDRED_PERCENT;
use mosec_types::spec::DEFAULT_TARGET_LOAD;

use crate::reports::load::StageLoad;

/// Seconds in which additional replicas should empty the queue.
const QUEUE_SECONDS: f64 = 10.0;
/// Time for which a load above the target must last if the replicas still keep up. Random bursts are shorter.
const GROW_DELAY: Duration = Duration::from_secs(15);
/// Time for which jobs must be unfinished before they get replicas. The present ones finish a short burst sooner.
const BACKLOG_DELAY: Duration = Duration::from_secs(10);
/// A replica stays for this multiple of its start time after it was needed, so that starts take at most 5 % of the time.
const STAY_FACTOR: u32 = 20;
const MIN_STAY: Duration = Duration::from_secs(60);
const MAX_STAY: Duration = Duration::from_secs(600);

/// The recent load of one stage.
pub(super) struct StageSize {
    load: StageLoad,
    /// Needs that no later one has reached, with their times. The first is the highest, and the last is the newest.
    peaks: VecDeque<(Instant, u32)>,
    /// The last time at which the replicas met the target.
    sufficed_at: Instant,
    must_grow: bool,
    /// The numbers of unfinished jobs during the last [`BACKLOG_DELAY`].
    backlogs: VecDeque<(Instant, u64)>,
}

impl StageSize {
    /// Assumes that the `current` replicas were needed until now.
    pub(super) fn new(current: u32, now: Instant) -> Self {
        Self {
            load: StageLoad::default(),
            peaks: [(now, current)].into(),
            sufficed_at: now,
            must_grow: false,
            backlogs: [(now, 0)].into(),
        }
    }

    pub(super) fn observe(&mut self, stage: &StageSpec, load: StageLoad, current: u32, now: Instant) {
        self.load = load;
        let exact = need(stage, &load).unwrap_or(current.into());
        self.backlogs.retain(|&(at, _)| now < at + BACKLOG_DELAY);
        self.backlogs.push_back((now, load.jobs));
        // Running jobs are also requests, so the two needs overlap.
        let for_jobs = self.need_of_jobs(stage);
        let need = for_jobs.max(exact.ceil() as u32);
        if need <= current {
            self.sufficed_at = now;
        }
        self.must_grow = for_jobs > current
            || exact * target(stage) > f64::from(current)
            || now >= self.sufficed_at + GROW_DELAY;
        let stay = self.stay();
        self.peaks.retain(|&(at, peak)| peak > need && now < at + stay);
        self.peaks.push_back((now, need));
    }

    fn lasting_jobs(&self) -> u64 {
        self.backlogs.iter().map(|&(_, jobs)| jobs).min().unwrap_or(0)
    }

    /// Gives each job a slot. The rate of requests would not do, because gateways start only the jobs that fit.
    fn need_of_jobs(&self, stage: &StageSpec) -> u32 {
        self.lasting_jobs()
            .div_ceil(stage.slots().into())
            .try_into()
            .unwrap_or(u32::MAX)
    }

    /// Returns the replicas for the newest load, without limits.
    pub(super) fn need(&self) -> u32 {
        self.peaks.back().map_or(0, |&(_, need)| need)
    }

    /// Grows to the newest need, and shrinks to the highest recent one.
    pub(super) fn wanted(&self, stage: &StageSpec, minimum: u32, current: u32) -> u32 {
        let Some(max) = stage.max_replicas else {
            return current;
        };
        let highest = self.peaks.front().map_or(0, |&(_, need)| need);
        let grown = if self.must_grow { self.need() } else { 0 };
        current.min(highest).max(grown).min(max).max(minimum)
    }

    /// Returns the time for which replicas stay after they were needed.
    pub(super) fn stay(&self) -> Duration {
        (self.load.start_time * STAY_FACTOR).clamp(MIN_STAY, MAX_STAY)
    }

    /// Explains the newest need, such as `12.4 requests/s × 0.17 s = load 2.1, needs 3 at 70%`.
    pub(super) fn explain(&self, stage: &StageSpec) -> String {
        if self.need_of_jobs(stage) >= self.need().max(1) {
            let jobs = self.lasting_jobs();
            let slots = stage.slots();
            return format!(
                "{jobs} unfinished jobs ÷ {slots} per replica, needs {}",
                self.need()
            );
        }
        let StageLoad {
            arrivals,
            open,
            queued,
            ..
        } = self.load;
        let load = match (stage.max_concurrency, self.load.cost()) {
            _ if arrivals == 0.0 && open == 0.0 => return "no recent requests".into(),
            (Some(max), _) => format!(
                "{open:.1} open requests ÷ {max} = load {:.1}",
                open / f64::from(max)
            ),
            (None, None) => return format!("{arrivals:.1} requests/s, whose time is not measured yet"),
            (None, Some(cost)) => {
                let load = arrivals * cost;
                let digits = (1.0 - cost.log10().floor()).clamp(0.0, 6.0) as usize;
                let remark = if f64::from(self.need()) < load / target(stage) {
                    format!(", but only {open:.1} open")
                } else if queued > 0.0 {
                    format!(", and {queued} queued")
                } else {
                    String::new()
                };
                format!("{arrivals:.1} requests/s × {cost:.digits$} s = load {load:.1}{remark}")
            }
        };
        format!("{load}, needs {} at {:.0}%", self.need(), target(stage) * 100.0)
    }
}

/// Returns whether the load keeps the `current` replicas busy, apart from errors of measurement.
pub(super) fn is_fully_used(stage: &StageSpec, load: &StageLoad, current: u32) -> bool {
    need(stage, load).is_some_and(|need| need * target(stage) > 0.9 * f64::from(current))
}

fn target(stage: &StageSpec) -> f64 {
    f64::from(stage.target_load.unwrap_or(DEFAULT_TARGET_LOAD)) / f64::from(HUNDRED_PERCENT)
}

/// Returns `None` if the stage has requests, but their cost is not known.
fn need(stage: &StageSpec, load: &StageLoad) -> Option<f64> {
    let for_open = load.open / target(stage);
    let replicas = match stage.max_concurrency {
        Some(max) => for_open / f64::from(max),
        None if load.open == 0.0 => 0.0,
        // One slow request looks like a high load when it arrives, but can use only one replica.
        None => for_open.min(load.cost()? * (load.arrivals / target(stage) + load.queued / QUEUE_SECONDS)),
    };
    Some(replicas)
}
