//! Calls from stage `A` to stage `B`, which has no route. The tests take the roles of both processes.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use mosec_dispatch::{StageConfig, Target, TargetId, Window};
use mosec_types::{ErrorCode, ReplicaId, RequestId, StageIndex, StageSpec, Topology, WorkerState};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::watch;
use tokio::time::Instant;

use super::harness::{
    TIMEOUT, TestNode, TestUpstream, TestWorker, key, topology, wait_for, wait_for_batch, within,
};
use super::server::TestLink;
use crate::calls::CallSocket;
use crate::calls::frame::{CallerFrame, HEADER_BYTES, NewCall, READ_AHEAD_BYTES, ReplyFrame};
use crate::pool::Pool;
use crate::pool::credit_windows::Upstream;
use crate::pool::queue::PoolTarget;
use crate::pool::worker::engine::{Address, Engine};
use crate::supervisor::{Replica, SupervisorsShared};

const CAPACITY: u32 = 4;
const STREAM_HEAD: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";

struct Bench {
    node: TestNode,
    topology: Topology,
    callee: Arc<Pool>,
    /// The caller's end.
    socket: UnixStream,
}

impl Bench {
    /// `B` calls a third stage, which `A` may not call.
    fn new(change_callee: impl FnOnce(&mut StageSpec)) -> Self {
        let (node, mut topology) = (TestNode::new(), topology(1, CAPACITY));
        let spec = Arc::make_mut(&mut topology.deployments[0].spec);
        spec.routes.truncate(1);
        spec.stages.push(StageSpec::new("C", "workers", "C"));
        spec.stages[0].calls = [("b".into(), StageIndex(1))].into();
        spec.stages[1].calls = [("c".into(), StageIndex(2))].into();
        change_callee(&mut spec.stages[1]);
        node.registry
            .ensure(StageConfig::of(spec, key(1, 1), TIMEOUT).unwrap());
        let [caller, callee] = [0, 1].map(|stage| node.pool_of(&topology, key(1, stage)));
        let target: Arc<dyn Target> = Arc::new(PoolTarget(callee.clone()));
        node.registry.set_window(
            key(1, 1),
            TargetId::new(),
            &target,
            Window {
                replicas: 1,
                limit: 1,
                offer: None,
                is_shared: false,
            },
        );
        let config = crate::Config::new(mosec_types::NodeId::new("node").unwrap());
        let (served, socket) = CallSocket::open(&caller, &node.registry, &config, None)
            .unwrap()
            .unwrap();
        tokio::spawn(served.serve());
        let socket = std::os::unix::net::UnixStream::from(socket);
        socket.set_nonblocking(true).unwrap();
        let socket = UnixStream::from_std(socket).unwrap();
        Self {
            node,
            topology,
            callee,
            socket,
        }
    }

    fn with_worker() -> (Self, TestWorker) {
        let bench = Self::new(|stage| stage.max_replicas = Some(2));
        let worker = bench.node.add_worker(&bench.callee);
        (bench, worker)
    }

    fn for_engines() -> Self {
        Self::new(|stage| {
            let engine = serde_json::json!({"command": "x", "health": "/", "start_timeout": 1});
            let engine = stage.engine.insert(serde_json::from_value(engine).unwrap());
            engine.rules.safe_retries = true;
            (stage.max_batch_size, stage.max_concurrency) = (1, Some(1));
        })
    }

