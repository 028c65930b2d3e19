//! Links: the windows that an agent reports to an upstream, and its responses to batches.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mosec_dispatch::Payload;
use mosec_dispatch::places::reservation_time;
use mosec_link::frame::{Frame, FrameError, FrameKind};
use mosec_link::transport::{
    CloseCode, Connection, LinkSettings, ListenerConfig, MAX_INLINE_BYTES, QuicConnector, QuicListener,
    in_memory,
};
use mosec_link::{Batch, Demand, Disposition, Item, ItemResponse, LinkError};
use mosec_tls::{ClusterCa, Role};
use mosec_types::{ErrorCode, Incarnation, ReplicaId, RequestId, RouteIndex, SpanKind, StageKey};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::harness::{
    TIMEOUT, TestNode, TestUpstream, TestWorker, key, topology, wait_for, wait_for_batch, within,
};
use super::later_stages::add_next_stage;
use crate::pool::credit_windows::Upstream;
use crate::supervisor::{Replica, SupervisorsShared};
use crate::upstream::server::serve_link;

/// The upstream's end of a link, and the agent's task that serves it.
pub(super) struct TestLink {
    connection: Connection,
    last_batch: u64,
    stop: CancellationToken,
    serving: JoinHandle<LinkError>,
}

impl TestLink {
    pub(super) fn new(node: &TestNode, upstream: Upstream) -> Self {
        let ends = in_memory("gateway/a".parse().unwrap(), "agent/here".parse().unwrap());
        Self::serve(node, upstream, ends)
    }

    /// Creates the link of a gateway over QUIC, where large frames have streams of their own.
    async fn over_quic(node: &TestNode) -> Self {
        let ca = ClusterCa::create().unwrap();
        let config = ListenerConfig::new(ca.issue(Role::Agent, "here").unwrap(), Incarnation(1));
        let listener = QuicListener::bind("127.0.0.1:0".parse().unwrap(), config).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let identity = ca.issue(Role::Gateway, "a").unwrap();
        let connector = QuicConnector::new(identity, LinkSettings::default()).unwrap();
        let (connection, served) = tokio::join!(connector.connect(&address, None), listener.accept());
        Self::serve(node, Upstream::Gateway, (connection.unwrap(), served.unwrap()))
    }

    /// `ends`: the upstream's and the agent's end of the link.
    fn serve(node: &TestNode, upstream: Upstream, ends: (Connection, Connection)) -> Self {
        let (connection, served) = ends;
        let stop = CancellationToken::new();
        let serving = serve_link(node.agent.clone(), served, upstream, stop.clone());
        Self {
            connection,
            last_batch: 0,
            stop,
            serving: tokio::spawn(serving),
        }
    }

    fn send_frame(&self, frame: Frame) {
        self.connection.sender.send(frame).unwrap();
    }

    /// Sends a batch with a request for each text. Returns its number.
    pub(super) fn send(&mut self, stage: StageKey, route: u16, texts: &[&str]) -> u64 {
        self.last_batch += 1;
        let items = texts.iter().map(|text| Item {
            id: RequestId(1),
            route: RouteIndex(route),
            remaining: TIMEOUT,
            losses: 0,
            traced: true,
            affinity: None,
            headers: Bytes::new(),
            payload: Payload::Bytes(Bytes::copy_from_slice(text.as_bytes())),
        });
        self.send_frame(Frame::Batch(Batch {
            number: self.last_batch,
            part: None,
            is_movable: false,
            stage,
            items: items.collect(),
        }));
        self.last_batch
    }

    /// Returns the next frame that `is_skipped` does not match and that is no ping, or `None` if the agent has closed the link.
    async fn next_except(&mut self, is_skipped: impl Fn(&Frame) -> bool) -> Option<Frame> {
        within("frame", async {
            loop {
                let frame = self.connection.receiver.next().await.unwrap();
                if !frame
                    .as_ref()
                    .is_some_and(|frame| *frame == Frame::Ping || is_skipped(frame))
                {
                    return frame;
                }
            }
        })
        .await
    }

