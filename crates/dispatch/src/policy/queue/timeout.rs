//! Decides which requests have waited for the `queue_timeout` of their stage, and get 429. Pure.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use mosec_types::StageSpec;

use super::{EXPIRY_CHECK_INTERVAL, Queue, Queued};
use crate::request::Request;
use crate::request::class::QueueClass;

/// A rejection is late by at most one in this many parts of the timeout.
const CHECKS_PER_TIMEOUT: u32 = 10;
/// Each check searches the whole queue.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The longest wait in one queue.
#[derive(Debug, Clone, Copy)]
pub struct QueueTimeout(Duration);

impl QueueTimeout {
    /// Returns `None` if the stage lacks the setting.
    pub fn of(stage: &StageSpec) -> Option<Self> {
        stage.queue_timeout.map(Self)
    }

    /// Returns the time between two searches of a queue with requests.
    pub fn check_interval(self) -> Duration {
        (self.0 / CHECKS_PER_TIMEOUT).clamp(MIN_CHECK_INTERVAL, EXPIRY_CHECK_INTERVAL)
    }

    /// Returns the wait from which lanes take turns. They must begin before the first rejection, which could hit any key.
    pub(super) fn longest_wait_in_order(self) -> Duration {
        self.0 / 2
    }

    /// Returns a test for the requests that wait inside one worker. It gets one of them, and the time of its wait.
    ///
    /// Keys take no turns there, so one with far fewer requests than another keeps waiting instead.
    pub fn rejects_among(self, waiting: Vec<QueueClass>) -> impl Fn(&Request, Duration) -> bool {
        let mut counts = HashMap::<_, usize>::new();
        for class in waiting.iter().filter(|class| !class.is_job) {
            *counts.entry(class.key).or_default() += 1;
        }
        let most = counts.values().copied().max().unwrap_or(0);
        counts.retain(|_, own| *own >= most / 2);
        move |request, waited| {
            let is_begun = request.class.call.is_some_and(|call| call.is_follow_up);
            self.rejects(request, waited) && !is_begun && counts.contains_key(&request.class.key)
        }
    }

    /// Jobs and held requests are meant to wait. A retry stays too, because 429 means that a request has not run.
    fn rejects(self, request: &Request, waited: Duration) -> bool {
        !request.class.is_job && !request.class.was_held && request.losses == 0 && waited >= self.0
    }
}

impl<T: Queued> Queue<T> {
    #[must_use]
    pub fn with_timeout(self, timeout: Option<QueueTimeout>) -> Self {
        Self { timeout, ..self }
    }

    /// Removes the requests that have waited for the timeout. `waited`: returns the wait of one.
    ///
    /// The further calls of a request stay if the stage has got one of them, because that work would be lost.
    pub fn remove_overdue(&mut self, waited: impl Fn(&T) -> Duration) -> Vec<T> {
        let Some(timeout) = self.timeout else {
            return Vec::new();
        };
        let entries = self.lanes.iter().flat_map(|lane| &lane.entries);
        let begun: HashSet<_> = entries
            .filter(|entry| entry.is_begun)
            .map(|entry| entry.first.request().id)
            .collect();
        self.extract(|item| {
            timeout.rejects(item.request(), waited(item)) && !begun.contains(&item.request().id)
        })
    }
}