    async fn add_engine(&self) -> (TestWorker, TcpListener) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let worker = self.node.create_worker(&self.callee, |socket| socket);
        worker.worker.use_engine(Engine {
            address: Arc::new(Address::new(listener.local_addr().unwrap().to_string(), None).unwrap()),
            max_concurrency: 1,
            activity: None,
        });
        self.callee.add_worker(worker.worker.clone());
        (worker, listener)
    }

    async fn send(&mut self, number: u64, command: CallerFrame) {
        self.socket.write_all(&command.encode(number)).await.unwrap();
    }

    async fn call(&mut self, number: u64, lines: &str) {
        self.send(number, CallerFrame::Call(new_call(lines))).await;
    }

    async fn next(&mut self) -> ([u8; HEADER_BYTES], Bytes) {
        let mut header = [0; HEADER_BYTES];
        within("reply", self.socket.read_exact(&mut header))
            .await
            .unwrap();
        let mut body = vec![0; (&header[..]).get_u32_le() as usize];
        within("body", self.socket.read_exact(&mut body)).await.unwrap();
        (header, body.into())
    }

    async fn expect(&mut self, number: u64, reply: ReplyFrame) {
        assert_eq!(self.next().await, reply.encode(number));
    }

    async fn expect_stream(&mut self, number: u64) {
        self.expect(
            number,
            ReplyFrame::Head(200, "transfer-encoding:chunked\n".into()),
        )
        .await;
    }

    /// Returns the number of calls that have ended with this status.
    fn count(&self, status: &str) -> f64 {
        let families = self.node.metrics.registry().gather();
        let calls = families
            .iter()
            .filter(|family| family.name() == "mosec_agent_calls_total");
        let mut metrics = calls.flat_map(|family| family.get_metric());
        let metric = metrics.find(|metric| metric.get_label().iter().any(|label| label.value() == status));
        metric.map_or(0.0, |metric| metric.get_counter().get_value())
    }
}

fn new_call(lines: &str) -> NewCall {
    NewCall {
        callee: StageIndex(1),
        request: RequestId(0xab),
        timeout: TIMEOUT * 2,
        wants_progress: false,
        lines: lines.to_owned().into(),
        payload: "item".into(),
    }
}

/// Accepts a connection, and returns it with its request.
async fn accept(listener: &TcpListener) -> (TcpStream, String) {
    let (mut stream, mut request) = (within("tunnel", listener.accept()).await.unwrap().0, Vec::new());
    while !request.ends_with(b"item") {
        assert_ne!(within("request", stream.read_buf(&mut request)).await.unwrap(), 0);
    }
    (stream, String::from_utf8(request).unwrap())
}

#[tokio::test]
async fn calls_that_arrive_together_share_a_batch_up_to_twice_the_capacity() {
    let (mut bench, worker) = Bench::with_worker();
    bench.node.registry.sample_loads();
    let frames = (0..=8).flat_map(|number| CallerFrame::Call(new_call("")).encode(number));
    bench.socket.write_all(&frames.collect::<Vec<_>>()).await.unwrap();
    bench.expect(8, ReplyFrame::error(ErrorCode::QueueFull)).await;
    let batch = wait_for_batch(&worker).await;
    let items: Vec<_> = batch
        .items
        .iter()
        .map(|item| (item.flags, item.to_vec()))
        .collect();
    assert_eq!(items, vec![(0, b"item".to_vec()); 8]);
    for (item, code, text, status) in [
        (5, ErrorCode::Ok, "result", "200"),
        (0, ErrorCode::Validation, "why", "422"),
        (1, ErrorCode::Response, "404\n\nbody", "404"),
    ] {
        worker.respond(&batch, &[(item, code, text)]);
        bench
            .expect(item.into(), ReplyFrame::Result(code, text.into()))
            .await;
        assert_eq!(bench.count(status), 1.0);
    }
    let loads = wait_for("load", || bench.node.registry.sample_loads().pop()).await;
    assert!(loads.arrivals > 0.0);
}

#[tokio::test]
async fn a_traced_call_runs_again_if_its_worker_is_killed() {
    let (mut bench, first) = Bench::with_worker();
    bench.call(1, "mosec-trace:1\n").await;
    wait_for_batch(&first).await;
    let second = bench.node.add_worker(&bench.callee);
    first.kill();
    second.respond_to_all(&wait_for_batch(&second).await, "result");
    let timing = String::from_utf8(bench.next().await.1.into()).unwrap();
    assert!(timing.contains("worker-2;desc=\"B\";dur="), "{timing}");
    bench
        .expect(1, ReplyFrame::Result(ErrorCode::Ok, "result".into()))
        .await;
}

