//! Requests that wait for a busy or starting worker.

use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::{Window, credit};
use mosec_gateway::Config;
use mosec_types::topology::{Activity, Deployment, Phase};
use mosec_types::{ErrorCode, PipelineSpec, Topology};
use tokio::io::{AsyncWriteExt as _, DuplexStream, duplex};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::client::Version;
use crate::harness::{ONE_REPLICA, TestGateway, advance_clock, deployment, key, spec_with, topology};
use crate::raw_client::{assert_contains, assert_starts_with, connect_and_send, read_until};

const BUSY: Window = Window {
    replicas: 1,
    limit: 0,
    offer: None,
    is_shared: false,
};
const TIMEOUT: Duration = Duration::from_secs(100);
const HEAD_AFTER: Duration = Duration::from_secs(15);
const HELD: &str = r#"mosec_gateway_held_requests{pipeline="echo"}"#;

fn generator() -> PipelineSpec {
    spec_with(|spec| {
        spec.timeout = TIMEOUT;
        spec.stages[0].max_concurrency = Some(1);
        spec.stages[0].mime = "text/event-stream".into();
    })
}

fn on_demand(mut spec: PipelineSpec, activity: Activity) -> Arc<Topology> {
    spec.idle_timeout = Some(TIMEOUT);
    topology(
        1,
        vec![Deployment {
            activity,
            ..deployment(1, spec, Phase::Serving)
        }],
    )
}

async fn start(spec: PipelineSpec, window: Window) -> TestGateway {
    let gateway = TestGateway::start(spec).await;
    gateway.wait_for_stage(key(1, 0)).await;
    gateway.set_window(key(1, 0), window);
    gateway
}

async fn post(gateway: &TestGateway, accept: &str) -> TcpStream {
    let text =
        format!("POST /inference HTTP/1.1\r\nhost: x\r\naccept: {accept}\r\ncontent-length: 1\r\n\r\n1");
    connect_and_send(gateway, text.as_bytes()).await
}

/// Returns a stream that still waits, after its head and two comments.
async fn open_queued_stream() -> (TestGateway, TcpStream) {
    let gateway = start(generator(), BUSY).await;
    let mut client = post(&gateway, "text/event-stream").await;
    gateway.wait_until_queued(1).await;
    advance_clock(HEAD_AFTER).await;
    assert_starts_with(
        &read_until(&mut client, ":\n\n").await,
        "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream",
    );
    advance_clock(Duration::from_secs(3)).await;
    read_until(&mut client, ":\n\n").await;
    (gateway, client)
}

/// Returns the worker's end of the next connection, and a value that keeps its request open.
async fn accept(gateway: &TestGateway) -> (DuplexStream, impl Sized) {
    gateway.set_window(key(1, 0), ONE_REPLICA);
    let (mut request, credit) = gateway.next_request().await;
    let (tunnel, mut worker) = duplex(1 << 16);
    request.connect(Box::new(tunnel), Instant::now());
    read_until(&mut worker, "\r\n\r\n").await;
    (worker, (request, credit))
}

#[tokio::test]
async fn a_queued_stream_gets_comments_and_then_its_response_as_events() {
    for (status, mime, body, expected) in [
        (200, "text/event-stream", "data: a\n\n", "\r\ndata: a\n\n"),
        (200, "application/json", "[1]", "\r\ndata: [1]\n\n"),
        (422, "text/plain", "wrong", "event: error\ndata: {\"error\":{"),
    ] {
        let (gateway, mut client) = open_queued_stream().await;
        let (mut worker, _request) = accept(&gateway).await;
        let length = body.len();
        let text =
            format!("HTTP/1.1 {status} X\r\ncontent-type: {mime}\r\ncontent-length: {length}\r\n\r\n{body}");
        worker.write_all(text.as_bytes()).await.unwrap();
        assert_contains(&read_until(&mut client, "0\r\n\r\n").await, expected);
        gateway.wait_until_in_flight(0).await;
    }
}

#[tokio::test]
async fn a_queued_stream_ends_at_its_deadline_or_with_its_client() {
    let (_gateway, mut client) = open_queued_stream().await;
    advance_clock(TIMEOUT).await;
    read_until(&mut client, "the request was still queued").await;

    let (gateway, client) = open_queued_stream().await;
    drop(client);
    gateway.wait_until_queued(0).await;
}

#[tokio::test]
async fn the_wait_for_a_worker_counts_towards_the_head() {
    let gateway = start(generator(), BUSY).await;
    let mut client = post(&gateway, "text/event-stream").await;
    gateway.wait_until_queued(1).await;
    advance_clock(HEAD_AFTER / 2).await;
    let _silent_worker = accept(&gateway).await;
    advance_clock(HEAD_AFTER / 2).await;
    assert_starts_with(&read_until(&mut client, ":\n\n").await, "HTTP/1.1 200");
}

#[tokio::test]
async fn a_slow_worker_sends_its_own_head() {
    let gateway = start(generator(), BUSY).await;
    let mut client = post(&gateway, "text/event-stream").await;
    let (mut worker, _request) = accept(&gateway).await;
    advance_clock(HEAD_AFTER * 2).await;
    gateway.wait_until_in_flight(1).await;
    worker.write_all(b"HTTP/1.1 201 Created\r\n\r\n").await.unwrap();
    assert_starts_with(&read_until(&mut client, "\r\n").await, "HTTP/1.1 201");
}

#[tokio::test]
async fn an_expired_request_says_what_it_waited_for() {
    for spec in [spec_with(|_| {}), generator()] {
        for (window, expected) in [(BUSY, "mosec-timeout: queue"), (credit::STARTING, "HTTP/1.1 503")] {
            let gateway = start(spec.clone(), window).await;
            let mut client = post(&gateway, "application/json").await;
            gateway.wait_until_queued(1).await;
            advance_clock(TIMEOUT).await;
            assert_contains(&read_until(&mut client, "\r\n\r\n").await, expected);
        }
    }
    let gateway = start(spec_with(|_| {}), ONE_REPLICA).await;
    let mut client = post(&gateway, "*/*").await;
    let _running = gateway.next_request().await;
    advance_clock(TIMEOUT).await;
    assert!(
        !read_until(&mut client, "inference timeout")
            .await
            .contains("mosec-timeout")
    );
}

#[tokio::test]
async fn requests_in_and_behind_the_backlog_of_a_start_do_not_expire() {
    for is_streaming in [false, true] {
        let spec = spec_with(|spec| {
            spec.timeout = Duration::from_secs(3);
            spec.stages[0].streaming = is_streaming;
        });
        let stopped = on_demand(spec.clone(), Activity::Stopped);
        let gateway = TestGateway::with_config(Config::default(), stopped).await;
        let mut clients = Vec::from_iter((0..5).map(|_| gateway.post(Version::Http1, "1")));
        gateway.wait_for_metric(HELD, 5.0).await;
        gateway.set_window(key(1, 0), BUSY);
        gateway.set_topology(on_demand(spec, Activity::Active));
        gateway.wait_until_queued(5).await;
        clients.push(gateway.post(Version::Http1, "1"));
        gateway.wait_until_queued(6).await;
        advance_clock(Duration::from_secs(4)).await;
        gateway.set_window(key(1, 0), ONE_REPLICA);
        for _ in &clients {
            gateway.respond_to_next(ErrorCode::Ok, "1").await;
        }
        for client in clients {
            let response = client.await.unwrap();
            assert!(
                response.status == 200 && !response.text().contains("error"),
                "{}",
                response.text()
            );
        }
    }
}
