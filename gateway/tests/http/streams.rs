//! Streams of events: their format, errors and metrics, and clients that are slow or disconnect.

use std::time::Duration;

use http_body_util::BodyExt as _;
use mosec_dispatch::{Payload, Request, Window};
use mosec_gateway::Config;
use mosec_types::topology::Phase;
use mosec_types::traffic::Counts;
use mosec_types::{ErrorCode, PipelineSpec};
use tokio::io::AsyncReadExt as _;
use tokio::time::Instant;

use crate::client::{HTTP_VERSIONS, Version, body, connect_with_window};
use crate::harness::{
    ONE_REPLICA, TestGateway, advance_clock, config_with, deployment, eventually, key, payload_text, respond,
    serving, spec, topology, wait_until_cancelled, wait_until_stopped, within,
};
use crate::raw_client::{connect_and_send, read_to_end, read_until};

const TWO_CREDITS: Window = Window {
    limit: 2,
    ..ONE_REPLICA
};

const REQUEST: &[u8] = b"POST /inference HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\n{}";

/// Returns a pipeline whose route `/inference` responds with events, and has a queue with a capacity of 1.
fn streaming_spec() -> PipelineSpec {
    let mut spec = spec();
    spec.stages[0].streaming = true;
    spec.capacity = 1;
    spec
}

/// Returns the number of requests that have ended with the HTTP status of `code`.
async fn requests(gateway: &TestGateway, code: ErrorCode) -> f64 {
    let status = code.http_status();
    let labels = format!("code=\"{status}\",pipeline=\"echo\",revision=\"1\",route=\"/inference\"");
    let metric = format!("mosec_gateway_requests_total{{{labels}}}");
    gateway.metric(&metric).await
}

/// Sends an event as a worker. Returns false if the client no longer needs it.
fn send_event(request: &mut Request, text: &str) -> bool {
    let payload = Payload::Bytes(text.to_owned().into());
    request.events(vec![payload], Instant::now())
}

#[tokio::test]
async fn a_client_receives_the_head_and_each_event_immediately() {
    let gateway = TestGateway::start(streaming_spec()).await;
    let mut client = connect_and_send(&gateway, REQUEST).await;
    let (mut request, _credit) = gateway.next_request().await;
    // The head arrives before the first event.
    let head = read_until(&mut client, "\r\n\r\n").await.to_lowercase();
    let mut lines: Vec<_> = head
        .trim_end()
        .lines()
        .filter(|line| !line.starts_with("date: "))
        .collect();
    lines[1..].sort_unstable();
    let expected = [
        "http/1.1 200 ok",
        "cache-control: no-cache",
        "content-type: text/event-stream",
        "transfer-encoding: chunked",
        "x-request-id: ",
    ];
    assert_eq!(lines.len(), expected.len(), "{lines:?}");
    for (line, expected) in lines.iter().zip(expected) {
        assert!(line.starts_with(expected), "{lines:?}");
    }
    assert!(send_event(&mut request, "a"));
    assert_eq!(
        read_until(&mut client, "data: a\n\n\r\n").await,
        "9\r\ndata: a\n\n\r\n"
    );
    assert!(send_event(&mut request, "b\nc"));
    read_until(&mut client, "data: b\ndata: c\n\n\r\n").await;
    assert_eq!(gateway.requests_in_flight().await, 1.0);
    assert_eq!(
        gateway.stream_metrics("/inference").await,
        "1 open, 1 first parts, 2 parts, 0 ended"
    );
    respond(request, ErrorCode::Ok, "");
    assert_eq!(read_until(&mut client, "\r\n\r\n").await, "0\r\n\r\n");
    let counted = "mosec_service_throughput_total{code=\"200\",endpoint=\"/inference\"}";
    gateway.wait_for_metric(counted, 1.0).await;
    assert_eq!(gateway.requests_in_flight().await, 0.0);
    assert_eq!(gateway.body_bytes().await, 0.0);
    assert_eq!(
        gateway.stream_metrics("/inference").await,
        "0 open, 1 first parts, 2 parts, 1 ended"
    );
}

