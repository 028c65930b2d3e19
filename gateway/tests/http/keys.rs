//! API keys: which requests they admit, their limits, and what workers and engines see of them.

use std::sync::Arc;
use std::time::Duration;

use mosec_gateway::{Config, parse_key_list};
use mosec_types::spec::EngineSpec;
use mosec_types::topology::{Deployment, Phase};
use mosec_types::{ErrorCode, KeyPolicy, KeySet, PipelineSpec, RouteSpec, StageIndex, StageSpec, Topology};
use tokio::io::{AsyncWriteExt as _, duplex};
use tokio::time::Instant;

use crate::client::{HTTP_VERSIONS, Response, Version, body};
use crate::harness::{TestGateway, advance_clock, deployment, eventually, key, respond, spec, topology};
use crate::raw_client::{assert_starts_with, connect_and_send, read_until};

const APP: &str = "secret-of-the-app";
const OTHER: &str = "secret-of-another";
const END_OF_HEAD: &str = "\r\n\r\n";

/// Returns a pipeline that requires keys, with a route of each kind. The index of each route is that of its stage.
fn protected() -> PipelineSpec {
    let worker = |name: &str| StageSpec {
        name: name.into(),
        request_headers: vec!["authorization".into(), "x-user".into()],
        ..spec().stages.remove(0)
    };
    let stages = vec![
        worker("plain"),
        StageSpec {
            streaming: true,
            ..worker("events")
        },
        StageSpec {
            max_concurrency: Some(4),
            ..worker("generator")
        },
        StageSpec::with_engine("engine", EngineSpec::new("serve {socket}")),
    ];
    let route = |(index, path): (u16, &str)| RouteSpec {
        path: path.into(),
        stages: vec![StageIndex(index)],
        ..RouteSpec::default()
    };
    PipelineSpec {
        keys: KeyPolicy::Required,
        routes: (0..)
            .zip(["/inference", "/events", "/generator", "/v1"])
            .map(route)
            .collect(),
        stages,
        ..spec()
    }
}

/// Returns the keys `app`, with these limits, and `other`.
fn keys(limits: &str) -> KeySet {
    let list = format!("{APP} name=app {limits}, {OTHER} name=other");
    KeySet {
        keys: parse_key_list(&list).unwrap(),
        gateways: 1,
    }
}

async fn start(keys: KeySet) -> TestGateway {
    start_with(keys, vec![deployment(1, protected(), Phase::Serving)]).await
}

async fn start_with(keys: KeySet, deployments: Vec<Deployment>) -> TestGateway {
    let topology = Topology {
        version: 1,
        keys: Arc::new(keys),
        deployments,
        ..Topology::default()
    };
    let gateway = TestGateway::with_config(Config::default(), Arc::new(topology)).await;
    for stage in 0..4 {
        gateway.add_replica(key(1, stage)).await;
    }
    gateway
}

/// Sends a request without a body. If it is admitted, the gateway itself responds with status 200.
async fn probe(gateway: &TestGateway, secret: &str) -> Response {
    let mut client = gateway.client(Version::Http1).await;
    let header = [("authorization", &*format!("bearer {secret}"))];
    client.request_with("POST", "/inference", &header, body("")).await
}

