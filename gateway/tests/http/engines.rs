//! Requests with a connection to an engine: their metrics, limits and failures. The tests take the role of the engine.

use std::time::Duration;

use http_body_util::BodyExt as _;
use mosec_dispatch::Request;
use mosec_gateway::Config;
use mosec_types::spec::EngineSpec;
use mosec_types::topology::{Phase, Placement};
use mosec_types::{PipelineSpec, ReplicaId, RouteSpec, StageIndex, StageSpec};
use tokio::io::{AsyncWriteExt as _, DuplexStream, duplex};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::client::{Version, body, connect_with_window};
use crate::harness::{
    Credit, TestGateway, advance_clock, config_with, deployment, eventually, key, serving, spec, topology,
    wait_until_stopped, within,
};
use crate::raw_client::{assert_starts_with, connect_and_send, get_root, read_to_end, read_until};

const REQUEST: &[u8] = b"GET /v1 HTTP/1.1\r\nhost: x\r\nte: trailers\r\n\r\n";
const HALF_UPLOAD: &[u8] = b"POST /v1 HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\na";
const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\n\r\n";
const STREAM_HEAD: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\
                           trailer: x-sum, mosec-status\r\n\r\n";
const LAST_CHUNK: &str = "0\r\n\r\n";
const LABELS: &str = r#"pipeline="echo",revision="1",route="/v1""#;
/// Longer than `max_p99`, and than the gateway's timeouts for idle bodies and for its drain.
const LONG_PAUSE: Duration = Duration::from_secs(100);

async fn start_gateway(config: Config) -> TestGateway {
    let mut engine = EngineSpec::new("serve {socket}");
    engine.rules.redirect_root = false;
    let mut spec = PipelineSpec {
        stages: vec![StageSpec::with_engine("engine", engine)],
        routes: vec![RouteSpec {
            path: "/v1".into(),
            stages: vec![StageIndex(0)],
            strip: "/v1/".into(),
            ..RouteSpec::default()
        }],
        ..spec()
    };
    spec.rollout.thresholds.max_p99 = Some(LONG_PAUSE / 2);
    let gateway = TestGateway::with_config(config, serving(spec)).await;
    gateway.add_replica(key(1, 0)).await;
    gateway
}

/// The engine's end of a connection.
struct TestEngine {
    stream: DuplexStream,
    /// Head of the request.
    head: String,
    _request: (Request, Credit),
}

impl TestEngine {
    async fn accept(gateway: &TestGateway) -> Self {
        let (mut request, credit) = gateway.next_request().await;
        let (tunnel, mut stream) = duplex(1 << 16);
        request.connect(Box::new(tunnel), Instant::now());
        let head = read_until(&mut stream, "\r\n\r\n").await;
        Self {
            stream,
            head,
            _request: (request, credit),
        }
    }

    async fn send(&mut self, text: &str) {
        self.stream.write_all(text.as_bytes()).await.unwrap();
    }

    /// Sends the start of a stream, and breaks the connection.
    async fn break_after(&mut self, chunks: &str) {
        self.send(&format!("{STREAM_HEAD}{chunks}")).await;
        self.stream.shutdown().await.unwrap();
    }
}

fn chunk(text: &str) -> String {
    format!("{:X}\r\n{text}\r\n", text.len())
}

/// Returns both ends of a stream whose head has reached the client.
async fn open_stream(gateway: &TestGateway, request: &[u8], response_head: &str) -> (TcpStream, TestEngine) {
    let mut client = connect_and_send(gateway, request).await;
    let mut engine = TestEngine::accept(gateway).await;
    engine.send(response_head).await;
    read_until(&mut client, "\r\n\r\n").await;
    (client, engine)
}

async fn open_websocket(gateway: &TestGateway) -> (TcpStream, TestEngine) {
    let request = format!("GET /v1 HTTP/1.1\r\nhost: x\r\n{UPGRADE}");
    let head = format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}");
    let (mut client, mut engine) = open_stream(gateway, request.as_bytes(), &head).await;
    engine.send("hello").await;
    read_until(&mut client, "hello").await;
    (client, engine)
}

async fn wait_until_counted(gateway: &TestGateway, status: u16) {
    let name = format!("mosec_gateway_requests_total{{code=\"{status}\",{LABELS}}}");
    gateway.wait_for_metric(&name, 1.0).await;
}

