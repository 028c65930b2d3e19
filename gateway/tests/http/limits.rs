//! Limits for connections, bodies, memory and slow clients, and requests whose revision is removed while
//! their body arrives.

use std::time::Duration;

use bytes::Bytes;
use mosec_gateway::Config;
use mosec_types::topology::{Deployment, Phase};
use mosec_types::{ErrorCode, PipelineSpec};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use crate::client::{HTTP_VERSIONS, Version};
use crate::harness::{
    Credit, ONE_REPLICA, TestGateway, config_with, deployment, eventually, key, payload_text, respond,
    serving, single_request, spec, spec_with, topology, wait_until_cancelled, within,
};
use crate::raw_client::{
    INCOMPLETE_POST, assert_contains, assert_ends_with, assert_starts_with, connect_and_send, get_root,
    read_to_end, read_until, start_post,
};

const SHORT: Duration = Duration::from_millis(50);

async fn start_gateway(config: Config, spec: PipelineSpec) -> TestGateway {
    let config = Config {
        replica_grace: SHORT,
        ..config
    };
    let gateway = TestGateway::with_config(config, serving(spec)).await;
    gateway.add_replica(key(1, 0)).await;
    gateway
}

/// Fills the queue of `/inference`, whose capacity must be 1. Returns the request that is being processed.
async fn fill_queue(gateway: &TestGateway) -> (mosec_dispatch::Request, Credit) {
    drop(gateway.post(Version::Http1, "1"));
    let running = gateway.next_request().await;
    drop(gateway.post(Version::Http1, "2"));
    gateway.wait_until_queued(1).await;
    running
}

fn spec_with_body_limit(max_request_bytes: u64) -> PipelineSpec {
    spec_with(|spec| spec.max_request_bytes = max_request_bytes)
}

fn spec_with_capacity_of_one() -> PipelineSpec {
    PipelineSpec {
        capacity: 1,
        max_request_bytes: 1 << 20,
        ..spec()
    }
}

#[tokio::test]
async fn a_connection_without_a_complete_request_head_is_closed() {
    let config = config_with(|config| config.head_timeout = SHORT);
    let gateway = start_gateway(config, spec()).await;
    for sent in [
        "",
        // A part of the preface of HTTP/2.
        "PRI * HT",
        // A part of a head.
        "POST /inference HTTP/1.1\r\nhos",
        // An HTTP/2 connection without a request.
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
    ] {
        let mut stream = connect_and_send(&gateway, sent.as_bytes()).await;
        let response = read_to_end(&mut stream).await;
        assert!(!response.contains("200 OK"), "{sent:?}: {response}");
    }
}

#[tokio::test]
async fn a_connection_is_closed_when_it_is_idle_but_not_during_a_request() {
    let config = config_with(|config| config.idle_timeout = SHORT * 4);
    let gateway = start_gateway(config, spec()).await;
    for version in HTTP_VERSIONS {
        let mut client = gateway.client(version).await;
        let (result, ()) = tokio::join!(client.post("/inference", "1"), async {
            let (request, _credit) = gateway.next_request().await;
            tokio::time::sleep(SHORT * 8).await;
            respond(request, ErrorCode::Ok, "late");
        });
        assert_eq!(result.text(), "late", "{version:?}");
        let end = format!("end of the {version:?} connection");
        within(&end, client.wait_until_closed()).await;
    }
}

