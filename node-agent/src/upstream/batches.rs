//! Hot path. The batches that a link has received: their cancellations, and the return of their credits.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use mosec_dispatch::retry::FailureCause;
use mosec_dispatch::{BatchOwner, Request};
use mosec_link::frame::Frame;
use mosec_link::transport::{FrameSender, MAX_INLINE_BYTES};
use mosec_types::{ErrorCode, StageKey};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Interval for checking whether a draining link has finished its requests.
const FINISHED_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum size of the large responses that a link has not sent yet. If it is exceeded, batches keep their credits although
/// their stage has finished them, so that the upstream sends fewer. A link of 10 Gbit/s sends this size in 50 ms, which is
/// enough for new batches to arrive.
///
/// Small responses need no limit. They share a stream with the frames that return credits, and therefore delay these
/// frames.
pub(super) const MAX_UNSENT_RESPONSE_BYTES: usize = 64 << 20;

/// Maximum number of cancellations that are kept for batches that have not arrived. Upstreams repeat them.
const MAX_EARLY_CANCELLATIONS: usize = 256;

/// The batches of one link that have requests without a response.
pub(super) struct IncomingBatches {
    link: usize,
    state: Mutex<BatchesState>,
    /// Size of the large responses that the link has not sent yet.
    unsent_bytes: AtomicUsize,
    /// When each of them was ready. No other lock is taken while this one is held.
    unsent_since: Mutex<Vec<Instant>>,
    /// Notified when `unsent_bytes` is within its limit again.
    has_sent: Notify,
}

impl Default for IncomingBatches {
    fn default() -> Self {
        static LINKS: AtomicUsize = AtomicUsize::new(0);
        Self {
            link: LINKS.fetch_add(1, Ordering::Relaxed),
            state: Mutex::default(),
            unsent_bytes: AtomicUsize::new(0),
            unsent_since: Mutex::default(),
            has_sent: Notify::new(),
        }
    }
}

#[derive(Default)]
struct BatchesState {
    /// By the number of the batch.
    open: HashMap<u64, Weak<IncomingBatch>>,
    /// Batches that keep their credits although their stage has finished them.
    held_credits: Vec<u64>,
    /// Positions of requests that were cancelled before their batch arrived. Small frames overtake large batches.
    early_cancellations: HashMap<u64, Vec<u32>>,
}

/// A batch from an upstream.
pub(super) struct IncomingBatch {
    pub(super) number: u64,
    pub(super) stage: StageKey,
    pub(super) received: Instant,
    pub(super) sender: FrameSender,
    /// By position: whether the upstream still needs the response to a request.
    pub(super) wanted: Vec<AtomicBool>,
    /// Number of requests without a response.
    pub(super) unanswered: AtomicUsize,
    has_large_response: AtomicBool,
    is_credit_returned: AtomicBool,
    pub(super) batches: Arc<IncomingBatches>,
}

impl IncomingBatches {
    /// Returns a number that no other link of this process has had.
    pub(super) fn link(&self) -> usize {
        self.link
    }

    pub(super) fn add(
        self: &Arc<Self>,
        number: u64,
        stage: StageKey,
        items: usize,
        sender: FrameSender,
    ) -> Arc<IncomingBatch> {
        let batch = Arc::new(IncomingBatch {
            number,
            stage,
            received: Instant::now(),
            sender,
            wanted: (0..items).map(|_| AtomicBool::new(true)).collect(),
            unanswered: AtomicUsize::new(items),
            has_large_response: AtomicBool::new(false),
            is_credit_returned: AtomicBool::new(false),
            batches: self.clone(),
        });
        let cancelled = {
            let mut batches = self.state.lock();
            batches.open.insert(number, Arc::downgrade(&batch));
            batches.early_cancellations.remove(&number)
        };
        batch.cancel(cancelled.unwrap_or_default());
        batch
    }

    /// Marks requests as cancelled, because the upstream no longer needs their responses.
    pub(super) fn cancel(&self, number: u64, items: &[u32]) {
        let batch = self.state.lock().open.get(&number).and_then(Weak::upgrade);
        if let Some(batch) = batch {
            return batch.cancel(items.iter().copied());
        }
        // The batch has finished, or its frame has not arrived yet.
        let mut batches = self.state.lock();
        let early = &mut batches.early_cancellations;
        if early.len() >= MAX_EARLY_CANCELLATIONS {
            early.clear();
        }
        early.insert(number, items.to_vec());
    }

    /// Marks all requests as cancelled, because the upstream has disconnected.
    pub(super) fn cancel_all(&self) {
        for batch in self.batches() {
            batch.cancel(0..batch.wanted.len() as u32);
        }
    }

    /// Waits until each request has its response or was cancelled.
    pub(super) async fn wait_until_finished(&self) {
        let is_waiting = |item: &AtomicBool| item.load(Ordering::Relaxed);
        while self
            .batches()
            .iter()
            .any(|batch| batch.wanted.iter().any(is_waiting))
        {
            tokio::time::sleep(FINISHED_CHECK_INTERVAL).await;
        }
    }

