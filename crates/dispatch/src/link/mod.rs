//! Hot path. A node at the other end of a link, to which batches are sent.
//!
//! [`links`] connects to each node, and [`connection`] passes the frames of the node to its [`Link`].

mod check_timer;
mod connection;
pub(crate) mod links;
mod silence;
mod transfers;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use mosec_link::frame::Frame;
use mosec_link::transport::{CloseCode, FrameSender, IncomingTunnel};
use mosec_link::{Batch, Demand, Disposition, Item, ItemResponse, Payload};
use mosec_types::{ErrorCode, NodeId, Span, SpanKind, StageIndex, StageKey};
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::large;
use crate::metrics::Snapshot;
use crate::metrics::link::LinkValues;
use crate::request::{FailureCause, Request};
use crate::target::{BatchOwner, DispatchedBatch, Target};

/// Sends batches to a node, and keeps their requests until the node has responded.
pub(crate) struct Link {
    node: NodeId,
    sender: FrameSender,
    /// Whether the node can decode [`Batch::is_movable`].
    moves_lists: bool,
    batches: Mutex<Batches>,
    /// Notified by the first batch after [`Link::try_rest`].
    resumed: Notify,
    cancelled_batches: IntCounter,
}

/// The batches that the node has.
#[derive(Default)]
struct Batches {
    /// Whether a batch was sent since the last check for expired requests.
    has_new: bool,
    open: HashMap<u64, OpenBatch>,
    is_resting: bool,
    is_closed: bool,
}

struct OpenBatch {
    stage: StageKey,
    items: Vec<OpenItem>,
    /// Number of items without a response.
    unanswered: usize,
    owner: Arc<dyn BatchOwner>,
    sent: Instant,
    /// By position, the results that have arrived through tunnels ahead of their responses.
    large_results: BTreeMap<u32, Payload>,
}

#[expect(clippy::large_enum_variant, reason = "each item begins as a request")]
enum OpenItem {
    Waiting(Request),
    /// The response is no longer needed.
    Cancelled,
    Answered,
}

impl Link {
    fn new(node: NodeId, sender: FrameSender, cancelled_batches: IntCounter) -> Self {
        Self {
            node,
            moves_lists: sender.supports_parts(),
            sender,
            batches: Mutex::default(),
            resumed: Notify::new(),
            cancelled_batches,
        }
    }

    /// Returns the number of batches with requests that have no response yet, including requests at later stages.
    fn in_flight(&self) -> usize {
        self.batches.lock().open.len()
    }

    /// Returns whether the link needs no checks for expired requests until [`Link::resumed`] is notified.
    fn try_rest(&self) -> bool {
        let mut batches = self.batches.lock();
        batches.is_resting = batches.open.is_empty() && !batches.has_new;
        batches.is_resting
    }

    /// Handles responses of the node.
    fn on_responses(&self, number: u64, responses: Vec<ItemResponse>) {
        let now = Instant::now();
        let mut answered = Vec::new();
        let mut rejected = Vec::new();
        let mut lost = Vec::new();
        let mut unplaced = Vec::new();
        // Rejected requests that may have caused a worker of the node to fail, and long lists. Each is sent separately.
        let mut singles = Vec::new();
        let (owner, finished) = {
            let mut batches = self.batches.lock();
            let Some(batch) = batches.open.get_mut(&number) else {
                tracing::warn!(batch = number, "response for an unknown batch");
                return;
            };
            let owner = batch.owner.clone();
            let mut responses = responses.into_iter().peekable();
            while let Some(response) = responses.next() {
                let Some(item) = batch.items.get_mut(response.item as usize) else {
                    tracing::warn!(item = response.item, "response for an unknown item of a batch");
                    continue;
                };
                if !response.last {
                    // The receiver of events never waits, so this is safe while the lock is held.
                    if let OpenItem::Waiting(request) = item {
                        let mut events = vec![Payload::Bytes(response.payload)];
                        let is_next = |next: &ItemResponse| !next.last && next.item == response.item;
                        while let Some(next) = responses.next_if(is_next) {
                            events.push(Payload::Bytes(next.payload));
                        }
                        request.events(events, now);
                    }
                    continue;
                }
                let previous = std::mem::replace(item, OpenItem::Answered);
                batch.unanswered -= usize::from(!matches!(previous, OpenItem::Answered));
                let OpenItem::Waiting(mut request) = previous else {
                    continue;
                };
                match response.disposition {
                    Disposition::Final => {
                        if request.traced {
                            add_spans(&mut request, &response.spans, batch.sent);
                            request.responder.set_node(&self.node);
                        }
                        let payload = match batch.large_results.remove(&response.item) {
                            Some(result) if response.payload.is_empty() => result,
                            _ => Payload::Bytes(response.payload),
                        };
                        answered.push((request, response.code, payload));
                    }
                    Disposition::Rejected { losses }
                        if losses > request.losses || response.code == ErrorCode::QueueFull =>
                    {
                        request.update_losses(losses);
                        singles.push(request);
                    }
                    Disposition::Rejected { .. } => rejected.push(request),
                    Disposition::NoPlace { .. } => unplaced.push(request),
                    Disposition::Lost { losses } => {
                        request.update_losses(losses);
                        lost.push(request);
                    }
                }
            }
            let is_finished = batch.unanswered == 0;
            (owner, is_finished.then(|| batches.open.remove(&number)).flatten())
        };
        for (request, code, payload) in answered {
            request.respond(code, payload);
        }
        let singles = singles
            .into_iter()
            .map(|request| (vec![request], FailureCause::Rejected));
        let returned = [
            (rejected, FailureCause::Rejected),
            (lost, FailureCause::Worker),
            (unplaced, FailureCause::NoPlace),
        ];
        for (requests, cause) in returned.into_iter().chain(singles) {
            if !requests.is_empty() {
                owner.return_requests(requests, cause);
            }
        }
        // This returns the credit. The dispatcher must know about rejected requests before it sends the next batch.
        drop((finished, owner));
    }