#[tokio::test]
async fn an_error_during_a_stream_is_sent_as_an_event() {
    let gateway = TestGateway::start(streaming_spec()).await;
    for version in HTTP_VERSIONS {
        let mut client = gateway.client(version).await;
        let (result, ()) = tokio::join!(client.post("/inference", "{}"), async {
            let (mut request, _credit) = gateway.next_request().await;
            send_event(&mut request, "a");
            respond(
                request,
                ErrorCode::Validation,
                "request validation error: late - line",
            );
        });
        assert_eq!(result.status, 200);
        result.assert_header("content-type", Some("text/event-stream"));
        result.assert_header("server", None);
        assert_eq!(
            result.text(),
            "data: a\n\nevent: error\ndata: SSE inference error: 422: Unprocessable Content: request validation \
             error: late - line\n\n",
            "{version:?}"
        );
    }
}

#[tokio::test]
async fn a_stream_that_fails_counts_as_an_error_of_its_revision() {
    let gateway = TestGateway::start(streaming_spec()).await;
    for (code, expected_requests, expected_errors) in [
        (ErrorCode::Ok, 1, 0),
        (ErrorCode::WorkerCrashed, 2, 1),
        (ErrorCode::Validation, 3, 1), // an error of the client
    ] {
        let previous = requests(&gateway, code).await;
        let mut client = connect_and_send(&gateway, REQUEST).await;
        let (mut request, _credit) = gateway.next_request().await;
        assert!(send_event(&mut request, "a"));
        read_until(&mut client, "data: a\n\n\r\n").await;
        respond(request, code, "");
        read_until(&mut client, "0\r\n\r\n").await;
        eventually("the request is counted", async || {
            let counts = single_revision_counts(&gateway);
            (counts.requests, counts.errors) == (expected_requests, expected_errors)
                && requests(&gateway, code).await == previous + 1.0
        })
        .await;
        // MOSEC's metrics count each stream as successful, because its head has the status 200.
        let successful = "mosec_service_throughput_total{code=\"200\",endpoint=\"/inference\"}";
        assert_eq!(
            gateway.metric(successful).await,
            expected_requests as f64,
            "{code}"
        );
        let durations = "mosec_service_process_duration_second_count{connection=\"total\",stage=\"total\"}";
        assert_eq!(
            gateway.metric(durations).await,
            expected_requests as f64,
            "{code}"
        );
    }
}

/// Returns the counts that the gateway reports for rollouts. There must be only one revision.
fn single_revision_counts(gateway: &TestGateway) -> Counts {
    let counts = (gateway.request_counts)();
    assert_eq!(counts.len(), 1);
    counts[0].1
}

#[tokio::test]
async fn the_latency_of_a_stream_is_the_time_to_its_first_event() {
    // This is much longer than the gateway needs for an event on any machine.
    let max_latency = Duration::from_secs(60);
    let mut spec = streaming_spec();
    spec.timeout = 10 * max_latency;
    spec.rollout.thresholds.max_p99 = Some(max_latency);
    let gateway = TestGateway::start(spec).await;
    for (has_early_event, expected_requests, expected_slow) in [(true, 1, 0), (false, 2, 1)] {
        let mut client = connect_and_send(&gateway, REQUEST).await;
        let (mut request, _credit) = gateway.next_request().await;
        if has_early_event {
            assert!(send_event(&mut request, "a"));
        }
        advance_clock(max_latency).await;
        assert!(send_event(&mut request, "b"));
        respond(request, ErrorCode::Ok, "");
        read_until(&mut client, "0\r\n\r\n").await;
        eventually("the request is counted", async || {
            let counts = single_revision_counts(&gateway);
            (counts.requests, counts.slow) == (expected_requests, expected_slow)
        })
        .await;
    }
}

