//! Links to an agent whose end the test plays.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mosec_link::frame::{DEFAULT_MAX_BODY_BYTES, Frame};
use mosec_link::transport::{
    CloseCode, Connection, LinkSettings, ListenerConfig, QuicConnector, QuicListener,
};
use mosec_link::{Batch, Disposition, ItemResponse, LinkError, transport};
use mosec_telemetry::MetricsRegistry;
use mosec_tls::{ClusterCa, Role};
use mosec_types::topology::{Node, NodeHealth};
use mosec_types::{ErrorCode, Incarnation, NodeId, RouteIndex, Unreachable};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Link;
use crate::dispatcher::tests::{DEADLINE, GRACE, KEY, code, request, spec, window};
use crate::*;

/// A dispatcher with a link to one node.
pub(crate) struct Bench {
    pub(crate) dispatcher: Arc<Dispatcher>,
    links: Links,
    connector: Arc<Connector>,
    metrics: DispatchMetrics,
    metrics_registry: MetricsRegistry,
}

/// Returns its connection to the next attempt to connect. Without one, attempts fail. After a notification, the connection
/// becomes the successor of the current link.
#[derive(Default)]
struct Connector(Mutex<Option<Connection>>, tokio::sync::Notify);

impl Connect for Connector {
    fn connect(&self, node: Node) -> BoxFuture<'_, Result<Connection, LinkError>> {
        let connection = self.0.lock().take().ok_or_else(|| LinkError::Connect {
            peer: node.address,
            reason: "no response".into(),
        });
        Box::pin(std::future::ready(connection))
    }

    fn successor(&self, _: Node, _: transport::FrameSender, _: u32) -> BoxFuture<'_, Connection> {
        Box::pin(async {
            self.1.notified().await;
            self.0.lock().take().unwrap()
        })
    }

    fn receive_buffer_bytes(&self) -> Option<usize> {
        Some(4096)
    }
}

impl Bench {
    /// Only full batches are sent. Route 0 ends at their stage, route 1 continues to a stage that must not run twice.
    pub(crate) fn new(max_batch_size: u32) -> Self {
        let mut spec = spec(2, &[1], &[&[0], &[0, 1]]);
        spec.stages[0].max_batch_size = max_batch_size;
        spec.stages[0].max_wait = DEADLINE;
        let metrics_registry = MetricsRegistry::default();
        let metrics = DispatchMetrics::new(&metrics_registry).unwrap();
        let registry = Registry::new(metrics.clone());
        let dispatcher = registry.ensure(StageConfig::of(&spec, KEY, GRACE).unwrap());
        let connector = Arc::<Connector>::default();
        let mut links = Links::new(connector.clone(), registry);
        links.set_nodes([node()]);
        Self {
            dispatcher,
            links,
            connector,
            metrics,
            metrics_registry,
        }
    }

    fn connected(max_batch_size: u32) -> (Self, Agent) {
        let bench = Self::new(max_batch_size);
        let agent = bench.connect();
        (bench, agent)
    }

    fn without_heartbeats(max_batch_size: u32) -> (Self, Agent) {
        let bench = Self::new(max_batch_size);
        // Only the agent's end sends heartbeats, so this agent gets the other one.
        let (agent, connection) = in_memory();
        *bench.connector.0.lock() = Some(connection);
        let agent = Agent(agent);
        agent.grant(2);
        (bench, agent)
    }

    /// Creates a link that the dispatcher does not know.
    fn link(&self, connection: &Connection) -> Arc<Link> {
        let cancelled = self.metrics.links.cancelled_batches.clone();
        Arc::new(Link::new(node().id, connection.sender.clone(), cancelled))
    }

    /// Lets the next attempt to connect succeed. The agent has one replica.
    pub(crate) fn connect(&self) -> Agent {
        let (connection, agent) = in_memory();
        *self.connector.0.lock() = Some(connection);
        let agent = Agent(agent);
        agent.grant(1);
        agent.send(Frame::Idle { stage: KEY });
        agent
    }