#[tokio::test]
async fn connections_beyond_the_limit_are_rejected_with_503() {
    let config = config_with(|config| config.max_connections = 2);
    let gateway = start_gateway(config, spec()).await;
    let mut first = gateway.client(Version::Http1).await;
    let mut second = gateway.client(Version::Http2).await;
    for client in [&mut first, &mut second] {
        assert_eq!(client.get("/").await.status, 200);
    }
    let mut third = connect_and_send(&gateway, b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await;
    let rejected = read_to_end(&mut third).await;
    assert_starts_with(&rejected, "HTTP/1.1 503 Service Unavailable\r\n");
    assert_contains(&rejected, "\r\nretry-after: 1\r\nconnection: close\r\n");
    assert_ends_with(&rejected, "\r\n\r\ntoo many connections");

    drop(first);
    eventually("a new connection is accepted", async || {
        get_root(&gateway).await.starts_with("HTTP/1.1 200 OK\r\n")
    })
    .await;
    // This uses the existing connection, because a new one would be counted, too.
    let metrics = second.get("/metrics").await;
    let metric = |name: &str| {
        let value = metrics
            .text()
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.unwrap().parse::<u32>().unwrap()
    };
    assert_eq!(metric("mosec_gateway_connections"), 1);
    assert!(metric("mosec_gateway_connections_rejected_total") >= 1);
}

#[tokio::test]
async fn a_request_head_above_the_limit_is_rejected() {
    let gateway = start_gateway(Config::default(), spec()).await;
    let head = format!("GET / HTTP/1.1\r\nhost: x\r\nx-long: {}", "x".repeat(65 * 1024));
    let mut stream = connect_and_send(&gateway, head.as_bytes()).await;
    let response = read_to_end(&mut stream).await;
    assert_starts_with(&response, "HTTP/1.1 431 ");
}

#[tokio::test]
async fn the_limits_of_a_complete_head_are_64_kib_and_100_headers() {
    let gateway = start_gateway(Config::default(), spec()).await;
    let long = |bytes| format!("x-long: {}\r\n", "x".repeat(bytes));
    let many = |count: usize| "x-short: x\r\n".repeat(count - 2);
    for (headers, status) in [
        (long(65_000), 200),
        (long(65_600), 431),
        (many(100), 200),
        (many(101), 431),
    ] {
        let head = format!("GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{headers}\r\n");
        let mut stream = connect_and_send(&gateway, head.as_bytes()).await;
        let response = read_until(&mut stream, "\r\n\r\n").await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{}: {response}",
            head.len()
        );
    }
}

#[tokio::test]
async fn a_request_for_a_full_queue_is_rejected_before_its_body_arrives() {
    let gateway = start_gateway(Config::default(), spec_with_capacity_of_one()).await;
    let _running = fill_queue(&gateway).await;
    // With this header, the client waits for a response before it sends the body.
    let mut stream = start_post(&gateway, "expect: 100-continue\r\ncontent-length: 9000\r\n\r\n").await;
    let rejected = read_until(&mut stream, "task queue is full").await;
    assert_starts_with(&rejected, "HTTP/1.1 429 Too Many Requests\r\n");

    // A client that has started to send the body can finish, and use the connection again.
    let mut stream = start_post(&gateway, "content-length: 9000\r\n\r\n123").await;
    let rejected_requests =
        "mosec_dispatch_rejected_total{pipeline=\"echo\",reason=\"queue_full\",stage=\"Echo_1\"}";
    gateway.wait_for_metric(rejected_requests, 2.0).await;
    stream.write_all(&[b'x'; 8997]).await.unwrap();
    let rejected = read_until(&mut stream, "task queue is full").await;
    assert_starts_with(&rejected, "HTTP/1.1 429 ");
    stream
        .write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
        .await
        .unwrap();
    read_until(&mut stream, "MOSEC service").await;
}

#[tokio::test]
async fn a_full_queue_does_not_affect_empty_and_too_large_bodies() {
    let gateway = start_gateway(Config::default(), spec_with_capacity_of_one()).await;
    let _running = fill_queue(&gateway).await;
    for (head, expected) in [
        ("content-length: 0\r\n\r\n", "no data provided"),
        ("transfer-encoding: chunked\r\n\r\n0\r\n\r\n", "no data provided"),
        (
            "content-length: 1048577\r\nexpect: 100-continue\r\n\r\n",
            "request body is too large",
        ),
    ] {
        let mut stream = start_post(&gateway, head).await;
        let response = read_until(&mut stream, expected).await;
        assert!(!response.contains("100 Continue"), "{response}");
    }
    // The end of this empty body arrives later than the head.
    let mut stream = start_post(&gateway, "transfer-encoding: chunked\r\n\r\n").await;
    gateway.wait_until_in_flight(3).await;
    stream.write_all(b"0\r\n\r\n").await.unwrap();
    read_until(&mut stream, "no data provided").await;
}

#[tokio::test]
async fn a_request_with_an_expect_header_gets_100_continue() {
    let gateway = start_gateway(Config::default(), spec()).await;
    let mut stream = start_post(&gateway, "expect: 100-continue\r\ncontent-length: 3\r\n\r\n").await;
    read_until(&mut stream, "HTTP/1.1 100 Continue\r\n\r\n").await;
    stream.write_all(b"abc").await.unwrap();
    let (request, _credit) = gateway.next_request().await;
    assert_eq!(payload_text(&request), "abc");
    respond(request, ErrorCode::Ok, "done");
    read_until(&mut stream, "done").await;
}