#[tokio::test]
async fn responses_without_a_stream_have_the_headers_of_mosec() {
    let gateway = TestGateway::start(streaming_spec()).await;
    let mut client = gateway.client(Version::Http1).await;
    let bytes = Some("application/octet-stream");

    let empty = client.post("/inference", "").await;
    empty.assert_text(200, "no data provided");
    empty.assert_header("content-type", bytes);
    empty.assert_header("server", None);

    let large = client.post("/inference", vec![b'x'; 2000]).await;
    large.assert_text(413, "request body is too large");
    assert_eq!(large.header("content-type"), None);
    assert!(large.header("server").is_some());

    let _running = gateway.post(Version::Http1, "1");
    let _batch = gateway.next_batch().await;
    let _waiting = gateway.post(Version::Http1, "2");
    gateway.wait_until_queued(1).await;
    let full = client.post("/inference", "{}").await;
    full.assert_text(429, "too many request: task queue is full");
    full.assert_header("content-type", bytes);
    full.assert_header("server", None);

    gateway.stop.cancel();
    eventually("the gateway drains", async || {
        let draining = gateway
            .client(Version::Http1)
            .await
            .post("/inference", "{}")
            .await;
        draining.status == 503
            && draining.text() == "gracefully shutting down"
            && draining.header("content-type") == bytes
            && draining.header("server").is_none()
    })
    .await;
}

#[tokio::test]
async fn a_request_is_cancelled_and_counted_if_its_client_disconnects_during_the_stream() {
    let gateway = TestGateway::start(streaming_spec()).await;
    for (previous, version) in HTTP_VERSIONS.into_iter().enumerate() {
        let client = gateway.post(version, "{}");
        let (mut request, _credit) = gateway.next_request().await;
        assert!(send_event(&mut request, "a"));
        client.abort();
        wait_until_cancelled(&request).await;
        assert!(!send_event(&mut request, "b"), "{version:?}");
        gateway.wait_until_in_flight(0).await;
        eventually("the request is counted", async || {
            requests(&gateway, ErrorCode::Cancelled).await == (previous + 1) as f64
        })
        .await;
        drop(request);
    }
    assert_eq!(requests(&gateway, ErrorCode::Ok).await, 0.0);
}

