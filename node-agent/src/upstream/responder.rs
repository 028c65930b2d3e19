//! Hot path. Sends the responses and events of a batch to the upstream that sent it.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use mosec_dispatch::large::{self, OversizeResult};
use mosec_dispatch::retry::FailureCause;
use mosec_dispatch::{Outcome, Payload, ResponseSink, Returned, Tunnel, job};
use mosec_link::frame::Frame;
use mosec_link::{Disposition, ItemResponse};
use mosec_shm_ring::now_micros;
use mosec_types::{ErrorCode, Span, SpanKind};

use super::batches::{IncomingBatch, UnsentBytes, UnsentPayload};
use super::transfers;

/// Maximum size of one request's unsent events if nothing has been sent for [`MAX_STALL`]. This only happens on a slow link,
/// because gateways read events without waiting for their clients.
const MAX_STALLED_BYTES: usize = 1 << 20;
const MAX_STALL: Duration = Duration::from_secs(5);
/// Maximum size of one request's unsent events. Gateways keep the same amount for a client.
const MAX_UNSENT_BYTES: usize = 8 << 20;
/// Counted for each event in addition to its text, so that empty events are limited, too.
const EVENT_OVERHEAD_BYTES: usize = 128;

const TOO_SLOW: &str = "internal error: the stream was read too slowly";

/// Limits the unsent events of one request.
#[derive(Default)]
struct UnsentEvents {
    bytes: AtomicUsize,
    /// Time of the last event that was sent, as a value of [`now_micros`].
    last_sent: AtomicU64,
    /// Whether the stream was ended because the upstream read too slowly or an event was too large.
    is_aborted: AtomicBool,
}

/// Responds to one request of a batch.
pub(super) struct LinkResponder {
    batch: Arc<IncomingBatch>,
    item: u32,
    is_traced: bool,
    /// Whether a large result may use a tunnel.
    has_tunnels: bool,
    /// Set by the first event.
    unsent_events: OnceLock<Arc<UnsentEvents>>,
}

impl LinkResponder {
    pub(super) fn new(batch: Arc<IncomingBatch>, item: u32, is_traced: bool) -> Self {
        Self {
            batch,
            item,
            is_traced,
            has_tunnels: false,
            unsent_events: OnceLock::new(),
        }
    }

    pub(super) fn with_tunnels(self, has_tunnels: bool) -> Self {
        Self { has_tunnels, ..self }
    }

    /// Sends a large result, and then its response. The task needs no owner, because it ends with the link.
    #[cold]
    fn respond_through_tunnel(self: Box<Self>, mut outcome: Outcome) {
        let result = std::mem::replace(&mut outcome.payload, Payload::Bytes(Bytes::new()));
        if result.len() > large::MAX_BYTES {
            return self.finish(self.oversize_response());
        }
        let unsent = UnsentBytes::new(result.len(), &self.batch.batches);
        tokio::spawn(async move {
            let _unsent = unsent;
            match transfers::send_result(&self.batch, self.item, result).await {
                Ok(()) => self.respond(outcome),
                // The link has failed, or the upstream has ended the request.
                Err(error) => self.finish(self.response(ErrorCode::Internal, error.to_string().into())),
            }
        });
    }

    fn response(&self, code: ErrorCode, payload: Bytes) -> ItemResponse {
        ItemResponse {
            item: self.item,
            code,
            disposition: Disposition::Final,
            last: true,
            payload,
            spans: Vec::new(),
        }
    }

    #[cold]
    fn oversize_response(&self) -> ItemResponse {
        self.response(OversizeResult::CODE, OversizeResult::TEXT.into())
    }

    fn frame(&self, responses: Vec<ItemResponse>) -> Frame {
        Frame::Responses {
            batch: self.batch.number,
            responses,
        }
    }

    /// Sends the last response to the request.
    fn finish(&self, response: ItemResponse) {
        let send = |response| match self.unsent_events.get() {
            Some(_) => self.batch.sender.send_in_order(self.frame(vec![response]), None),
            None => self.batch.sender.send(self.frame(vec![response])),
        };
        if let Err(error) = send(response) {
            tracing::debug!(%error, "cannot send a response");
            // This text always fits.
            let _ = send(self.oversize_response());
        }
        self.batch.cancel([self.item]);
        self.batch.unanswered.fetch_sub(1, Ordering::Relaxed);
    }

    /// Ends a stream with an error, although its worker still sends events.
    fn abort(&self, unsent: &UnsentEvents, error: ItemResponse) {
        unsent.is_aborted.store(true, Ordering::Relaxed);
        self.finish(error);
    }