#[tokio::test]
async fn a_call_expires_while_its_worker_runs() {
    let (mut bench, _worker) = Bench::with_worker();
    let timeout = Duration::from_millis(20);
    bench
        .send(
            1,
            CallerFrame::Call(NewCall {
                timeout,
                ..new_call("")
            }),
        )
        .await;
    bench
        .expect(1, ReplyFrame::error(ErrorCode::DeadlineExceeded))
        .await;
}

#[tokio::test]
async fn a_call_ends_with_its_cancellation_or_its_caller() {
    for is_cancelled in [true, false] {
        let (mut bench, worker) = Bench::with_worker();
        bench.call(1, "").await;
        wait_for_batch(&worker).await;
        match is_cancelled {
            true => bench.send(1, CallerFrame::Cancel).await,
            false => bench.socket.shutdown().await.unwrap(),
        }
        wait_for("cancellation", || {
            (!worker.worker.is_busy(Instant::now())).then_some(())
        })
        .await;
        assert_eq!(bench.count("499"), 1.0);
    }
}

#[tokio::test]
async fn a_call_to_an_undeclared_stage_closes_the_socket() {
    for callee in [0, 2, 9].map(StageIndex) {
        let (mut bench, _worker) = Bench::with_worker();
        bench
            .send(
                1,
                CallerFrame::Call(NewCall {
                    callee,
                    ..new_call("")
                }),
            )
            .await;
        assert_eq!(within("end", bench.socket.read(&mut [0])).await.unwrap(), 0);
    }
}

#[tokio::test]
async fn only_agents_send_calls_and_only_to_their_callee() {
    let (bench, worker) = Bench::with_worker();
    let route = |stage| bench.callee.spec.call_route(StageIndex(stage)).0;
    for (upstream, stage, route) in [
        (Upstream::Gateway, 1, route(1)),
        (Upstream::Gateway, 1, 0),
        (Upstream::Agent, 1, route(2)),
        (Upstream::Agent, 0, route(0)),
    ] {
        let mut link = TestLink::new(&bench.node, upstream);
        let number = link.send(key(1, stage), route, &["a"]);
        assert!(
            link.responses(number, 1).await[0]
                .payload
                .starts_with(b"batch rejected: ")
        );
        assert!(worker.next_batch().is_none());
    }
    for (upstream, has_credits) in [(Upstream::Gateway, false), (Upstream::Agent, true)] {
        let windows = bench
            .node
            .agent
            .windows
            .subscribe(upstream, None, None)
            .next()
            .await;
        assert_eq!(windows[0].1.unwrap().limit > 0, has_credits);
    }
    let mut link = TestLink::new(&bench.node, Upstream::Agent);
    link.send(key(1, 1), route(1), &["a"]);
    wait_for_batch(&worker).await;
}

#[tokio::test]
async fn a_callee_is_needed_while_an_indirect_caller_is_busy_or_drains() {
    let Bench { node, topology, .. } = Bench::new(|_| {});
    let shared = SupervisorsShared::new(&node.agent, watch::channel(Arc::new(topology.clone())).1);
    let [caller, last] = [0, 2]
        .map(|stage| Replica::new(&node.agent, &shared, &topology, key(1, stage), ReplicaId(1)).unwrap());
    let set_state = |key, state| {
        node.agent
            .board
            .update(key, ReplicaId(1), |status| status.state = state)
    };
    set_state(key(1, 2), WorkerState::Draining);
    set_state(key(2, 0), WorkerState::Draining);
    set_state(key(1, 0), WorkerState::Draining);
    assert!(last.may_get_calls() && !caller.may_get_calls());
    set_state(key(1, 0), WorkerState::Ready);
    assert!(!last.may_get_calls());
    let _worker = node.add_worker(&caller.pool);
    let _outcomes = Arc::<TestUpstream>::default().send(&caller.pool, 0, &["a"]);
    assert!(last.may_get_calls());
}