#[tokio::test]
async fn the_stream_of_a_client_that_does_not_read_ends_with_an_error() {
    let gateway = TestGateway::start(streaming_spec()).await;
    let mut client = connect_and_send(&gateway, REQUEST).await;
    let (mut request, _credit) = gateway.next_request().await;
    let text = "x".repeat(1 << 18);
    let mut sent = 0;
    while send_event(&mut request, &text) {
        sent += 1;
        assert!(sent < 1000, "the gateway buffers events without a limit");
        tokio::task::yield_now().await;
    }
    assert!(!request.responder.is_wanted());
    drop(request);
    let mut received = String::new();
    while !received.ends_with("reads too slowly\n\n\r\n0\r\n\r\n") {
        let mut buffer = vec![0; 1 << 16];
        let count = client.read(&mut buffer).await.unwrap();
        assert!(
            count > 0,
            "the connection was closed before the end of the stream"
        );
        received.push_str(str::from_utf8(&buffer[..count]).unwrap());
    }
    assert!(received.contains("event: error\ndata: SSE inference error: 408: Request Timeout: "));
    // The connection can be used again.
    use tokio::io::AsyncWriteExt as _;
    client
        .write_all(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
        .await
        .unwrap();
    assert!(read_to_end(&mut client).await.ends_with("MOSEC service"));
}

#[tokio::test]
async fn the_timeout_limits_the_pauses_of_a_stream_but_not_its_length() {
    let timeout = Duration::from_secs(4);
    let gateway = TestGateway::start(PipelineSpec {
        timeout,
        ..streaming_spec()
    })
    .await;
    let client = gateway.post(Version::Http1, "{}");
    let (mut request, _credit) = gateway.next_request().await;
    // After a pause of 3 s, the gateway would send a comment. The client waits for at most 20 s.
    for _ in 0..8 {
        advance_clock(Duration::from_millis(1500)).await;
        assert!(send_event(&mut request, "a"));
    }
    // Without further events, the timeout ends the stream.
    advance_clock(timeout).await;
    let response = client.await.unwrap();
    assert!(!request.responder.is_wanted());
    let expected = "data: a\n\n".repeat(8)
        + "event: error\ndata: SSE inference error: 408: Request Timeout: inference timeout\n\n";
    assert_eq!(response.text(), expected);
}

#[tokio::test]
async fn a_draining_gateway_waits_for_streams() {
    let gateway = TestGateway::start(streaming_spec()).await;
    let client = gateway.post(Version::Http2, "{}");
    let (mut request, _credit) = gateway.next_request().await;
    gateway.stop.cancel();
    gateway.wait_until_draining().await;
    assert!(send_event(&mut request, "last"));
    respond(request, ErrorCode::Ok, "");
    assert_eq!(client.await.unwrap().text(), "data: last\n\n");
    wait_until_stopped(gateway.running).await;
}

#[tokio::test]
async fn an_unread_http2_stream_is_reset_without_closing_the_connection() {
    let config = config_with(|config| config.write_timeout = Duration::from_millis(300));
    let mut spec = streaming_spec();
    spec.capacity = 2;
    let gateway = TestGateway::with_config(config, serving(spec)).await;
    gateway.set_window(key(1, 0), TWO_CREDITS);
    let mut sender = connect_with_window(gateway.address, 10).await;
    let post = || {
        let post = hyper::Request::post("http://x/inference");
        post.body(body("{}")).unwrap()
    };
    let (unread_response, (mut unread_request, _credit)) =
        tokio::join!(sender.send_request(post()), gateway.next_request());
    let (other_response, (mut other_request, _other_credit)) =
        tokio::join!(sender.send_request(post()), gateway.next_request());
    within("cancellation of the unread stream", async {
        while send_event(&mut unread_request, "more than the client's window") {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
    drop(unread_request);
    gateway.wait_until_in_flight(1).await;
    assert!(unread_response.unwrap().into_body().collect().await.is_err());
    // The other stream still works, although it was idle.
    assert!(send_event(&mut other_request, "a"));
    respond(other_request, ErrorCode::Ok, "");
    let received = other_response
        .unwrap()
        .into_body()
        .collect()
        .await
        .unwrap()
        .to_bytes();
    assert!(received.ends_with(b"data: a\n\n"), "{received:?}");
}

#[tokio::test]
async fn an_unread_http2_response_is_reset_but_not_one_that_is_read_slowly() {
    let config = config_with(|config| config.write_timeout = Duration::from_secs(1));
    let gateway = TestGateway::with_config(config, serving(spec())).await;
    gateway.set_window(key(1, 0), TWO_CREDITS);
    let window: u32 = 100 << 10;
    // The client needs longer than the write timeout for this response, because a frame has at most 16 KiB. It
    // reads each chunk in much less time, even on a busy machine.
    let slow_response_bytes = 20 * window as usize;
    let mut sender = connect_with_window(gateway.address, window).await;
    let mut responses = Vec::new();
    // The first response exceeds the window of its stream by one byte, so only this byte cannot be sent. It
    // must still be detected that the client does not read.
    for bytes in [window as usize + 1, slow_response_bytes] {
        let post = hyper::Request::post("http://x/inference");
        let response = sender.send_request(post.body(body("{}")).unwrap());
        let text = "x".repeat(bytes);
        let (response, ()) = tokio::join!(response, gateway.respond_to_next(ErrorCode::Ok, &text));
        responses.push(response.unwrap().into_body());
    }
    let mut slow_response = responses.pop().unwrap();
    let mut received_bytes = 0;
    while let Some(frame) = slow_response.frame().await {
        received_bytes += frame.unwrap().into_data().unwrap().len();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(received_bytes, slow_response_bytes);
    let unread_response = responses.pop().unwrap().collect().await;
    assert!(unread_response.is_err(), "the stream was not reset");
}

#[tokio::test]
async fn queued_stream_moves_to_the_next_revision() {
    let revision = |number| topology(number, vec![deployment(number, streaming_spec(), Phase::Serving)]);
    // The first revision has no replica, as if it had just stopped.
    let gateway = TestGateway::with_config(Config::default(), revision(1)).await;
    gateway.wait_for_stage(key(1, 0)).await;
    let response = gateway.post(Version::Http1, "x");
    gateway.wait_until_queued(1).await;
    gateway.topology.send_replace(revision(2));
    gateway.add_replica(key(2, 0)).await;
    let (mut request, _credit) = gateway.next_request().await;
    assert_eq!(payload_text(&request), "x");
    send_event(&mut request, "moved");
    respond(request, ErrorCode::Ok, "");
    assert_eq!(response.await.unwrap().text(), "data: moved\n\n");
}
