//! Exchanges the use of the limits for shares with the leader, and lets requests wait for these (ADR 26).

use std::collections::HashMap;
use std::time::Duration;

use mosec_api::ControlClient;
use mosec_types::KeyName;
use mosec_types::key_use::{BucketName, KeyShares, KeyUses};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::limit::{ExceededKeyLimit, KeyAdmission};
use super::{Bucket, Keys, KnownKey};

/// Delay of a report ahead of its interval, for each gateway of the cluster. The leader thus gets at most 200 per second.
const REPORT_DELAY: Duration = Duration::from_millis(5);

/// Connects waiting requests with the task that sends the reports.
#[derive(Default)]
pub(super) struct ReportExchange {
    report_due: Notify,
    /// Changes with each response of the leader.
    responses: watch::Sender<()>,
}

impl ReportExchange {
    fn request_report(&self) {
        self.report_due.notify_one();
    }
}

/// Counts a request as waiting until it is dropped.
struct WaitingGuard<'a>(Bucket<'a>);

impl<'a> WaitingGuard<'a> {
    fn new(bucket: Bucket<'a>) -> Self {
        bucket.usage.lock().waiting += 1;
        Self(bucket)
    }
}

impl Drop for WaitingGuard<'_> {
    fn drop(&mut self) {
        self.0.usage.lock().waiting -= 1;
    }
}

impl Keys {
    /// Starts or rejects a request. It may wait a moment for the unused shares of other gateways.
    pub(super) async fn admit(&self, bucket: Bucket<'_>) -> Result<(), ExceededKeyLimit> {
        match self.try_admit(bucket, None) {
            KeyAdmission::Decided(started) => started,
            KeyAdmission::Waits { .. } => Box::pin(self.wait_for_share(bucket)).await,
        }
    }

    /// Makes one attempt to start a request. `arrived`: when it has begun to wait.
    fn try_admit(&self, bucket: Bucket<'_>, arrived: Option<Duration>) -> KeyAdmission {
        // The clock is read after locking, so that the times of a key never decrease.
        let mut usage = bucket.usage.lock();
        let now = self.started.elapsed();
        let admission = usage.admit(bucket.share, arrived.unwrap_or(now), now);
        if usage.is_short(now) {
            self.exchange.request_report();
        }
        admission
    }

    /// Starts a request as soon as the share of this gateway allows it, or rejects it if no larger share comes.
    async fn wait_for_share(&self, bucket: Bucket<'_>) -> Result<(), ExceededKeyLimit> {
        let arrived = self.started.elapsed();
        let _waiting = WaitingGuard::new(bucket);
        let mut responses = self.exchange.responses.subscribe();
        loop {
            match self.try_admit(bucket, Some(arrived)) {
                KeyAdmission::Decided(started) => return started,
                // The next attempt follows in both cases.
                KeyAdmission::Waits { until } => {
                    _ = timeout_at(self.started + until, responses.changed()).await
                }
            }
        }
    }

    /// Returns when a report should be sent ahead of its interval, because requests wait at some gateway.
    pub(crate) async fn report_due(&self) {
        self.exchange.report_due.notified().await;
        sleep(REPORT_DELAY * self.gateway_count()).await;
    }

    /// Returns the use of the limits, and the keys that wait for a larger share.
    pub(crate) fn sample_uses(&self) -> (KeyUses, Vec<KeyName>) {
        let mut uses = KeyUses::new();
        let mut waiting = Vec::new();
        for known in self.table.load().entries.values() {
            let mut is_short = false;
            for bucket in known.buckets() {
                let mut usage = bucket.usage.lock();
                let now = self.started.elapsed();
                if let Some(key_use) = usage.sample(bucket.share, now) {
                    uses.push((name_of(known, bucket), key_use));
                }
                is_short |= usage.is_short(now);
            }
            if is_short {
                waiting.push(known.key.name.clone());
            }
        }
        (uses, waiting)
    }

    /// Applies the leader's response to the report that began at `reported_at`.
    pub(crate) fn set_shares(&self, shares: KeyShares, reported_at: Instant) {
        let shares: HashMap<_, _> = shares.into_iter().collect();
        let reported_at = reported_at.saturating_duration_since(self.started);
        for known in self.table.load().entries.values() {
            for bucket in known.buckets() {
                let Some(&granted) = shares.get(&name_of(known, bucket)) else {
                    continue;
                };
                let mut usage = bucket.usage.lock();
                let now = self.started.elapsed();
                usage.set_grants(bucket.share, granted, reported_at, now);
                if usage.is_short(now) {
                    self.exchange.request_report();
                }
            }
        }
        self.exchange.responses.send_replace(());
    }

    /// Offers unused shares whenever requests wait at a gateway. Runs until it is dropped.
    pub(crate) async fn help_other_gateways(&self, control: &ControlClient) {
        let mut responses = self.exchange.responses.subscribe();
        // A report follows each new topology, so its response is a good time to count the gateways again.
        while responses.wait_for(|()| self.gateway_count() > 1).await.is_ok() {
            match control.next_waiting_keys().await {
                Ok(names) if names.is_empty() => {}
                Ok(names) => self.offer_shares(names),
                Err(error) => error.pause_polling().await,
            }
        }
    }

    /// Reports soon what these keys need now, instead of what they have needed lately.
    fn offer_shares(&self, mut names: Vec<KeyName>) {
        names.sort_unstable();
        for known in self.table.load().entries.values() {
            if names.binary_search(&known.key.name).is_ok() {
                for bucket in known.buckets() {
                    bucket.usage.lock().forget_earlier_needs();
                }
            }
        }
        self.exchange.request_report();
    }

    fn gateway_count(&self) -> u32 {
        self.table.load().source.gateways
    }
}

fn name_of(known: &KnownKey, bucket: Bucket<'_>) -> BucketName {
    BucketName {
        key: known.key.name.clone(),
        counts_tokens: bucket.share.counts_tokens,
    }
}