    /// Returns the next frame except windows and heartbeats.
    pub(super) async fn next_frame(&mut self) -> Option<Frame> {
        self.next_except(|frame| matches!(frame.kind(), FrameKind::Window | FrameKind::Heartbeat))
            .await
    }

    /// Returns the next window: its stage, replicas and limit.
    async fn next_window(&mut self) -> (StageKey, u32, u32) {
        match self.next_except(|frame| *frame == Frame::Heartbeat).await {
            Some(Frame::Window { stage, window }) => (stage, window.replicas, window.limit),
            other => panic!("expected a window, found {other:?}"),
        }
    }

    /// Returns the number of requests in the next report of free places.
    async fn next_room(&mut self) -> Option<u32> {
        match self.next_frame().await {
            Some(Frame::Room { room, .. }) => room.requests,
            other => panic!("expected room, found {other:?}"),
        }
    }

    /// Stops the agent. The next frame has to be `Drain`.
    async fn drain(&mut self) {
        self.stop.cancel();
        assert_eq!(self.next_frame().await, Some(Frame::Drain));
    }

    /// Returns the next `count` responses and events of a batch.
    pub(super) async fn responses(&mut self, number: u64, count: usize) -> Vec<ItemResponse> {
        let mut all = Vec::new();
        while all.len() < count {
            match self.next_frame().await {
                Some(Frame::Responses { batch, responses }) if batch == number => all.extend(responses),
                Some(Frame::Idle { .. } | Frame::Room { .. }) => {}
                other => panic!("expected responses to batch {number}, found {other:?}"),
            }
        }
        all
    }

    /// Returns the response to a batch of one request: its code and text.
    async fn response(&mut self, number: u64) -> (ErrorCode, String) {
        let response = self.responses(number, 1).await.remove(0);
        assert!(response.last);
        (response.code, text(&response))
    }
}

/// Creates a node that has a pool with one worker, and the link of a gateway to it.
pub(super) fn link_to_worker() -> (TestNode, TestWorker, TestLink) {
    let node = TestNode::new();
    let worker = node.add_worker(&node.pool(1, 0));
    let link = TestLink::new(&node, Upstream::Gateway);
    (node, worker, link)
}