async fn counted(gateway: &TestGateway, result: &str) -> f64 {
    let name = format!(r#"mosec_gateway_key_requests_total{{key="app",result="{result}"}}"#);
    gateway.metric(&name).await
}

#[tokio::test]
async fn keys_are_accepted_and_removed_in_each_header_while_other_values_pass() {
    let bearer = format!("Bearer {APP}");
    for policy in [KeyPolicy::Required, KeyPolicy::default()] {
        let mut spec = protected();
        let name_line = if policy == KeyPolicy::Required {
            "@key-name:app\n"
        } else {
            ""
        };
        spec.keys = policy;
        spec.routes[0].models = vec!["m".into()];
        spec.stages[0].request_headers = ["authorization", "x-api-key", "api-key"].map(Into::into).into();
        let gateway = start_with(keys(""), vec![deployment(1, spec, Phase::Serving)]).await;
        let mut client = gateway.client(Version::Http1).await;
        for (headers, expected) in [
            (
                [("x-api-key", APP), ("authorization", "Bearer own")],
                "authorization:Bearer own\n",
            ),
            (
                [("x-api-key", "own"), ("authorization", &bearer)],
                "x-api-key:own\n",
            ),
            ([("x-api-key", OTHER), ("authorization", &bearer)], ""),
            ([("api-key", APP), ("authorization", APP)], ""),
        ] {
            let response = client.request_with("POST", "/inference", &headers, body(r#"{"model":"m"}"#));
            let worker = async {
                let (request, _credit) = gateway.next_request().await;
                assert_eq!(request.headers, format!("{expected}{name_line}"));
                crate::harness::respond(request, mosec_types::ErrorCode::Ok, "");
            };
            tokio::join!(response, worker);
        }
    }
}

#[tokio::test]
async fn all_kinds_of_routes_reject_requests_without_a_valid_key() {
    let mut keys = keys("");
    keys.keys[0].expires_at_unix_ms = Some(1);
    keys.keys[1].expires_at_unix_ms = Some(u64::MAX);
    let gateway = start(keys).await;
    let invalid = r#"Bearer error="invalid_token""#;
    let cases = [
        (None, "Bearer", "an API key is required"),
        (Some(format!("Basic {OTHER}")), "Bearer", "an API key is required"),
        (
            Some(format!("Bearer {OTHER}x")),
            invalid,
            "the API key is not valid",
        ),
        (Some(format!("Bearer {APP}")), invalid, "the API key has expired"),
    ];
    for version in HTTP_VERSIONS {
        // A rejection leaves the connection usable.
        let mut client = gateway.client(version).await;
        for path in ["/inference", "/events", "/generator", "/v1", "/v1/chat"] {
            for (value, challenge, text) in &cases {
                let headers: Vec<_> = value.iter().map(|value| ("authorization", &**value)).collect();
                let response = client.request_with("POST", path, &headers, body("{}")).await;
                assert_eq!(response.status, 401, "{path} {value:?}");
                assert_eq!(response.header("www-authenticate"), Some(*challenge));
                let start = if path.starts_with("/v1") {
                    r#""message":""#
                } else {
                    ""
                };
                assert!(
                    response.text().contains(&format!("{start}{text}")),
                    "{response:?}"
                );
                assert!(response.header("x-request-id").is_some());
            }
        }
        assert_eq!(client.request("HEAD", "/v1", body("")).await.status, 401);
    }
    assert!(!gateway.has_batch());
    assert_eq!(probe(&gateway, OTHER).await.status, 200);
    assert_eq!(counted(&gateway, "expired").await, 10.0);
    let rejected = r#"mosec_gateway_rejected_total{pipeline="echo",reason="invalid_key"}"#;
    assert_eq!(gateway.metric(rejected).await, 42.0);
    assert_eq!(
        (gateway.request_counts)()[0].1.requests,
        0,
        "rollouts ignore rejections"
    );
}

#[tokio::test]
async fn a_rejected_client_is_not_asked_for_its_body() {
    let gateway = start(keys("")).await;
    for path in ["/inference", "/v1"] {
        let head =
            format!("POST {path} HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\nexpect: 100-continue\r\n\r\n");
        let mut client = connect_and_send(&gateway, head.as_bytes()).await;
        assert_starts_with(&read_until(&mut client, END_OF_HEAD).await, "HTTP/1.1 401");
    }
}

#[tokio::test]
async fn other_pipelines_stay_open_but_an_open_revision_of_the_same_pipeline_does_not() {
    let mut other = spec();
    other.name = "other".parse().unwrap();
    other.routes.remove(0);
    let canary = Deployment {
        weight: 0,
        ..deployment(2, protected(), Phase::Canary)
    };
    let open = PipelineSpec {
        keys: KeyPolicy::None,
        ..protected()
    };
    let deployments = vec![
        deployment(1, open, Phase::Serving),
        canary,
        deployment(3, other, Phase::Serving),
    ];
    let gateway = start_with(keys(""), deployments).await;
    let mut client = gateway.client(Version::Http1).await;
    assert_eq!(client.post("/inference", "").await.status, 401);
    assert_eq!(client.post("/text", "").await.status, 200);
}

#[tokio::test]
async fn route_is_public_only_if_all_revisions_agree() {
    let with_public = |count| {
        let mut spec = protected();
        spec.routes
            .iter_mut()
            .take(count)
            .for_each(|route| route.public = true);
        spec
    };
    let canary = Deployment {
        weight: 0,
        ..deployment(2, with_public(1), Phase::Canary)
    };
    let deployments = vec![deployment(1, with_public(2), Phase::Serving), canary];
    let gateway = start_with(keys(""), deployments).await;
    let mut client = gateway.client(Version::Http1).await;
    for (path, status) in [("/inference", 200), ("/events", 401), ("/generator", 401)] {
        assert_eq!(client.post(path, "").await.status, status, "{path}");
    }
}

#[tokio::test]
async fn the_rate_is_shared_by_gateways_and_survives_changes_of_other_keys() {
    let gateway = start(KeySet {
        gateways: 2,
        ..keys("rate=4/h")
    })
    .await;
    for _ in 0..2 {
        assert_eq!(probe(&gateway, APP).await.status, 200);
    }
    let response = probe(&gateway, APP).await;
    response.assert_text(429, "the API key has exceeded its rate: the limit is 4/h");
    let retry_after: u64 = response.header("retry-after").unwrap().parse().unwrap();
    assert!((1700..=1800).contains(&retry_after), "{retry_after}");
    assert_eq!(probe(&gateway, OTHER).await.status, 200);

    let delete_other =
        |topology: &mut Arc<Topology>| Arc::make_mut(&mut Arc::make_mut(topology).keys).keys.truncate(1);
    gateway.topology.send_modify(delete_other);
    eventually("the key is deleted", async || {
        probe(&gateway, OTHER).await.status == 401
    })
    .await;
    assert_eq!(probe(&gateway, APP).await.status, 429);
    advance_clock(Duration::from_secs(retry_after)).await;
    assert_eq!(probe(&gateway, APP).await.status, 200);
    assert_eq!(counted(&gateway, "accepted").await, 3.0);
    assert_eq!(counted(&gateway, "key_rate_limit").await, 2.0);
    let page = gateway.metrics_page().await;
    assert!(!page.contains(r#"key="other""#), "{page}");
}

#[tokio::test]
async fn requests_count_as_parallel_until_they_end_and_do_not_reveal_their_key() {
    const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\n\r\n";
    const BODY: &str = "content-length: 2\r\n\r\n{}";
    let stream = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
    let websocket = format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}");
    let gateway = start(keys("parallel=1")).await;
    for (target, rest, response) in [
        ("POST /inference", BODY, None),
        ("POST /events", BODY, None),
        ("POST /generator", BODY, Some(stream)),
        ("POST /v1/chat", BODY, Some(stream)),
        ("GET /v1/socket", UPGRADE, Some(&*websocket)),
    ] {
        let head =
            format!("{target} HTTP/1.1\r\nhost: x\r\nx-user: ann\r\nauthorization: Bearer {APP}\r\n{rest}");
        let mut client = connect_and_send(&gateway, head.as_bytes()).await;
        let (mut request, _credit) = gateway.next_request().await;
        let mut seen = format!("{:?}", request.headers);
        let (tunnel, mut engine) = duplex(1 << 16);
        if let Some(response) = response {
            request.connect(Box::new(tunnel), Instant::now());
            seen += &read_until(&mut engine, END_OF_HEAD).await;
            engine.write_all(response.as_bytes()).await.unwrap();
        }
        if target != "POST /inference" {
            read_until(&mut client, END_OF_HEAD).await;
        }
        assert!(seen.contains("ann") && !seen.contains(APP), "{target}: {seen}");

        let rejected = probe(&gateway, APP).await;
        let expected = format!("{}: the limit is 1", ErrorCode::KeyParallelLimit.text());
        assert_eq!(rejected.text(), expected, "{target}");
        assert_eq!(rejected.status, 429);
        rejected.assert_header("retry-after", Some("1"));
        assert_eq!(probe(&gateway, OTHER).await.status, 200);
        let parallel = r#"mosec_gateway_key_parallel_requests{key="app"}"#;
        assert_eq!(gateway.metric(parallel).await, 1.0);

        drop(client);
        eventually(target, async || probe(&gateway, APP).await.status == 200).await;
        assert_eq!(gateway.metric(parallel).await, 0.0);
        respond(request, ErrorCode::Cancelled, "");
    }
}

#[tokio::test]
async fn the_openapi_document_is_open_and_describes_the_key() {
    let gateway = start(keys("")).await;
    let response = gateway.get(Version::Http1, "/openapi/metadata.json").await;
    let document: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
    assert_eq!(
        document["components"]["securitySchemes"]["apiKey"]["scheme"],
        "bearer"
    );
    let operation = &document["paths"]["/inference"]["post"];
    assert_eq!(operation["security"], serde_json::json!([{"apiKey": []}]));
    assert!(operation["responses"]["401"].is_object());
}

#[tokio::test]
async fn request_without_a_key_does_not_move_to_a_revision_that_requires_one() {
    let open = PipelineSpec {
        keys: KeyPolicy::None,
        ..protected()
    };
    let gateway = start_with(keys(""), vec![deployment(1, open, Phase::Serving)]).await;
    let head = "POST /inference HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\n";
    let mut stream = connect_and_send(&gateway, head.as_bytes()).await;
    read_until(&mut stream, "100 Continue\r\n\r\n").await;
    gateway
        .topology
        .send_replace(topology(2, vec![deployment(2, protected(), Phase::Serving)]));
    gateway.add_replica(key(2, 0)).await;
    stream.write_all(b"{}").await.unwrap();
    read_until(&mut stream, "HTTP/1.1 503").await;
}

/// Returns the keys of [`keys`], with `app` limited to these pipelines.
fn limited_keys(limits: &str, pipelines: &str) -> KeySet {
    let mut keys = keys(limits);
    keys.keys[0].pipelines = Some(pipelines.parse().unwrap());
    keys
}

#[tokio::test]
async fn all_kinds_of_routes_reject_a_key_of_other_pipelines_without_using_its_limits() {
    let mut own = protected();
    own.name = "team-a-chat".parse().unwrap();
    own.routes.truncate(1);
    own.routes[0].path = "/chat".into();
    let canary = Deployment {
        weight: 50,
        ..deployment(2, protected(), Phase::Canary)
    };
    let deployments = vec![
        deployment(1, protected(), Phase::Serving),
        canary,
        deployment(3, own, Phase::Serving),
    ];
    let keys = limited_keys("rate=1/h parallel=1", "ech,echo2,team-a-*");
    let gateway = start_with(keys, deployments).await;
    let header = [("authorization", &*format!("Bearer {APP}"))];
    let paths = ["/inference", "/events", "/generator", "/v1/chat", "/v1/../chat"];
    for version in HTTP_VERSIONS {
        let mut client = gateway.client(version).await;
        for path in paths {
            let response = client.request_with("POST", path, &header, body("{}")).await;
            assert_eq!(response.status, 403, "{path}");
            response.assert_header("www-authenticate", Some(r#"Bearer error="insufficient_scope""#));
            let text = response.text();
            assert!(
                text.contains("the API key is limited to other pipelines"),
                "{text}"
            );
            assert_eq!(
                text.contains(r#""code":"key_scope""#),
                path.starts_with("/v1"),
                "{text}"
            );
        }
    }
    for (target, rest) in [
        ("POST /inference", "content-length: 9\r\nexpect: 100-continue"),
        ("GET /v1/socket", "connection: upgrade\r\nupgrade: websocket"),
    ] {
        let head = format!("{target} HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {APP}\r\n{rest}\r\n\r\n");
        let mut client = connect_and_send(&gateway, head.as_bytes()).await;
        assert_starts_with(&read_until(&mut client, END_OF_HEAD).await, "HTTP/1.1 403");
    }
    assert!(!gateway.has_batch());
    assert_eq!(counted(&gateway, "key_scope").await, 12.0);
    let rejected = r#"mosec_gateway_rejected_total{pipeline="echo",reason="key_scope"}"#;
    assert_eq!(gateway.metric(rejected).await, 12.0);

    gateway.add_replica(key(3, 0)).await;
    let mut client = gateway.client(Version::Http1).await;
    for status in [200, 429] {
        let response = client.request_with("POST", "/chat", &header, body("")).await;
        assert_eq!(response.status, status);
    }
}

#[tokio::test]
async fn request_does_not_move_to_a_pipeline_for_which_its_key_was_not_checked() {
    let gateway = start(limited_keys("", "echo")).await;
    let head = format!(
        "POST /inference HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {APP}\r\nexpect: 100-continue\r\n\
         content-length: 2\r\n\r\n"
    );
    let mut stream = connect_and_send(&gateway, head.as_bytes()).await;
    read_until(&mut stream, "100 Continue\r\n\r\n").await;
    let mut other = protected();
    other.name = "other".parse().unwrap();
    gateway.topology.send_modify(|topology| {
        Arc::make_mut(topology).deployments = vec![deployment(2, other, Phase::Serving)];
    });
    gateway.add_replica(key(2, 0)).await;
    stream.write_all(b"{}").await.unwrap();
    read_until(&mut stream, "HTTP/1.1 503").await;
}