    fn submit(&self, route: u16) -> oneshot::Receiver<Outcome> {
        self.submit_with(|request| request.route = RouteIndex(route))
    }

    fn submit_with(&self, change: impl FnOnce(&mut Request)) -> oneshot::Receiver<Outcome> {
        let (responder, outcome) = oneshot::channel();
        let mut request = request(1, responder);
        change(&mut request);
        self.dispatcher.submit(request);
        outcome
    }

    fn has_metric(&self, line: &str) -> bool {
        let page = mosec_telemetry::render(&[&self.metrics_registry]);
        page.lines().any(|found| found == line)
    }

    fn has_transport_metrics(&self) -> bool {
        mosec_telemetry::render(&[&self.metrics_registry]).contains("{node=\"far\"}")
    }
}

/// The agent's end of a link.
pub(crate) struct Agent(Connection);

impl Agent {
    /// Returns the next frame except heartbeats, or `None` if the link was closed.
    async fn next(&mut self) -> Option<Frame> {
        let deadline = Instant::now() + DEADLINE * 10;
        loop {
            let next = tokio::time::timeout_at(deadline, self.0.receiver.next()).await;
            match next.expect("a frame arrives in time").unwrap() {
                Some(Frame::Heartbeat) => {}
                frame => return frame,
            }
        }
    }

    pub(crate) async fn batch(&mut self) -> Batch {
        match self.next().await {
            Some(Frame::Batch(batch)) => batch,
            other => panic!("expected a batch, got {other:?}"),
        }
    }

    fn send(&self, frame: Frame) {
        self.0.sender.send(frame).unwrap();
    }

    pub(crate) fn respond(&self, batch: &Batch, responses: impl Into<Vec<ItemResponse>>) {
        self.send(Frame::Responses {
            batch: batch.number,
            responses: responses.into(),
        });
    }

    fn grant(&self, batches: u32) {
        let window = window(batches, batches);
        self.send(Frame::Window { stage: KEY, window });
    }

    /// Ends the link after all frames have been sent.
    fn disconnect(&self) {
        self.0.sender.close();
    }
}

fn node() -> Node {
    Node {
        id: NodeId::new("far").unwrap(),
        incarnation: Incarnation(1),
        address: "far:1".into(),
        health: NodeHealth::Up,
        labels: Default::default(),
        draining: false,
        capacity: Default::default(),
        build: None,
    }
}

/// Returns the upstream's end and the agent's end of a connection.
fn in_memory() -> (Connection, Connection) {
    transport::in_memory("gateway/near".parse().unwrap(), "agent/far".parse().unwrap())
}

/// Like [`in_memory`], but with transport statistics.
async fn over_loopback() -> (Connection, Connection) {
    let ca = ClusterCa::create().unwrap();
    let config = ListenerConfig::new(ca.issue(Role::Agent, "far").unwrap(), Incarnation(1));
    let listener = QuicListener::bind("127.0.0.1:0".parse().unwrap(), config).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let identity = ca.issue(Role::Gateway, "near").unwrap();
    let connector = QuicConnector::new(identity, LinkSettings::default()).unwrap();
    let (connection, agent) = tokio::join!(connector.connect(&address, None), listener.accept());
    (connection.unwrap(), agent.unwrap())
}

/// Creates a successful response to one request of a batch.
pub(crate) fn response(item: u32) -> ItemResponse {
    ItemResponse {
        item,
        code: ErrorCode::Ok,
        disposition: Disposition::Final,
        last: true,
        payload: Bytes::new(),
        spans: Vec::new(),
    }
}

pub(crate) async fn until(condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let result = tokio::time::timeout(DEADLINE * 10, wait).await;
    result.expect("the condition becomes true in time");
}