async fn assert_streams(gateway: &TestGateway, expected: &str) {
    assert_eq!(gateway.stream_metrics("/v1").await, expected);
}

/// Returns the numbers of requests, errors and slow requests by which a rollout is evaluated.
fn rollout_counts(gateway: &TestGateway) -> [u64; 3] {
    let (_, counts) = (gateway.request_counts)()[0];
    [counts.requests, counts.errors, counts.slow]
}

#[tokio::test]
async fn the_latency_of_a_stream_ends_with_its_first_part() {
    let gateway = start_gateway(Config::default()).await;
    let (mut client, mut engine) = open_stream(&gateway, REQUEST, STREAM_HEAD).await;
    engine.send(&chunk(":\n\n")).await;
    read_until(&mut client, ":\n\n").await;
    assert_streams(&gateway, "1 open, 0 first parts, 0 parts, 0 ended").await;
    for event in ["data: a\n\n", "data: b\n\n"] {
        advance_clock(LONG_PAUSE).await;
        engine.send(&chunk(event)).await;
        read_until(&mut client, event).await;
    }
    assert_streams(&gateway, "1 open, 1 first parts, 2 parts, 0 ended").await;
    engine.send(LAST_CHUNK).await;
    wait_until_counted(&gateway, 200).await;
    assert_streams(&gateway, "0 open, 1 first parts, 2 parts, 1 ended").await;
    for (name, pauses) in [
        (format!("stream_first_part_seconds_sum{{{LABELS}}}"), 1.0),
        (r#"request_seconds_sum{pipeline="echo",revision="1"}"#.into(), 1.0),
        (format!("stream_seconds_sum{{{LABELS}}}"), 2.0),
    ] {
        let seconds = gateway.metric(&format!("mosec_gateway_{name}")).await;
        assert_eq!((seconds / LONG_PAUSE.as_secs_f64()).floor(), pauses, "{name}");
    }
    assert_eq!(rollout_counts(&gateway), [1, 0, 1]);
}

#[tokio::test]
async fn a_response_with_a_length_counts_by_its_status_and_is_no_stream() {
    for (status, expected) in [
        (200, [1, 0, 0]),
        (404, [1, 0, 0]),
        (408, [1, 1, 0]),
        (429, [0, 0, 0]),
        (502, [1, 1, 0]),
    ] {
        let gateway = start_gateway(Config::default()).await;
        let response = format!("HTTP/1.1 {status} X\r\ncontent-length: 1\r\n\r\na");
        let _ends = open_stream(&gateway, REQUEST, &response).await;
        wait_until_counted(&gateway, status).await;
        assert_eq!(rollout_counts(&gateway), expected, "{status}");
        assert_streams(&gateway, "0 open, 0 first parts, 0 parts, 0 ended").await;
    }
}

#[tokio::test]
async fn a_trailer_reports_an_error_only_to_the_gateway() {
    for (trailer, status, errors, end) in [
        ("mosec-status: 500", 500, 1, LAST_CHUNK),
        ("mosec-status: 422", 422, 0, LAST_CHUNK),
        ("x-sum: 1", 200, 0, "0\r\nx-sum: 1\r\n\r\n"),
    ] {
        let gateway = start_gateway(Config::default()).await;
        let (mut client, mut engine) = open_stream(&gateway, REQUEST, STREAM_HEAD).await;
        engine.send(&format!("0\r\n{trailer}\r\n\r\n")).await;
        assert_eq!(read_until(&mut client, "\r\n\r\n").await, end);
        wait_until_counted(&gateway, status).await;
        assert_eq!(rollout_counts(&gateway), [1, errors, 0], "{trailer}");
    }
}

#[tokio::test]
async fn a_stream_ends_if_its_client_disconnects() {
    let gateway = start_gateway(Config::default()).await;
    let (client, _engine) = open_stream(&gateway, REQUEST, STREAM_HEAD).await;
    drop(client);
    wait_until_counted(&gateway, 499).await;
    assert_streams(&gateway, "0 open, 0 first parts, 0 parts, 1 ended").await;
}

#[tokio::test]
async fn a_client_gets_everything_before_a_break() {
    for chunks in [String::new(), chunk("a"), chunk("a").repeat(50)] {
        let gateway = start_gateway(Config::default()).await;
        let mut client = connect_and_send(&gateway, REQUEST).await;
        let mut engine = TestEngine::accept(&gateway).await;
        engine.break_after(&chunks).await;
        assert_starts_with(&read_until(&mut client, "\r\n\r\n").await, "HTTP/1.1 200");
        assert_eq!(read_to_end(&mut client).await, chunks);
        wait_until_counted(&gateway, 503).await;
        assert_eq!(rollout_counts(&gateway), [1, 1, 0]);
    }
}

#[tokio::test]
async fn a_slow_http2_client_gets_everything_before_a_break() {
    const BYTES: usize = 2000;
    let gateway = start_gateway(Config::default()).await;
    let mut sender = connect_with_window(gateway.address, 1000).await;
    let response = sender.send_request(hyper::Request::get("http://x/v1").body(body("")).unwrap());
    let mut engine = TestEngine::accept(&gateway).await;
    engine.break_after(&chunk(&"a".repeat(BYTES))).await;
    wait_until_counted(&gateway, 503).await;
    advance_clock(Duration::from_secs(1)).await;
    let mut response = within("head", response).await.unwrap();
    let mut received = 0;
    while let Ok(frame) = within("data", response.frame())
        .await
        .expect("the stream is reset")
    {
        received += frame.into_data().unwrap().len();
    }
    assert_eq!(received, BYTES);
}

#[tokio::test]
async fn a_websocket_is_a_stream() {
    let gateway = start_gateway(Config::default()).await;
    let (client, _engine) = open_websocket(&gateway).await;
    assert_streams(&gateway, "1 open, 1 first parts, 2 parts, 0 ended").await;
    drop(client);
    wait_until_counted(&gateway, 101).await;
    assert_streams(&gateway, "0 open, 1 first parts, 2 parts, 1 ended").await;
}

#[tokio::test]
async fn a_websocket_counts_against_the_limit_of_connections() {
    let gateway = start_gateway(config_with(|config| config.max_connections = 1)).await;
    let (client, _engine) = open_websocket(&gateway).await;
    assert!(get_root(&gateway).await.ends_with("too many connections"));
    drop(client);
    eventually("a connection is accepted", async || {
        get_root(&gateway).await.starts_with("HTTP/1.1 200")
    })
    .await;
}

#[tokio::test]
async fn a_stalled_upload_ends_after_the_idle_timeout() {
    for has_engine in [true, false] {
        let gateway = start_gateway(Config::default()).await;
        let mut client = connect_and_send(&gateway, HALF_UPLOAD).await;
        let (_engine, _batch);
        if has_engine {
            _engine = TestEngine::accept(&gateway).await;
        } else {
            _batch = gateway.next_batch().await;
        }
        // During this request, the gateway reads the start of the body.
        assert_eq!(gateway.requests_in_flight().await, 1.0);
        advance_clock(LONG_PAUSE).await;
        let head = read_until(&mut client, "\r\n\r\n").await;
        assert_starts_with(&head, "HTTP/1.1 400");
    }
}

#[tokio::test]
async fn data_that_arrives_with_the_head_counts_against_the_memory_for_uploads() {
    const KIB: u32 = 1024;
    let gateway = start_gateway(Config {
        max_body_bytes: (4 * KIB).into(),
        body_memory_wait: Duration::from_millis(10),
        ..Default::default()
    })
    .await;
    // The frames are written by hand, so that they all arrive together.
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    };
    let (data, headers, settings, end_headers) = (0, 1, 4, 4);
    let post_to_v1 = b"\x83\x86\x04\x03/v1\x01\x01x";
    let mut frames = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    frames.extend(frame(settings, 0, 0, b""));
    for stream in [1, 3, 5, 7] {
        frames.extend(frame(headers, end_headers, stream, post_to_v1));
        frames.extend(frame(data, 0, stream, &[0; 1000]));
    }
    let _client = connect_and_send(&gateway, &frames).await;
    eventually("one request is rejected", async || {
        let rejected = r#"mosec_gateway_rejected_total{pipeline="echo",reason="body_memory"}"#;
        gateway.metric(rejected).await == 1.0
    })
    .await;
    gateway.wait_for_body_bytes(f64::from(3 * KIB)).await;
}