#[tokio::test]
async fn a_client_can_read_the_error_after_it_has_sent_a_too_large_body() {
    let gateway = start_gateway(Config::default(), spec()).await;
    for has_content_length in [true, false] {
        let head = if has_content_length {
            format!("content-length: {}\r\n\r\n", 4 << 20)
        } else {
            format!("transfer-encoding: chunked\r\n\r\n{:x}\r\n", 4 << 20)
        };
        let mut stream = start_post(&gateway, &head).await;
        // Like many clients, this one sends the complete body before it reads the response.
        stream.write_all(&vec![b'x'; 4 << 20]).await.unwrap();
        if !has_content_length {
            stream.write_all(b"\r\n0\r\n\r\n").await.unwrap();
        }
        let response = read_until(&mut stream, "request body is too large").await;
        assert_starts_with(&response, "HTTP/1.1 413 ");
    }
}

#[tokio::test]
async fn a_body_with_invalid_chunked_encoding_is_rejected_with_400() {
    let gateway = start_gateway(Config::default(), spec()).await;
    let mut stream = start_post(&gateway, "transfer-encoding: chunked\r\n\r\n3\r\nabc\r\nZZ\r\n").await;
    let response = read_to_end(&mut stream).await;
    assert_starts_with(&response, "HTTP/1.1 400 Bad Request\r\n");
    assert_ends_with(&response, "\r\n\r\nrequest body could not be read");
    let name = "mosec_service_throughput_total{code=\"400\",endpoint=\"/inference\"}";
    assert_eq!(gateway.metric(name).await, 1.0);
}

#[tokio::test]
async fn a_body_that_stalls_is_rejected_with_400() {
    let config = config_with(|config| config.body_idle_timeout = SHORT);
    let gateway = start_gateway(config, spec()).await;
    let mut stalled = connect_and_send(&gateway, INCOMPLETE_POST).await;
    let response = read_to_end(&mut stalled).await;
    assert_starts_with(&response, "HTTP/1.1 400 Bad Request\r\n");
}

#[tokio::test]
async fn bodies_are_rejected_if_there_is_not_enough_memory() {
    let config = Config {
        max_body_bytes: 4096,
        body_memory_wait: SHORT,
        ..Default::default()
    };
    let gateway = start_gateway(config, spec_with_body_limit(1 << 20)).await;
    for version in HTTP_VERSIONS {
        // This body is larger than the total memory, so it uses all of it until its request has a response.
        let mut client = gateway.client(version).await;
        let large = Bytes::from(vec![b'x'; 100_000]);
        let (result, ()) = tokio::join!(client.post("/inference", large), async {
            let (request, _credit) = gateway.next_request().await;
            assert_eq!(request.payload.len(), 100_000);
            assert_eq!(gateway.body_bytes().await, 4096.0);
            let rejected = gateway.post(version, "small").await.unwrap();
            rejected.assert_text(503, "too many request bodies in memory");
            assert_eq!(rejected.header("retry-after"), Some("1"));
            respond(request, ErrorCode::Ok, "large");
        });
        assert_eq!(result.text(), "large");
        gateway.wait_for_body_bytes(0.0).await;
    }
}

#[tokio::test]
async fn a_body_uses_memory_while_a_worker_has_it_even_if_its_client_disconnects() {
    let gateway = start_gateway(Config::default(), spec()).await;
    for version in HTTP_VERSIONS {
        let client = gateway.post(version, "1");
        let (request, _credit) = gateway.next_request().await;
        client.abort();
        wait_until_cancelled(&request).await;
        assert!(gateway.body_bytes().await > 0.0);
        respond(request, ErrorCode::Ok, "too late");
        assert_eq!(gateway.body_bytes().await, 0.0);
    }
}

#[tokio::test]
async fn a_complete_body_of_undeclared_length_keeps_only_the_memory_that_it_needs() {
    let gateway = start_gateway(Config::default(), spec_with_body_limit(1 << 20)).await;
    let mut stream = start_post(
        &gateway,
        "transfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
    )
    .await;
    let (request, _credit) = gateway.next_request().await;
    assert_eq!(payload_text(&request), "abc");
    assert_eq!(gateway.body_bytes().await, 1024.0);
    respond(request, ErrorCode::Ok, "done");
    read_until(&mut stream, "done").await;
}