#[tokio::test(start_paused = true)]
async fn requests_of_a_broken_link_are_retried_unless_a_later_stage_must_not_run_twice() {
    for (route, expected) in [(0, ErrorCode::Ok), (1, ErrorCode::ReplicaLost)] {
        let (bench, mut agent) = Bench::connected(1);
        let outcome = bench.submit(route);
        let batch = agent.batch().await;
        // The stage has finished the batch, but a later stage may still have the request.
        agent.send(Frame::Credit { batch: batch.number });
        agent.disconnect();
        let mut next = bench.connect();
        if expected == ErrorCode::Ok {
            let batch = next.batch().await;
            assert_eq!(batch.items[0].losses, 1);
            next.respond(&batch, [response(0)]);
        }
        assert_eq!(code(outcome).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_link_finishes_its_requests_beside_its_successor() {
    let (bench, mut old) = Bench::connected(1);
    let first = bench.submit(1);
    let running = old.batch().await;
    old.grant(2);
    let mut new = bench.connect();
    bench.connector.1.notify_one();
    tokio::time::sleep(Duration::from_millis(700)).await;
    let second = bench.submit(1);
    let batch = new.batch().await;
    new.respond(&batch, [response(0)]);
    old.respond(&running, [response(0)]);
    assert_eq!([code(first).await, code(second).await], [ErrorCode::Ok; 2]);
    assert_eq!(old.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_link_over_udp_still_gets_a_successor_when_it_is_no_longer_needed() {
    let (mut bench, mut old) = Bench::connected(1);
    let outcome = bench.submit(1);
    let running = old.batch().await;
    bench.links.set_nodes([]);
    tokio::time::sleep(Duration::from_millis(100)).await;
    let mut new = bench.connect();
    bench.connector.1.notify_one();
    assert_eq!(new.next().await, None);
    old.respond(&running, [response(0)]);
    assert_eq!(code(outcome).await, ErrorCode::Ok);
    assert_eq!(old.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_closed_link_rejects_batches_without_counting_a_loss() {
    let bench = Bench::new(1);
    let (connection, _agent) = in_memory();
    let link = bench.link(&connection);
    link.close(CloseCode::Closed);
    let closed: Arc<dyn Target> = link;
    bench
        .dispatcher
        .set_target(TargetId::new(), &closed, window(1, 1));
    // A lost link would be the end of this request, because a later stage must not run twice.
    let _outcome = bench.submit(1);
    let mut agent = bench.connect();
    assert_eq!(agent.batch().await.items[0].losses, 0);
}

#[tokio::test(start_paused = true)]
async fn returned_requests_are_retried_before_the_rest_of_their_batch_is_finished() {
    for (disposition, losses) in [
        (Disposition::Rejected { losses: 1 }, 1),
        (Disposition::Lost { losses: 1 }, 2),
    ] {
        let (bench, mut agent) = Bench::connected(2);
        agent.grant(2);
        let _outcomes = [bench.submit(0), bench.submit(0)];
        let batch = agent.batch().await;
        let returned = ItemResponse {
            disposition,
            ..response(1)
        };
        agent.respond(&batch, [returned]);
        let retry = agent.batch().await;
        assert_eq!((retry.items.len(), retry.items[0].losses), (1, losses));
    }
}

#[tokio::test(start_paused = true)]
async fn requests_that_may_have_ended_a_worker_stay_separate_when_their_node_returns_them() {
    for (losses, batch_sizes) in [(0, vec![2]), (1, vec![1, 1])] {
        let (bench, mut agent) = Bench::connected(2);
        agent.grant(2);
        let _outcomes = [bench.submit(0), bench.submit(0)];
        let batch = agent.batch().await;
        let returned = [0, 1].map(|item| ItemResponse {
            disposition: Disposition::Rejected { losses },
            ..response(item)
        });
        agent.respond(&batch, returned);
        for size in batch_sizes {
            assert_eq!(agent.batch().await.items.len(), size, "{losses} losses");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_batch_is_sent_after_the_last_response_or_a_credit_frame() {
    let (bench, mut agent) = Bench::connected(2);
    let [outcome, others @ ..] = [(); 6].map(|()| bench.submit(0));
    let first = agent.batch().await;
    agent.respond(&first, [response(0)]);
    assert_eq!(code(outcome).await, ErrorCode::Ok);
    assert_eq!(bench.dispatcher.queued(), 4, "one response is missing");
    agent.respond(&first, [response(1)]);
    let second = agent.batch().await;
    agent.send(Frame::Credit { batch: second.number });
    agent.batch().await;
    // Responses may arrive after the credit.
    agent.respond(&second, [response(0), response(1)]);
    for outcome in others.into_iter().take(3) {
        assert_eq!(code(outcome).await, ErrorCode::Ok);
    }
}

#[tokio::test(start_paused = true)]
async fn expired_and_cancelled_requests_are_reported_until_the_agent_responds() {
    let (bench, mut agent) = Bench::connected(3);
    let expired = bench.submit_with(|request| request.deadline = Instant::now() + DEADLINE / 3);
    let [cancelled, wanted] = [bench.submit(0), bench.submit(0)];
    let batch = agent.batch().await;
    let cancel = |items: &[u32]| {
        Some(Frame::Cancel {
            batch: batch.number,
            items: items.to_vec(),
        })
    };
    // The client does not wait for the agent.
    assert_eq!(code(expired).await, ErrorCode::DeadlineExceeded);
    assert_eq!(agent.next().await, cancel(&[0]));
    drop(cancelled);
    for _ in 0..2 {
        assert_eq!(agent.next().await, cancel(&[0, 1]));
    }
    agent.respond(&batch, [response(0)]);
    assert_eq!(agent.next().await, cancel(&[1]));
    agent.respond(&batch, [response(1), response(2)]);
    assert_eq!(code(wanted).await, ErrorCode::Ok);
}

#[tokio::test(start_paused = true)]
async fn a_batch_without_clients_is_counted_once_and_keeps_its_credit_until_the_agent_responds() {
    let (bench, mut agent) = Bench::connected(2);
    let cancelled_batches = &bench.metrics.links.cancelled_batches;
    let [first, second] = [bench.submit(0), bench.submit(0)];
    let batch = agent.batch().await;
    drop(first);
    assert!(matches!(agent.next().await, Some(Frame::Cancel { .. })));
    assert_eq!(cancelled_batches.get(), 0, "one client still waits");
    drop(second);
    for _ in 0..3 {
        assert!(matches!(agent.next().await, Some(Frame::Cancel { .. })));
        assert_eq!(cancelled_batches.get(), 1);
    }
    let _outcomes = [bench.submit(0), bench.submit(0)];
    assert_eq!(bench.dispatcher.queued(), 2);
    agent.respond(&batch, [response(0), response(1)]);
    agent.batch().await;
}

#[tokio::test(start_paused = true)]
async fn a_request_that_exceeds_the_frame_limit_fails_and_returns_its_credit() {
    let (bench, mut agent) = Bench::connected(1);
    let outcome =
        bench.submit_with(|request| request.payload = Payload::Bytes(vec![0; DEFAULT_MAX_BODY_BYTES].into()));
    let _next = bench.submit(0);
    assert_eq!(code(outcome).await, ErrorCode::BodyTooLarge);
    agent.batch().await;
}

#[tokio::test(start_paused = true)]
async fn a_silent_agent_loses_its_link() {
    let (bench, mut silent) = Bench::without_heartbeats(1);
    let _outcome = bench.submit_with(|request| request.deadline += mosec_types::topology::MAX_PAUSE);
    silent.batch().await;
    let mut next = bench.connect();
    assert_eq!(next.batch().await.items[0].losses, 1);
    assert!(bench.has_metric("mosec_link_lost_total{reason=\"silent\"} 1"));
}

#[tokio::test(start_paused = true)]
async fn an_idle_link_notices_silence_and_cancelled_requests_as_soon_as_a_busy_one() {
    let heartbeat = LinkSettings::default().heartbeat;
    let (bench, mut agent) = Bench::without_heartbeats(1);
    let become_idle = async |agent: &Agent| {
        for _ in 0..8 {
            tokio::time::sleep(heartbeat).await;
            agent.send(Frame::Heartbeat);
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    };

    become_idle(&agent).await;
    tokio::time::sleep(Duration::from_millis(950)).await;
    assert!(bench.dispatcher.has_open_window());
    tokio::time::sleep(Duration::from_millis(150)).await;
    assert!(!bench.dispatcher.has_open_window());

    become_idle(&agent).await;
    let outcome = bench.submit(0);
    agent.batch().await;
    tokio::time::sleep(Duration::from_millis(1)).await;
    drop(outcome);
    let start = Instant::now();
    assert!(matches!(agent.next().await, Some(Frame::Cancel { .. })));
    assert!(start.elapsed() <= Duration::from_millis(110));
}

#[tokio::test(start_paused = true)]
async fn a_silent_agent_keeps_the_requests_that_would_be_lost() {
    let (bench, mut silent) = Bench::without_heartbeats(5);
    let kept = [
        bench.submit(1),
        bench.submit_with(|request| request.losses = 2),
        bench.submit_with(|request| assert!(request.events(Vec::new(), Instant::now()))),
        bench.submit_with(|request| drop(request.connect(Box::new(tokio::io::empty()), Instant::now()))),
    ];
    let _repeated = bench.submit(0);
    let (batch, start) = (silent.batch().await, Instant::now());
    let (connection, other) = in_memory();
    let target: Arc<dyn Target> = bench.link(&connection);
    bench
        .dispatcher
        .set_target(TargetId::new(), &target, window(1, 1));
    assert_eq!(Agent(other).batch().await.items.len(), 1);
    assert!(start.elapsed() <= Duration::from_millis(1100));
    assert!(matches!(silent.next().await, Some(Frame::Cancel { items, .. }) if items == [4]));
    silent.respond(&batch, [0, 1, 2, 3, 4].map(response));
    for outcome in kept {
        assert_eq!(code(outcome).await, ErrorCode::Ok);
    }
}

#[tokio::test(start_paused = true)]
async fn requests_wait_for_the_only_node_while_it_is_silent() {
    let (bench, mut silent) = Bench::without_heartbeats(1);
    let running = bench.submit_with(|request| request.deadline += mosec_types::topology::MAX_PAUSE);
    let batch = silent.batch().await;
    tokio::time::sleep(GRACE * 10).await;
    let _queued = bench.submit(0);
    assert_eq!(bench.dispatcher.queued(), 1);
    silent.respond(&batch, [response(0)]);
    assert_eq!(code(running).await, ErrorCode::Ok);
    assert_eq!(silent.batch().await.items[0].losses, 0);
}

#[tokio::test(start_paused = true)]
async fn a_link_that_is_no_longer_needed_ends_when_it_is_idle() {
    for is_dropped in [false, true] {
        let (mut bench, mut agent) = Bench::connected(1);
        let outcome = bench.submit(0);
        let batch = agent.batch().await;
        if is_dropped {
            drop(bench.links);
        } else {
            bench.links.set_nodes([]);
        }
        // A later stage still has the request.
        agent.send(Frame::Credit { batch: batch.number });
        tokio::time::sleep(DEADLINE / 2).await;
        agent.respond(&batch, [response(0)]);
        assert_eq!(code(outcome).await, ErrorCode::Ok);
        assert_eq!(agent.next().await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_link_that_is_no_longer_needed_ends_after_the_time_of_the_longest_request() {
    let (mut bench, mut agent) = Bench::connected(1);
    // The events of a stream may extend the deadline without end.
    let _outcome = bench.submit_with(|request| request.deadline = Instant::now() + DEADLINE * 1000);
    agent.batch().await;
    let start = Instant::now();
    bench.links.set_nodes([]);
    assert_eq!(agent.next().await, None);
    assert!(start.elapsed() > DEADLINE);
}

#[tokio::test(start_paused = true)]
async fn the_link_to_a_restarted_node_is_replaced_at_once() {
    let (mut bench, mut agent) = Bench::connected(1);
    let _outcome = bench.submit(0);
    agent.batch().await;
    let start = Instant::now();
    let restarted = Node {
        incarnation: Incarnation(2),
        ..node()
    };
    bench.links.set_nodes([restarted]);
    bench.connect().batch().await;
    assert_eq!(agent.next().await, None);
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_draining_node_finishes_its_batches_and_is_not_counted_as_lost() {
    let (bench, mut agent) = Bench::connected(1);
    let outcome = bench.submit(0);
    let batch = agent.batch().await;
    agent.send(Frame::Drain);
    agent.grant(2);
    agent.respond(&batch, [response(0)]);
    assert_eq!(code(outcome).await, ErrorCode::Ok);
    let _next = bench.submit(0);
    agent.disconnect();
    let mut restarted = bench.connect();
    // The draining node did not get it, although it had sent a window.
    assert_eq!(restarted.batch().await.items[0].losses, 0);
    assert!(bench.has_metric("mosec_link_lost_total{reason=\"lost\"} 0"));
}

#[tokio::test(start_paused = true)]
async fn unreachable_nodes_are_listed_until_they_are_connected_or_no_longer_needed() {
    let mut bench = Bench::new(1);
    let metrics = bench.metrics_registry.clone();
    let is_count = |count| {
        let line = format!("mosec_dispatch_unreachable_nodes {count}\n");
        mosec_telemetry::render(&[&metrics]).contains(&line)
    };
    let outages = bench.links.outages();
    until(|| is_count(1)).await;
    let expected = Unreachable::new(node().id, "far:1", "no response");
    assert_eq!(outages.list(9), [expected]);
    assert_eq!(outages.list(0), []);

    let agent = bench.connect();
    until(|| outages.list(9).is_empty() && is_count(0)).await;
    agent.disconnect();
    until(|| is_count(1)).await;
    bench.links.set_nodes([]);
    until(|| is_count(0)).await;
}

#[tokio::test(start_paused = true)]
async fn opened_and_lost_links_are_counted() {
    let bench = Bench::new(1);
    assert!(bench.has_metric("mosec_link_receive_buffer_bytes 4096"));
    // Agents must not send `Cancel`.
    let invalid = Frame::Cancel {
        batch: 1,
        items: vec![0],
    };
    for (opened, reason, frame) in [(1, "lost", None), (2, "protocol", Some(invalid))] {
        let lost = |count| format!("mosec_link_lost_total{{reason=\"{reason}\"}} {count}");
        assert!(
            bench.has_metric(&lost(0)),
            "the metric exists before the first loss"
        );
        let agent = bench.connect();
        match frame {
            Some(frame) => agent.send(frame),
            None => agent.disconnect(),
        }
        until(|| bench.has_metric(&lost(1))).await;
        assert!(bench.has_metric(&format!("mosec_link_opened_total {opened}")));
    }
}

#[tokio::test]
async fn transport_metrics_exist_while_a_link_is_open() {
    let (connection, _agent) = over_loopback().await;
    let mut bench = Bench::new(1);
    *bench.connector.0.lock() = Some(connection);
    until(|| bench.has_transport_metrics()).await;
    bench.links.set_nodes([]);
    until(|| !bench.has_transport_metrics()).await;
}

#[tokio::test]
async fn transport_metrics_of_an_older_link_stay_hidden_after_a_newer_one_has_ended() {
    let (connection, _agent) = over_loopback().await;
    let bench = Bench::new(1);
    let metrics = &bench.metrics.links;
    // Both links use the same connection.
    let open = || {
        let link = bench.link(&connection);
        metrics.opened(&node().id, &link);
        link
    };
    let older = open();
    assert!(bench.has_transport_metrics());
    drop(open());
    assert!(!bench.has_transport_metrics());
    let newest = open();
    drop(older);
    assert!(bench.has_transport_metrics());
    drop(newest);
    assert!(!bench.has_transport_metrics());
}