#[tokio::test]
async fn an_engine_gets_an_http_request_and_its_stream_may_fail() {
    let mut bench = Bench::for_engines();
    let (_engine, listener) = bench.add_engine().await;
    let interrupted = ReplyFrame::Result(ErrorCode::ReplicaLost, "the response of B was interrupted".into());
    for (number, end, last, status) in [
        (1, "0\r\n\r\n", ReplyFrame::End(Bytes::new()), "200"),
        (
            2,
            "0\r\nmosec-status: 422\r\n\r\n",
            ReplyFrame::End("mosec-status:422\n".into()),
            "422",
        ),
        (3, "", interrupted, "503"),
    ] {
        bench
            .call(
                number,
                "@path:/x?y=1\na:b:c\ncontent-length:1\ntransfer-encoding:chunked\n",
            )
            .await;
        let (mut stream, request) = accept(&listener).await;
        let headers = "a: b:c\r\ncontent-length: 4\r\nhost: localhost\r\nx-request-id: 00000000000000ab";
        assert_eq!(request, format!("POST /x?y=1 HTTP/1.1\r\n{headers}\r\n\r\nitem"));
        stream
            .write_all(format!("{STREAM_HEAD}1\r\na\r\n").as_bytes())
            .await
            .unwrap();
        bench.expect_stream(number).await;
        bench.expect(number, ReplyFrame::Data("a".into())).await;
        stream.write_all(end.as_bytes()).await.unwrap();
        drop(stream);
        bench.expect(number, last).await;
        assert_eq!(bench.count(status), 1.0);
    }
    for (number, lines) in (4..).zip(["@path:x\n", "@path:/a b\n", "a b:c\n", "a:b\rc\n"]) {
        bench.call(number, lines).await;
        assert!(bench.next().await.1.starts_with(b"invalid "), "{lines}");
    }
}

#[tokio::test]
async fn only_a_harmless_call_reaches_a_second_engine() {
    for (path, is_harmless) in [("/v1/completions?a", true), ("/orders", false)] {
        let mut bench = Bench::for_engines();
        let (first, listener) = bench.add_engine().await;
        bench.call(1, &format!("@path:{path}\n")).await;
        let (stream, request) = accept(&listener).await;
        let (_second, listener) = bench.add_engine().await;
        first.kill();
        drop(stream);
        if is_harmless {
            assert_eq!(accept(&listener).await.1, request);
        } else {
            bench.expect(1, ReplyFrame::error(ErrorCode::ReplicaLost)).await;
        }
    }
}

#[tokio::test]
async fn an_unread_stream_blocks_no_other_call_and_its_cancellation_frees_the_engine() {
    let mut bench = Bench::for_engines();
    let (_engine, listener) = bench.add_engine().await;
    bench.call(1, "").await;
    let (mut stream, _) = accept(&listener).await;
    let writer = tokio::spawn(async move {
        stream
            .write_all(format!("{STREAM_HEAD}ffffffff\r\n").as_bytes())
            .await?;
        tokio::io::copy(&mut tokio::io::repeat(0), &mut stream).await
    });
    bench.expect_stream(1).await;
    let mut unread = 0;
    for number in 2..4 {
        while unread < READ_AHEAD_BYTES * 3 / 4 {
            unread += bench.next().await.1.len();
        }
        let timeout = Duration::from_millis(50);
        bench
            .send(
                number,
                CallerFrame::Call(NewCall {
                    timeout,
                    ..new_call("")
                }),
            )
            .await;
        let expired = ReplyFrame::error(ErrorCode::DeadlineExceeded).encode(number);
        while let Some((_, data)) = Some(bench.next().await).filter(|frame| *frame != expired) {
            unread += data.len();
        }
        assert!(unread <= READ_AHEAD_BYTES);
        bench
            .send(1, CallerFrame::Read(std::mem::take(&mut unread) as u32))
            .await;
    }
    bench.send(1, CallerFrame::Cancel).await;
    assert!(within("end of the stream", writer).await.unwrap().is_err());
    bench.call(4, "").await;
    accept(&listener).await;
}