#[tokio::test]
async fn a_rejected_body_uses_no_memory_while_its_rest_is_discarded() {
    let gateway = start_gateway(Config::default(), spec_with_body_limit(1 << 20)).await;
    let mut stream = start_post(&gateway, "transfer-encoding: chunked\r\n\r\n1\r\nx\r\n").await;
    eventually("the body uses memory", async || gateway.body_bytes().await > 0.0).await;
    // With this chunk, the body is too large. The gateway waits for its end for a second before it responds.
    stream.write_all(b"100000\r\n").await.unwrap();
    stream.write_all(&vec![b'x'; 1 << 20]).await.unwrap();
    tokio::select! {
        biased;
        response = read_until(&mut stream, "request body is too large") => {
            panic!("the body used memory until the response: {response}")
        }
        () = gateway.wait_for_body_bytes(0.0)=> {}
    }
}

#[tokio::test]
async fn bodies_that_were_only_declared_reserve_at_most_half_of_the_memory() {
    let config = config_with(|config| config.max_body_bytes = 8 << 20);
    let gateway = start_gateway(config, spec_with_body_limit(4 << 20)).await;
    let mut clients = Vec::new();
    for reserved_kib in [3072_u32, 3072 + 256, 3072 + 512] {
        let rest = format!("content-length: {}\r\n\r\nx", 3 << 20);
        clients.push(start_post(&gateway, &rest).await);
        gateway.wait_for_body_bytes(f64::from(reserved_kib << 10)).await;
    }
}

#[tokio::test]
async fn the_connection_of_a_client_that_does_not_read_is_closed() {
    let config = config_with(|config| config.write_timeout = Duration::from_millis(500));
    let gateway = start_gateway(config, spec()).await;
    let mut stream = start_post(&gateway, "content-length: 1\r\n\r\n1").await;
    gateway
        .respond_to_next(ErrorCode::Ok, &"x".repeat(32 << 20))
        .await;
    eventually("only the connection that reads this metric is open", async || {
        gateway.metric("mosec_gateway_connections").await == 1.0
    })
    .await;
    assert!(read_to_end(&mut stream).await.len() < 32 << 20);
}

/// Sends one half of a request's body, then replaces the topology with one that only has `deployment`.
async fn replace_topology_during_body(gateway: &TestGateway, deployment: Deployment) -> TcpStream {
    let stream = start_post(gateway, "content-length: 6\r\n\r\n123").await;
    gateway.wait_until_in_flight(1).await;
    gateway.set_topology(topology(2, vec![deployment]));
    eventually("the dispatcher of revision 1 was removed", async || {
        gateway.registry.dispatcher(key(1, 0)).is_none()
    })
    .await;
    stream
}

#[tokio::test]
async fn a_request_moves_to_the_new_revision_if_its_own_is_removed_while_its_body_arrives() {
    let gateway = start_gateway(Config::default(), spec()).await;
    let successor = deployment(2, spec(), Phase::Serving);
    let mut stream = replace_topology_during_body(&gateway, successor).await;
    gateway.set_window(key(2, 0), ONE_REPLICA);
    stream.write_all(b"456").await.unwrap();
    let batch = gateway.next_batch().await;
    assert_eq!(batch.stage, key(2, 0));
    let (request, _credit) = single_request(batch);
    assert_eq!(payload_text(&request), "123456");
    respond(request, ErrorCode::Ok, "new");
    read_until(&mut stream, "new").await;
}

#[tokio::test]
async fn a_request_counts_as_rejected_if_its_revision_retires_without_a_successor() {
    let gateway = start_gateway(Config::default(), spec()).await;
    // The revision is still in the topology, so it still has metrics.
    let retiring = deployment(1, spec(), Phase::Retiring);
    let mut stream = replace_topology_during_body(&gateway, retiring).await;
    stream.write_all(b"456").await.unwrap();
    let response = read_until(&mut stream, "\r\n\r\n").await;
    assert_starts_with(&response, "HTTP/1.1 404 ");
    let labels = "pipeline=\"echo\",reason=\"unknown_route\"";
    let rejected = format!("mosec_gateway_rejected_total{{{labels}}}");
    assert_eq!(gateway.metric(&rejected).await, 1.0);
}

#[tokio::test]
async fn a_request_does_not_move_to_a_revision_that_does_not_accept_its_method() {
    let gateway = start_gateway(Config::default(), spec()).await;
    let only_get = spec_with(|spec| spec.routes[0].methods = vec!["GET".into()]);
    let successor = deployment(2, only_get, Phase::Serving);
    let mut stream = replace_topology_during_body(&gateway, successor).await;
    gateway.set_window(key(2, 0), ONE_REPLICA);
    stream.write_all(b"456").await.unwrap();
    read_until(&mut stream, "HTTP/1.1 503").await;
}