#[tokio::test]
async fn an_upload_may_pause_after_the_response_has_begun() {
    let gateway = start_gateway(Config::default()).await;
    let (mut client, mut engine) = open_stream(&gateway, HALF_UPLOAD, STREAM_HEAD).await;
    advance_clock(LONG_PAUSE).await;
    assert_eq!(gateway.requests_in_flight().await, 1.0);
    client.write_all(b"b").await.unwrap();
    read_until(&mut engine.stream, "ab").await;
}

#[tokio::test]
async fn trailers_of_a_request_that_has_waited_reach_the_engine() {
    let gateway = start_gateway(Config::default()).await;
    let head = "POST /v1 HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\ntrailer: x-sum\r\n\r\n";
    let body = "1\r\na\r\n0\r\nx-sum: 1\r\n\r\n";
    let _client = connect_and_send(&gateway, format!("{head}{body}").as_bytes()).await;
    eventually("the body is read", async || gateway.body_bytes().await > 0.0).await;
    let mut engine = TestEngine::accept(&gateway).await;
    assert_eq!(read_until(&mut engine.stream, "\r\n\r\n").await, body);
}

#[tokio::test]
async fn a_slash_at_the_end_of_strip_is_ignored() {
    let gateway = start_gateway(Config::default()).await;
    let (_client, engine) = open_stream(&gateway, REQUEST, STREAM_HEAD).await;
    assert!(engine.head.starts_with("GET / HTTP"), "{}", engine.head);
}