    /// Passes a tunnel to the sender of its request. Closes the tunnel if the request was cancelled.
    fn on_tunnel(&self, tunnel: IncomingTunnel) {
        let mut batches = self.batches.lock();
        let batch = batches.open.get_mut(&tunnel.batch);
        let item = batch.and_then(|batch| batch.items.get_mut(tunnel.item as usize));
        if let Some(OpenItem::Waiting(request)) = item {
            request.connect(Box::new(tunnel.stream), Instant::now());
        }
    }

    /// Returns the credit of a batch, because its stage has finished it.
    fn on_credit(&self, number: u64) {
        let owner = {
            let batches = self.batches.lock();
            batches.open.get(&number).map(|batch| batch.owner.clone())
        };
        // The lock was released, because the dispatcher may send the next batch over this link.
        if let Some(owner) = owner {
            owner.return_credit();
        }
    }

    /// Fails expired and cancelled requests, and sends their positions to the node.
    ///
    /// Items are reported again until the node has responded, because a large batch may arrive after the first report.
    fn cancel_expired(&self, now: Instant) {
        let mut expired = Vec::new();
        let mut frames = Vec::new();
        {
            let mut batches = self.batches.lock();
            if std::mem::take(&mut batches.has_new) {
                large::throttle::record_batches();
            }
            for (&number, batch) in &mut batches.open {
                let mut cancelled = Vec::new();
                let mut is_wanted = false;
                let mut is_new = false;
                for (position, item) in (0..).zip(&mut batch.items) {
                    match item {
                        OpenItem::Waiting(request) if request.is_live(now) => {
                            is_wanted = true;
                            request.release_payload();
                        }
                        OpenItem::Waiting(_) => {
                            is_new = true;
                            cancelled.push(position);
                            expired.push(std::mem::replace(item, OpenItem::Cancelled));
                        }
                        OpenItem::Cancelled => cancelled.push(position),
                        OpenItem::Answered => {}
                    }
                }
                if is_new && !is_wanted {
                    self.cancelled_batches.inc();
                }
                if !cancelled.is_empty() {
                    frames.push(Frame::Cancel {
                        batch: number,
                        items: cancelled,
                    });
                }
            }
        }
        for frame in frames {
            // This frame is never too large, because it is smaller than the batch was.
            let _ = self.sender.send(frame);
        }
        for item in expired {
            if let OpenItem::Waiting(request) = item {
                request.fail(ErrorCode::DeadlineExceeded);
            }
        }
    }