    /// Waits until the link has sent enough responses, and returns the batches whose credits have waited for this.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(super) async fn released_credits(&self) -> Vec<u64> {
        self.has_sent.notified().await;
        std::mem::take(&mut self.state.lock().held_credits)
    }

    /// Keeps the credit of a batch if the link has too many unsent responses. Otherwise, returns false.
    fn hold_credit(&self, number: u64) -> bool {
        let is_full = || self.unsent_bytes.load(Ordering::Relaxed) > MAX_UNSENT_RESPONSE_BYTES;
        if !is_full() {
            return false;
        }
        let mut state = self.state.lock();
        // The responses may have been sent in the meantime. Without this check, the credit could be kept forever.
        let is_held = is_full();
        state.held_credits.extend(is_held.then_some(number));
        is_held
    }

    fn batches(&self) -> Vec<Arc<IncomingBatch>> {
        self.state
            .lock()
            .open
            .values()
            .filter_map(Weak::upgrade)
            .collect()
    }
}

impl IncomingBatch {
    /// Records that the upstream no longer needs the responses to these requests.
    pub(super) fn cancel(&self, items: impl IntoIterator<Item = u32>) {
        let wanted = items
            .into_iter()
            .filter_map(|item| self.wanted.get(item as usize));
        wanted.for_each(|is_wanted| is_wanted.store(false, Ordering::Relaxed));
    }

    /// Returns whether the credit needs its own frame. Otherwise, the last response returns it.
    ///
    /// The replica must not wait for the transfer of a large response, unless the link is slower than the replicas. It is if
    /// it still has a response from before this batch.
    fn needs_credit_frame(&self) -> bool {
        let keeps_up = || {
            self.batches
                .unsent_since
                .lock()
                .iter()
                .all(|&at| at > self.received)
        };
        self.unanswered.load(Ordering::Relaxed) > 0
            || (self.has_large_response.load(Ordering::Relaxed) && keeps_up())
    }
}

impl Drop for IncomingBatch {
    fn drop(&mut self) {
        self.batches.state.lock().open.remove(&self.number);
    }
}

/// The upstream of a batch, as the owner of its requests.
pub(super) struct RemoteOwner {
    pub(super) batch: Arc<IncomingBatch>,
    pub(super) is_movable: bool,
    pub(super) link_time: Duration,
}

impl BatchOwner for RemoteOwner {
    fn return_requests(&self, requests: Vec<Request>, cause: FailureCause) {
        let code = match cause {
            FailureCause::Worker | FailureCause::Link => ErrorCode::ReplicaLost,
            FailureCause::Rejected | FailureCause::NoPlace => ErrorCode::NoReplica,
        };
        for request in requests {
            request.return_to_sender(cause, code);
        }
    }

    fn is_movable(&self) -> bool {
        self.is_movable
    }

    fn link(&self) -> Option<usize> {
        Some(self.batch.batches.link())
    }

    fn link_time(&self) -> Duration {
        self.link_time
    }

    fn report_idle(&self) {
        // Frames without a body are never too large.
        let _ = self.batch.sender.send(Frame::Idle {
            stage: self.batch.stage,
        });
    }

    fn return_credit(&self) {
        let batch = &self.batch;
        let was_returned = batch.is_credit_returned.swap(true, Ordering::Relaxed);
        if !was_returned && batch.needs_credit_frame() && !batch.batches.hold_credit(batch.number) {
            let _ = batch.sender.send(Frame::Credit { batch: batch.number });
        }
    }
}

impl Drop for RemoteOwner {
    fn drop(&mut self) {
        self.return_credit();
    }
}

/// The payload of a large response that the link has not sent yet.
pub(super) struct UnsentPayload {
    payload: Bytes,
    _count: UnsentBytes,
}

impl UnsentPayload {
    /// If a payload is large, counts it until the link has sent it.
    pub(super) fn count(payload: Bytes, batch: &IncomingBatch) -> Bytes {
        if payload.len() <= MAX_INLINE_BYTES {
            return payload;
        }
        batch.has_large_response.store(true, Ordering::Relaxed);
        Bytes::from_owner(Self {
            _count: UnsentBytes::new(payload.len(), &batch.batches),
            payload,
        })
    }
}

impl AsRef<[u8]> for UnsentPayload {
    fn as_ref(&self) -> &[u8] {
        &self.payload
    }
}

/// Counts toward [`MAX_UNSENT_RESPONSE_BYTES`] until it is dropped.
pub(super) struct UnsentBytes {
    bytes: usize,
    since: Instant,
    batches: Arc<IncomingBatches>,
}

impl UnsentBytes {
    pub(super) fn new(bytes: usize, batches: &Arc<IncomingBatches>) -> Self {
        batches.unsent_bytes.fetch_add(bytes, Ordering::Relaxed);
        let batches = batches.clone();
        let since = Instant::now();
        batches.unsent_since.lock().push(since);
        Self {
            bytes,
            since,
            batches,
        }
    }
}

impl Drop for UnsentBytes {
    /// Must neither use nor drop a [`FrameSender`], because the connection may be locked.
    fn drop(&mut self) {
        let mut unsent_since = self.batches.unsent_since.lock();
        if let Some(index) = unsent_since.iter().position(|&at| at == self.since) {
            unsent_since.swap_remove(index);
        }
        drop(unsent_since);
        let bytes = self.bytes;
        let before = self.batches.unsent_bytes.fetch_sub(bytes, Ordering::Relaxed);
        if before > MAX_UNSENT_RESPONSE_BYTES && before - bytes <= MAX_UNSENT_RESPONSE_BYTES {
            self.batches.has_sent.notify_one();
        }
    }
}