#[tokio::test]
async fn a_drain_waits_for_streams_of_a_removed_revision() {
    let gateway = start_gateway(Config::default()).await;
    let (mut client, mut engine) = open_stream(&gateway, REQUEST, STREAM_HEAD).await;
    gateway.topology.send_replace(topology(2, Vec::new()));
    eventually("the metrics are removed", async || {
        !gateway.metrics_page().await.contains("mosec_gateway_stream")
    })
    .await;
    gateway.stop.cancel();
    gateway.wait_until_draining().await;
    advance_clock(LONG_PAUSE).await;
    assert_eq!(gateway.requests_in_flight().await, 1.0);
    engine.send(LAST_CHUNK).await;
    read_until(&mut client, LAST_CHUNK).await;
    wait_until_stopped(gateway.running).await;
}

#[tokio::test]
async fn the_route_of_an_engine_has_no_operation_in_the_openapi_document() {
    let gateway = start_gateway(Config::default()).await;
    let response = gateway.get(Version::Http1, "/openapi/metadata.json").await;
    let document: serde_json::Value = serde_json::from_str(response.text()).unwrap();
    let route = &document["paths"]["/v1"];
    assert!(
        route["description"].is_string() && route["post"].is_null(),
        "{route}"
    );
}

#[tokio::test]
async fn requests_that_wait_for_their_own_replica_are_no_load_for_autoscaling() {
    let mut engine = EngineSpec::new("serve {socket}");
    engine.sticky_responses = true;
    let spec = PipelineSpec {
        stages: vec![StageSpec {
            max_replicas: Some(9),
            ..StageSpec::with_engine("engine", engine)
        }],
        routes: vec![RouteSpec {
            path: "/v1".into(),
            stages: vec![StageIndex(0)],
            ..RouteSpec::default()
        }],
        timeout: LONG_PAUSE,
        ..spec()
    };
    let mut placed = deployment(1, spec, Phase::Serving);
    placed.placements = vec![Placement {
        stage: StageIndex(0),
        replica: ReplicaId(1),
        node: "a".parse().unwrap(),
        gpus: Vec::new(),
        rank: None,
    }];
    let gateway = TestGateway::with_config(Config::default(), topology(1, vec![placed])).await;
    gateway.add_replica(key(1, 0)).await;
    let pinned = b"GET /v1/responses/resp_a-mosec-1-0-1 HTTP/1.1\r\nhost: x\r\n\r\n";
    let _served = open_stream(&gateway, pinned, STREAM_HEAD).await;
    let _waiting = [
        connect_and_send(&gateway, pinned).await,
        connect_and_send(&gateway, REQUEST).await,
    ];
    gateway.wait_until_in_flight(3).await;
    gateway.registry.sample_loads();
    advance_clock(Duration::from_secs(20)).await;
    assert_eq!(format!("{:.0}", gateway.registry.sample_loads()[0].open), "2");
}