    /// Returns the requests that can run elsewhere to their owners, because the node is silent. If it continues, it finds
    /// them cancelled.
    fn recall_requests(&self) {
        let mut recalled = Vec::new();
        for (&number, batch) in &mut self.batches.lock().open {
            let mut requests = Vec::new();
            for item in &mut batch.items {
                // This takes the lock of a dispatcher, which never holds it while it sends to a link.
                if matches!(item, OpenItem::Waiting(request) if batch.owner.can_run_elsewhere(request))
                    && let OpenItem::Waiting(request) = std::mem::replace(item, OpenItem::Cancelled)
                {
                    requests.push(request);
                }
            }
            if !requests.is_empty() {
                recalled.push((number, batch.owner.clone(), requests));
            }
        }
        recalled.sort_by_key(|(number, ..)| *number);
        for (_, owner, requests) in recalled {
            owner.return_requests(requests, FailureCause::Link);
        }
    }

    /// Closes the link, and returns the requests of all batches to their owners.
    fn close(&self, code: CloseCode) {
        self.sender.abort(code);
        let open = {
            let mut batches = self.batches.lock();
            batches.is_closed = true;
            std::mem::take(&mut batches.open)
        };
        let mut open: Vec<_> = open.into_iter().collect();
        open.sort_by_key(|(number, _)| *number);
        for (_, batch) in open {
            let items = batch.items.into_iter();
            let requests: Vec<_> = items
                .filter_map(|item| match item {
                    OpenItem::Waiting(request) => Some(request),
                    OpenItem::Cancelled | OpenItem::Answered => None,
                })
                .collect();
            if !requests.is_empty() {
                tracing::debug!(stage = %batch.stage, requests = requests.len(), "link failed before a batch was finished");
                batch.owner.return_requests(requests, FailureCause::Link);
            }
        }
    }
}

impl Snapshot<Option<LinkValues>> for Link {
    fn snapshot(&self) -> Option<LinkValues> {
        Some((self.sender.stats()?, self.in_flight()))
    }
}

impl Target for Link {
    fn name(&self) -> &str {
        self.node.as_str()
    }

    fn report_demand(&self, stage: StageKey, demand: Demand) {
        // This frame is never too large.
        let _ = self.sender.send(Frame::Demand { stage, demand });
    }

    fn send(&self, batch: DispatchedBatch) {
        let DispatchedBatch {
            stage,
            number,
            requests,
            owner,
            part,
            ..
        } = batch;
        let now = Instant::now();
        let is_movable = self.moves_lists && owner.is_movable();
        let items = requests
            .iter()
            .map(|request| item(request, &*owner, now))
            .collect();
        {
            let mut batches = self.batches.lock();
            if batches.is_closed {
                drop(batches);
                return owner.return_requests(requests, FailureCause::Rejected);
            }
            batches.has_new = true;
            if std::mem::take(&mut batches.is_resting) {
                self.resumed.notify_one();
            }
            let open = OpenBatch {
                stage,
                unanswered: requests.len(),
                items: requests.into_iter().map(OpenItem::Waiting).collect(),
                owner,
                sent: now,
                large_results: BTreeMap::new(),
            };
            batches.open.insert(number, open);
        }
        let frame = Frame::Batch(Batch {
            number,
            stage,
            items,
            part,
            is_movable,
        });
        if let Err(error) = self.sender.send(frame) {
            // The batch is too large for any link, so another node is no alternative.
            tracing::debug!(%stage, %error, "cannot send a batch");
            let rejected = self.batches.lock().open.remove(&number);
            for item in rejected.into_iter().flat_map(|batch| batch.items) {
                if let OpenItem::Waiting(request) = item {
                    request.fail(ErrorCode::BodyTooLarge);
                }
            }
        }
    }
}

fn item(request: &Request, owner: &dyn BatchOwner, now: Instant) -> Item {
    let mut item = Item {
        id: request.id,
        route: request.route,
        remaining: request.deadline.saturating_duration_since(now),
        losses: request.losses,
        traced: request.traced,
        affinity: request.affinity,
        headers: request.class.add_to_headers(&request.headers),
        payload: request.payload.clone(),
    };
    if item.payload.len() > large::THRESHOLD_BYTES {
        Link::withhold(&mut item, owner);
    }
    item
}

/// Adds the node's spans. The rest of the time since `sent` was spent on the link.
fn add_spans(request: &mut Request, node: &[Span], sent: Instant) {
    let stage = node.first().map_or(StageIndex(0), |span| span.stage);
    let link = Span::of_rest(SpanKind::Link, stage, sent.elapsed(), node);
    request.spans.push(link);
    request.spans.extend_from_slice(node);
}

#[cfg(test)]
pub(crate) mod tests;