    fn is_aborted(&self) -> bool {
        let unsent = self.unsent_events.get();
        unsent.is_some_and(|unsent| unsent.is_aborted.load(Ordering::Relaxed))
    }
}

impl UnsentEvents {
    /// Counts an event as unsent. Returns false if the request has too many unsent events.
    fn add(&self, bytes: usize) -> bool {
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let now = now_micros();
        if before == 0 {
            self.last_sent.store(now, Ordering::Relaxed);
            // A single event may have any size.
            return true;
        }
        let stalled_for = now.saturating_sub(self.last_sent.load(Ordering::Relaxed));
        let limit = if Duration::from_micros(stalled_for) > MAX_STALL {
            MAX_STALLED_BYTES
        } else {
            MAX_UNSENT_BYTES
        };
        before + bytes <= limit
    }

    fn record_sent(&self, bytes: usize) {
        self.last_sent.store(now_micros(), Ordering::Relaxed);
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl ResponseSink for LinkResponder {
    fn respond(self: Box<Self>, outcome: Outcome) {
        if self.is_aborted() {
            return;
        }
        if self.has_tunnels
            && outcome.payload.len() > large::THRESHOLD_BYTES
            && matches!(outcome.code, ErrorCode::Ok | ErrorCode::Response)
        {
            return self.respond_through_tunnel(outcome);
        }
        let mut spans = outcome.spans;
        if self.is_traced {
            // This agent used the time that no other span covers.
            let stage = self.batch.stage.stage;
            let total = self.batch.received.elapsed();
            spans.push(Span::of_rest(SpanKind::Agent, stage, total, &spans));
        }
        // The upstream needs a response even to a cancelled request, but not its result.
        let payload = if self.is_wanted() {
            UnsentPayload::count(outcome.payload.to_bytes(), &self.batch)
        } else {
            Bytes::new()
        };
        let disposition = match outcome.returned {
            None => Disposition::Final,
            Some(Returned {
                cause: FailureCause::Rejected,
                losses,
            }) => Disposition::Rejected { losses },
            Some(Returned {
                cause: FailureCause::NoPlace,
                losses,
            }) => Disposition::NoPlace { losses },
            Some(Returned { losses, .. }) => Disposition::Lost { losses },
        };
        self.finish(ItemResponse {
            disposition,
            spans,
            ..self.response(outcome.code, payload)
        });
    }

    fn events(&self, events: Vec<Payload>) {
        if self.is_aborted() {
            return;
        }
        let unsent = self.unsent_events.get_or_init(Arc::default);
        let bytes = events
            .iter()
            .map(|event| event.len() + EVENT_OVERHEAD_BYTES)
            .sum();
        if !unsent.add(bytes) {
            return self.abort(unsent, self.response(ErrorCode::Worker, TOO_SLOW.into()));
        }
        let responses = events.iter().map(|event| ItemResponse {
            last: false,
            ..self.response(ErrorCode::Ok, event.to_bytes())
        });
        let frame = self.frame(responses.collect());
        let counter = unsent.clone();
        let on_written = Box::new(move || counter.record_sent(bytes));
        if self.batch.sender.send_in_order(frame, Some(on_written)).is_err() {
            self.abort(unsent, self.oversize_response());
        }
    }

    fn progress(&self, progress: job::JobProgress) {
        // Workers limit the rate, and the response need not stay behind this frame, so `UnsentEvents` does not count it.
        let event = ItemResponse {
            last: false,
            ..self.response(ErrorCode::Ok, progress.to_event())
        };
        let _ = self.batch.sender.send(self.frame(vec![event]));
    }

    fn connect(&self, tunnel: Tunnel) {
        let tunnel = self
            .batch
            .sender
            .open_tunnel(self.batch.number, self.item, tunnel);
        tokio::spawn(async move {
            if let Err(error) = tunnel.await {
                tracing::debug!(%error, "cannot open a tunnel to an upstream");
            }
        });
    }

    fn is_wanted(&self) -> bool {
        let is_wanted = self.batch.wanted.get(self.item as usize);
        is_wanted.is_some_and(|is_wanted| is_wanted.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use mosec_link::frame::DEFAULT_MAX_BODY_BYTES;
    use mosec_link::transport::{Connection, MAX_INLINE_BYTES, in_memory};
    use mosec_types::{Revision, StageIndex, StageKey};

    use super::*;
    use crate::tests::within;
    use crate::upstream::batches::{IncomingBatches, MAX_UNSENT_RESPONSE_BYTES, RemoteOwner};

    const STAGE: StageKey = StageKey {
        revision: Revision(1),
        stage: StageIndex(0),
    };

    /// Both ends of a link: the upstream's and the agent's.
    type Ends = (Connection, Connection);

    /// Creates batch 1 with three requests.
    fn batch() -> ([LinkResponder; 3], Ends) {
        let ends = in_memory("gateway/a".parse().unwrap(), "agent/b".parse().unwrap());
        let batches = Arc::<IncomingBatches>::default();
        let batch = batches.add(1, STAGE, 3, ends.1.sender.clone());
        let responders = [0, 1, 2].map(|item| LinkResponder::new(batch.clone(), item, false));
        (responders, ends)
    }

    fn zeros(bytes: usize) -> Payload {
        Payload::Bytes(Bytes::from(vec![0; bytes]))
    }

    fn respond(responder: LinkResponder, payload: Payload) {
        Box::new(responder).respond(Outcome {
            code: ErrorCode::Ok,
            payload,
            spans: Vec::new(),
            returned: None,
        });
    }

    /// Returns the next `count` responses and events.
    async fn next_responses(ends: &mut Ends, count: usize) -> Vec<ItemResponse> {
        within("response", async {
            let mut all = Vec::new();
            while all.len() < count {
                match ends.0.receiver.next().await.unwrap() {
                    Some(Frame::Responses { responses, .. }) => all.extend(responses),
                    Some(Frame::Heartbeat) => {}
                    other => panic!("expected responses, found {other:?}"),
                }
            }
            all
        })
        .await
    }

    #[tokio::test(start_paused = true)]
    async fn events_and_responses_that_are_too_large_fail_only_their_request() {
        let ([streamed, large, small], mut ends) = batch();
        let too_large = zeros(DEFAULT_MAX_BODY_BYTES + 1);
        streamed.events(vec![too_large.clone()]);
        assert!(!streamed.is_wanted(), "its worker should stop");
        // The worker still responds, but the request already has its last response.
        respond(streamed, zeros(1));
        respond(large, too_large);
        respond(small, zeros(2));
        let responses = next_responses(&mut ends, 3).await;
        let found: Vec<_> = responses
            .iter()
            .map(|response| {
                (
                    response.item,
                    response.last,
                    response.code,
                    response.payload.len(),
                )
            })
            .collect();
        let expected = [
            (0, true, ErrorCode::Worker, OversizeResult::TEXT.len()),
            (1, true, ErrorCode::Worker, OversizeResult::TEXT.len()),
            (2, true, ErrorCode::Ok, 2),
        ];
        assert_eq!(found, expected);
        for response in &responses[..2] {
            assert!(OversizeResult::matches(response.code, &response.payload));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_whose_events_are_not_read_ends_without_affecting_others() {
        const EVENT_BYTES: usize = 64 << 10;
        let ([slow, other, _], mut ends) = batch();
        let event = zeros(EVENT_BYTES);
        // Nothing is sent until this test awaits.
        let mut accepted = 0;
        loop {
            slow.events(vec![event.clone()]);
            if !slow.is_wanted() {
                break;
            }
            accepted += 1;
        }
        assert_eq!(accepted, MAX_UNSENT_BYTES / (EVENT_BYTES + EVENT_OVERHEAD_BYTES));
        // The worker does not stop at once.
        slow.events(vec![event]);
        respond(slow, zeros(0));
        assert!(other.is_wanted());
        respond(other, zeros(0));
        let responses = next_responses(&mut ends, accepted + 2).await;
        let (events, last) = responses.split_at(accepted);
        assert!(events.iter().all(|event| event.item == 0 && !event.last));
        assert!(last[0].last && last[0].payload == TOO_SLOW);
        assert_eq!((last[1].item, last[1].code), (1, ErrorCode::Ok));
    }

    #[tokio::test(start_paused = true)]
    async fn events_that_were_sent_do_not_count_against_the_limit() {
        let ([responder, ..], mut ends) = batch();
        for _ in 0..3 {
            responder.events(vec![zeros(MAX_UNSENT_BYTES)]);
            assert!(!next_responses(&mut ends, 1).await[0].last);
        }
    }

    #[test]
    fn the_limit_of_unsent_events_is_lower_on_a_stalled_link() {
        let stalled = MAX_STALL * 2;
        for (unsent, since_last, bytes, is_accepted) in [
            // A single event may have any size.
            (0, stalled, 2 * MAX_UNSENT_BYTES, true),
            (1, Duration::ZERO, MAX_UNSENT_BYTES - 1, true),
            (1, Duration::ZERO, MAX_UNSENT_BYTES, false),
            (1, stalled, MAX_STALLED_BYTES - 1, true),
            (1, stalled, MAX_STALLED_BYTES, false),
        ] {
            let last_sent = now_micros().saturating_sub(since_last.as_micros() as u64);
            let events = UnsentEvents {
                bytes: AtomicUsize::new(unsent),
                last_sent: AtomicU64::new(last_sent),
                ..UnsentEvents::default()
            };
            assert_eq!(
                events.add(bytes),
                is_accepted,
                "{bytes} bytes after {since_last:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn responses_to_cancelled_requests_are_empty() {
        let ([cancelled, other, _], mut ends) = batch();
        cancelled.batch.batches.cancel(1, &[0]);
        respond(cancelled, zeros(9));
        respond(other, zeros(9));
        let responses = next_responses(&mut ends, 2).await;
        let sizes: Vec<_> = responses.iter().map(|response| response.payload.len()).collect();
        assert_eq!(sizes, [0, 9]);
    }

    #[tokio::test(start_paused = true)]
    async fn credits_wait_until_large_responses_are_sent() {
        let ([first, second, running], mut ends) = batch();
        let batches = running.batch.batches.clone();
        for responder in [first, second] {
            respond(responder, zeros(MAX_UNSENT_RESPONSE_BYTES / 2 + 1));
        }
        // The last request is at a later stage.
        drop(RemoteOwner {
            link_time: Default::default(),
            batch: running.batch.clone(),
            is_movable: false,
        });
        next_responses(&mut ends, 2).await;
        let next = within("frame", ends.0.receiver.next()).await;
        assert_eq!(next.unwrap(), Some(Frame::Heartbeat), "the credit has waited");
        assert_eq!(within("credit", batches.released_credits()).await, [1]);
        drop(RemoteOwner {
            link_time: Default::default(),
            batch: batches.add(2, STAGE, 1, ends.1.sender.clone()),
            is_movable: false,
        });
        let next = within("frame", ends.0.receiver.next()).await;
        assert_eq!(next.unwrap(), Some(Frame::Credit { batch: 2 }));
    }

    #[tokio::test(start_paused = true)]
    async fn a_credit_overtakes_a_large_response_unless_the_link_is_behind() {
        let large = MAX_INLINE_BYTES + 1;
        for (bytes, is_behind, expected) in [(1, false, false), (large, false, true), (large, true, false)] {
            let mut ends = in_memory("gateway/a".parse().unwrap(), "agent/b".parse().unwrap());
            let batches = Arc::<IncomingBatches>::default();
            let earlier = UnsentBytes::new(large, &batches);
            let batch = batches.add(1, STAGE, 1, ends.1.sender.clone());
            let _earlier = is_behind.then_some(earlier);
            tokio::time::advance(Duration::from_millis(1)).await;
            respond(LinkResponder::new(batch.clone(), 0, false), zeros(bytes));
            drop(RemoteOwner {
                link_time: Default::default(),
                batch,
                is_movable: false,
            });
            ends.1.sender.send(Frame::Ping).unwrap();
            let mut has_credit = false;
            while let Some(frame) = within("frame", ends.0.receiver.next()).await.unwrap()
                && frame != Frame::Ping
            {
                has_credit |= frame == Frame::Credit { batch: 1 };
            }
            assert_eq!(has_credit, expected, "{bytes} bytes, behind: {is_behind}");
        }
    }

    #[tokio::test]
    async fn requests_can_be_cancelled_before_their_batch_arrives() {
        let (responders, ends) = batch();
        let batches = &responders[0].batch.batches;
        batches.cancel(2, &[1, 7]);
        let late = batches.add(2, STAGE, 2, ends.1.sender.clone());
        let wanted = [0, 1].map(|item| LinkResponder::new(late.clone(), item, false).is_wanted());
        assert_eq!(wanted, [true, false]);
    }

    #[tokio::test]
    async fn requests_are_cancelled_by_position_or_all_together() {
        let (responders, _ends) = batch();
        let batches = &responders[0].batch.batches;
        let wanted = || responders.each_ref().map(LinkResponder::is_wanted);
        // The agent does not know batch 2, and batch 1 has no item 7.
        batches.cancel(2, &[0]);
        batches.cancel(1, &[1, 7]);
        assert_eq!(wanted(), [true, false, true]);
        batches.cancel_all();
        assert_eq!(wanted(), [false; 3]);
    }
}