pub(super) fn text(response: &ItemResponse) -> String {
    String::from_utf8(response.payload.to_vec()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn each_request_has_its_own_response_and_does_not_wait_for_its_neighbors() {
    let (_node, worker, mut link) = link_to_worker();
    let number = link.send(key(1, 0), 0, &["a", "b"]);
    let batch = wait_for_batch(&worker).await;
    for (item, code, body) in [(1, ErrorCode::Validation, "no"), (0, ErrorCode::Ok, "A")] {
        worker.respond(&batch, &[(item, code, body)]);
        let response = link.responses(number, 1).await.remove(0);
        assert!(response.last);
        assert_eq!(
            (response.item, response.code, text(&response)),
            (item, code, body.into())
        );
    }
}

#[tokio::test]
async fn a_large_payload_is_in_the_arena_only_once() {
    let node = TestNode::new();
    let worker = node.add_worker(&node.pool(1, 0));
    let mut link = TestLink::over_quic(&node).await;
    let text = "x".repeat(MAX_INLINE_BYTES + 1);
    let number = link.send(key(1, 0), 0, &[text.as_str()]);
    let batch = wait_for_batch(&worker).await;
    assert!(batch.items[0].to_vec() == text.as_bytes(), "the payload differs");
    let payload_block_bytes = 2 * MAX_INLINE_BYTES;
    let used_bytes = node.arena().stats().used_bytes;
    assert!((payload_block_bytes..2 * payload_block_bytes).contains(&used_bytes));
    worker.respond(&batch, &[(0, ErrorCode::Ok, "A")]);
    assert_eq!(link.response(number).await, (ErrorCode::Ok, "A".into()));
    assert_eq!(node.arena().stats().used_bytes, 0);
}

#[tokio::test(start_paused = true)]
async fn responses_to_traced_requests_have_spans() {
    let (_node, worker, mut link) = link_to_worker();
    let number = link.send(key(1, 0), 0, &["a"]);
    let batch = wait_for_batch(&worker).await;
    worker.respond(&batch, &[(0, ErrorCode::Ok, "A")]);
    let response = link.responses(number, 1).await.remove(0);
    let kinds: Vec<_> = response.spans.iter().map(|span| span.kind).collect();
    let expected = [SpanKind::Agent, SpanKind::Shm, SpanKind::Worker, SpanKind::Agent];
    assert_eq!(kinds, expected);
}

#[tokio::test(start_paused = true)]
async fn the_upstream_of_the_last_batch_is_told_that_a_worker_is_idle() {
    let node = TestNode::new();
    let worker = node.add_worker(&node.pool(1, 0));
    // After some short batches, the upstreams get no reports of free places.
    for _ in 0..16 {
        let _outcomes = Arc::<TestUpstream>::default().send(&node.pool(1, 0), 0, &["a"]);
        worker.respond_to_next(&[(0, ErrorCode::Ok, "A")]);
    }
    let mut links = [Upstream::Gateway; 2].map(|upstream| TestLink::new(&node, upstream));
    for link in &mut links {
        link.next_window().await;
        link.send(key(1, 0), 0, &["a"]);
        // The paused clock advances when the agent has handled the frame.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let [first, last] = &mut links;
    for link in [&mut *first, &mut *last] {
        worker.respond_to_next(&[(0, ErrorCode::Ok, "A")]);
        assert_eq!(link.response(1).await.0, ErrorCode::Ok);
    }
    assert_eq!(last.next_frame().await, Some(Frame::Idle { stage: key(1, 0) }));
    // The other link has received no such frame.
    first.drain().await;
}

#[tokio::test(start_paused = true)]
async fn upstreams_of_other_stages_do_not_cause_reports_of_idle_workers() {
    let node = TestNode::new();
    let worker = node.add_worker(&node.pool(1, 0));
    let mut gateway = TestLink::new(&node, Upstream::Gateway);
    // Agents cannot send to this stage, because it is the first one of its routes.
    let mut agent = TestLink::new(&node, Upstream::Agent);
    for link in [&mut gateway, &mut agent] {
        link.next_window().await;
    }
    let number = gateway.send(key(1, 0), 0, &["a"]);
    let batch = wait_for_batch(&worker).await;
    worker.respond(&batch, &[(0, ErrorCode::Ok, "A")]);
    assert_eq!(gateway.response(number).await.0, ErrorCode::Ok);
    gateway.drain().await;
}

#[tokio::test(start_paused = true)]
async fn unknown_stages_and_stages_without_workers_have_different_codes() {
    let node = TestNode::new();
    let _pool = node.pool(1, 0);
    let mut link = TestLink::new(&node, Upstream::Gateway);
    for (stage, code) in [
        (key(1, 0), ErrorCode::NoReplica),
        (key(9, 0), ErrorCode::UnknownStage),
    ] {
        let number = link.send(stage, 0, &["a", "b"]);
        for response in link.responses(number, 2).await {
            assert_eq!(response.code, code);
            assert_eq!(response.disposition, Disposition::Rejected { losses: 0 });
        }
    }
}

#[tokio::test(start_paused = true)]
async fn gateways_send_only_to_first_stages_and_agents_only_to_later_ones() {
    let node = TestNode::new();
    let workers = [0, 1].map(|stage| node.add_worker(&node.pool(1, stage)));
    let mut gateway = TestLink::new(&node, Upstream::Gateway);
    let mut agent = TestLink::new(&node, Upstream::Agent);
    // Route 1 includes both stages. Stage 1 is the first one of route 2. There is no route 9.
    for (is_gateway, stage, route, is_allowed) in [
        (true, 1, 1, false),
        (false, 0, 1, false),
        (false, 1, 2, false),
        (true, 0, 9, false),
        (true, 0, 0, true),
        (false, 1, 1, true),
        (true, 1, 2, true),
    ] {
        let upstream = if is_gateway { &mut gateway } else { &mut agent };
        let number = upstream.send(key(1, stage), route, &["a"]);
        if is_allowed {
            let worker = &workers[usize::from(stage)];
            let batch = wait_for_batch(worker).await;
            worker.respond(&batch, &[(0, ErrorCode::Ok, "A")]);
            assert_eq!(upstream.response(number).await, (ErrorCode::Ok, "A".into()));
        } else {
            let (code, text) = upstream.response(number).await;
            assert_eq!(code, ErrorCode::Internal);
            assert!(text.starts_with("batch rejected: "), "{text}");
            assert!(workers.iter().all(|worker| worker.next_batch().is_none()));
        }
    }
    assert_eq!(node.agent.metrics.rejected_batches.get(), 4);
}

#[tokio::test(start_paused = true)]
async fn an_upstream_that_sends_a_frame_of_agents_is_disconnected() {
    let node = TestNode::new();
    let mut link = TestLink::new(&node, Upstream::Gateway);
    link.send_frame(Frame::Heartbeat);
    assert_eq!(link.next_frame().await, None);
    let error = within("end", link.serving).await.unwrap();
    assert_eq!(
        error,
        LinkError::Protocol(FrameError::Unexpected(FrameKind::Heartbeat))
    );
}

#[tokio::test(start_paused = true)]
async fn lost_requests_return_with_the_number_of_their_losses() {
    let node = TestNode::new();
    let pool = node.pool(1, 0);
    let first = node.add_worker(&pool);
    let mut link = TestLink::new(&node, Upstream::Gateway);
    let number = link.send(key(1, 0), 0, &["a"]);
    wait_for_batch(&first).await;
    let second = node.add_worker(&pool);
    first.kill();
    wait_for_batch(&second).await;
    second.kill();
    let response = link.responses(number, 1).await.remove(0);
    assert_eq!(response.code, ErrorCode::ReplicaLost);
    // The upstream adds the loss that this response reports.
    assert_eq!(response.disposition, Disposition::Lost { losses: 1 });
}

#[tokio::test(start_paused = true)]
async fn windows_are_reported_as_they_change_and_shared_between_upstreams() {
    let node = TestNode::new();
    let pool = node.pool(1, 0);
    let mut link = TestLink::new(&node, Upstream::Gateway);
    let worker = node.add_worker(&pool);
    assert_eq!(link.next_window().await, (key(1, 0), 1, 2));
    let mut other = TestLink::new(&node, Upstream::Gateway);
    // Both get the whole window, which is now shared.
    assert_eq!(link.next_window().await, (key(1, 0), 1, 2));
    assert_eq!(other.next_window().await, (key(1, 0), 1, 2));
    assert!(node.agent.windows.is_shared(key(1, 0)));
    other.connection.sender.abort(CloseCode::Closed);
    assert_eq!(link.next_window().await, (key(1, 0), 1, 2));
    pool.remove_worker(&worker.worker);
    assert_eq!(link.next_window().await, (key(1, 0), 0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_place_goes_to_the_next_upstream_if_the_first_is_silent_or_disconnects() {
    for disconnects in [false, true] {
        let node = TestNode::new();
        let worker = node.add_worker(&node.pool(1, 0));
        let [mut first, mut second, _idle] =
            [Upstream::Gateway; 3].map(|upstream| TestLink::new(&node, upstream));
        let demand = Demand {
            number: 1,
            requests: 100,
            needs_answer: true,
            ..Demand::default()
        };
        for (link, requests) in [(&mut first, 8), (&mut second, 0)] {
            link.next_window().await;
            link.send_frame(Frame::Demand {
                stage: key(1, 0),
                demand,
            });
            assert_eq!(link.next_room().await, Some(requests));
        }
        let number = second.send(key(1, 0), 0, &["a"]);
        let response = second.responses(number, 1).await.remove(0);
        assert_eq!(response.disposition, Disposition::NoPlace { losses: 0 });
        let start = Instant::now();
        if disconnects {
            first.connection.sender.abort(CloseCode::Closed);
        }
        while second.next_room().await != Some(8) {}
        let expected = if disconnects {
            Duration::ZERO
        } else {
            reservation_time(Duration::ZERO)
        };
        assert_eq!(start.elapsed(), expected);
        second.send(key(1, 0), 0, &["a"; 8]);
        wait_for_batch(&worker).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stage_has_a_replica_but_no_credits_while_its_only_worker_is_replaced() {
    let node = TestNode::new();
    let pool = node.pool(1, 0);
    let _replica = pool.register_replica(ReplicaId(1));
    let worker = node.add_worker(&pool);
    let mut link = TestLink::new(&node, Upstream::Gateway);
    assert_eq!(link.next_window().await, (key(1, 0), 1, 2));
    let replacement = pool.permit_replacement(TIMEOUT).unwrap();
    assert!(pool.permit_replacement(TIMEOUT).is_none(), "one at a time");
    pool.remove_worker(&worker.worker);
    assert_eq!(link.next_window().await, (key(1, 0), 1, 0));
    drop(replacement);
    assert_eq!(link.next_window().await, (key(1, 0), 0, 0));

    let _other = pool.register_replica(ReplicaId(2));
    let _worker = node.add_worker(&pool);
    assert!(
        pool.permit_replacement(TIMEOUT).is_none(),
        "no other worker is ready"
    );
    let _worker = node.add_worker(&pool);
    assert!(pool.permit_replacement(TIMEOUT).is_some());
}

#[tokio::test(start_paused = true)]
async fn an_idle_link_is_drained_at_once() {
    let node = TestNode::new();
    let mut link = TestLink::new(&node, Upstream::Agent);
    let start = Instant::now();
    link.drain().await;
    assert_eq!(link.next_frame().await, None);
    drop(link.connection);
    assert_eq!(within("end", link.serving).await.unwrap(), LinkError::Closed);
    // The agent only waits for batches that were sent before the upstream received the frame.
    assert!(start.elapsed() < 2 * node.agent.config.quiet_period);
}

#[tokio::test(start_paused = true)]
async fn a_drain_finishes_all_batches_including_those_that_arrive_after_its_frame() {
    let (_node, worker, mut link) = link_to_worker();
    let before = link.send(key(1, 0), 0, &["before"]);
    let first = wait_for_batch(&worker).await;
    link.drain().await;
    let after = link.send(key(1, 0), 0, &["after"]);
    let second = wait_for_batch(&worker).await;
    // However long they take.
    tokio::time::sleep(Duration::from_secs(5)).await;
    for (number, batch) in [(before, first), (after, second)] {
        worker.respond(&batch, &[(0, ErrorCode::Ok, "done")]);
        assert_eq!(link.response(number).await, (ErrorCode::Ok, "done".into()));
    }
    assert_eq!(link.next_frame().await, None);
    assert_eq!(within("end", link.serving).await.unwrap(), LinkError::Closed);
}

#[tokio::test]
async fn a_drain_finishes_large_batches_that_are_still_arriving() {
    let node = TestNode::with_config(|config| config.quiet_period = Duration::ZERO);
    let _pool = node.pool(1, 0);
    let mut link = TestLink::over_quic(&node).await;
    let text = "x".repeat(60 << 20);
    let number = link.send(key(1, 0), 0, &[text.as_str()]);
    // The agent is reading the batch. Otherwise, the upstream could not send more than 2 MiB.
    wait_for("start of the batch", || {
        let stats = link.connection.sender.stats()?;
        (stats.sent_bytes > 4 << 20).then_some(())
    })
    .await;
    link.drain().await;
    // The stage has no worker.
    assert_eq!(link.response(number).await.0, ErrorCode::NoReplica);
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_until_the_upstream_has_received_the_last_response() {
    let (node, worker, mut link) = link_to_worker();
    let next = add_next_stage(&node, 16, 1);
    let number = link.send(key(1, 0), 1, &["a"]);
    let batch = wait_for_batch(&worker).await;
    worker.respond(&batch, &[(0, ErrorCode::Ok, "A")]);
    assert_eq!(link.next_frame().await, Some(Frame::Credit { batch: number }));
    link.drain().await;
    // This is more than a link in memory stores.
    let text = "x".repeat(10 * MAX_INLINE_BYTES);
    let mut sent = next.0.lock().pop().unwrap();
    let payload = Payload::Bytes(text.clone().into());
    sent.requests.remove(0).respond(ErrorCode::Ok, payload);
    // The upstream reads nothing for a while.
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(!link.serving.is_finished());
    assert!(link.response(number).await == (ErrorCode::Ok, text));
    assert_eq!(link.next_frame().await, None);
    assert_eq!(within("end", link.serving).await.unwrap(), LinkError::Closed);
}

#[tokio::test(start_paused = true)]
async fn cancelled_requests_are_dropped_by_the_pool() {
    let node = TestNode::new();
    let pool = node.pool(1, 0);
    let worker = node.add_worker(&pool);
    let mut link = TestLink::new(&node, Upstream::Gateway);
    let batch = link.send(key(1, 0), 0, &["a"]);
    wait_for_batch(&worker).await;
    link.send_frame(Frame::Cancel {
        batch,
        items: vec![0],
    });
    wait_for("cancellation", || pool.idle_for()).await;
    let other = node.add_worker(&pool);
    worker.kill();
    assert!(other.next_batch().is_none(), "the request is not retried");
    assert_eq!(link.response(batch).await.0, ErrorCode::Cancelled);
}

#[tokio::test(start_paused = true)]
async fn a_link_that_ends_cancels_its_requests() {
    let node = TestNode::new();
    let pool = node.pool(1, 0);
    let worker = node.add_worker(&pool);
    let mut link = TestLink::new(&node, Upstream::Gateway);
    link.send(key(1, 0), 0, &["a"]);
    let batch = wait_for_batch(&worker).await;
    assert_eq!(pool.idle_for(), None);
    link.connection.sender.abort(CloseCode::Closed);
    let error = within("end", link.serving).await.unwrap();
    assert!(matches!(error, LinkError::Lost(_)), "{error}");
    assert!(pool.idle_for().is_some());
    worker.respond(&batch, &[(0, ErrorCode::Ok, "too late")]);
    assert_eq!(worker.worker.used_places(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_credit_of_a_batch_returns_before_the_responses_of_later_stages() {
    let (node, worker, mut link) = link_to_worker();
    let next = add_next_stage(&node, 16, 1);
    let number = link.send(key(1, 0), 1, &["a"]);
    let batch = wait_for_batch(&worker).await;
    worker.respond(&batch, &[(0, ErrorCode::Ok, "A")]);
    assert_eq!(link.next_frame().await, Some(Frame::Credit { batch: number }));
    let mut sent = next.0.lock().pop().unwrap();
    let payload = Payload::Bytes(Bytes::from_static(b"done"));
    sent.requests.remove(0).respond(ErrorCode::Ok, payload);
    assert_eq!(link.response(number).await, (ErrorCode::Ok, "done".into()));
}

#[tokio::test(start_paused = true)]
async fn a_batch_whose_responses_were_all_sent_has_no_credit_frame() {
    let (_node, worker, mut link) = link_to_worker();
    let number = link.send(key(1, 0), 0, &["a"]);
    let batch = wait_for_batch(&worker).await;
    worker.respond(&batch, &[(0, ErrorCode::Ok, "A")]);
    link.response(number).await;
    link.drain().await;
}

#[tokio::test]
async fn links_and_replicas_with_connections_get_the_drain_timeout_of_their_pipeline() {
    let node = TestNode::new();
    assert_eq!(node.agent.drain_timeout(), node.agent.config.drain_timeout);
    let mut topology = topology(1, 16);
    let spec = Arc::make_mut(&mut topology.deployments[0].spec);
    spec.stages[1].max_concurrency = Some(8);
    spec.drain_timeout = Some(Duration::from_secs(300));
    // The streams come from a later stage on another node.
    node.pool_of(&topology, key(1, 0));
    assert!(node.agent.drain_timeout() >= Duration::from_secs(300));
    let shared = SupervisorsShared::new(&node.agent, tokio::sync::watch::channel(Arc::default()).1);
    let replica = Replica::new(&node.agent, &shared, &topology, key(1, 1), ReplicaId(1)).unwrap();
    assert_eq!(replica.drain_timeout, Duration::from_secs(300));
}
