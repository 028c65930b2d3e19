//! Limits for each client address. Clients connect from different loopback addresses.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use mosec_gateway::{Config, HttpOptions};
use mosec_types::ErrorCode;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

use crate::harness::{ONE_REPLICA, TestGateway, eventually, key, respond, serving, spec, spec_with, within};
use crate::raw_client::{assert_contains, assert_starts_with, read_to_end, read_until};

const GET: &str = "GET / HTTP/1.1\r\nhost: x\r\n\r\n";
const REJECTED_CONNECTIONS: &str = "mosec_gateway_client_connections_rejected_total";

/// Connects from `127.0.0.{host}` and sends `text`.
async fn send_from(gateway: &TestGateway, host: u8, text: &str) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, host], 0).into()).unwrap();
    let mut stream = socket.connect(gateway.address).await.unwrap();
    stream.write_all(text.as_bytes()).await.unwrap();
    stream
}

async fn status(stream: &mut TcpStream) -> u16 {
    read_until(stream, "\r\n\r\n").await[9..12].parse().unwrap()
}

/// Returns a request whose body is complete if it has two bytes.
fn post(forwarded_for: &str, body: &str) -> String {
    format!(
        "POST /inference HTTP/1.1\r\nhost: x\r\nx-forwarded-for: {forwarded_for}\r\ncontent-length: 2\r\n\r\n{body}"
    )
}

async fn wait_for_uploads(gateway: &TestGateway, count: f64) {
    gateway.wait_for_metric("mosec_gateway_uploads", count).await;
}

async fn assert_served(gateway: &TestGateway, client: &mut TcpStream) {
    respond(gateway.next_request().await.0, ErrorCode::Ok, "");
    assert_eq!(status(client).await, 200);
}

#[tokio::test]
async fn by_default_one_address_cannot_use_all_connections() {
    let config = Config {
        max_connections: 32,
        http: HttpOptions::from_flags(&["--admin=127.0.0.1:0"]).unwrap(),
        ..Default::default()
    };
    let gateway = TestGateway::with_config(config, serving(spec())).await;
    let (mut open, mut statuses) = (Vec::new(), Vec::new());
    for host in [&[2; 29][..], &[3; 5]].concat() {
        let mut client = send_from(&gateway, host, "GET /inference HTTP/1.1\r\nhost: x\r\n\r\n").await;
        statuses.push(status(&mut client).await);
        open.push(client);
    }
    assert_eq!(statuses, [&[405; 28][..], &[429], &[405; 4], &[503]].concat());
    // The admin port still works.
    assert_eq!(gateway.metric(REJECTED_CONNECTIONS).await, 1.0);
    let name = "mosec_gateway_connections_rejected_total";
    assert_eq!(gateway.metric(name).await, 1.0);
}

#[tokio::test]
async fn an_address_at_its_limit_can_connect_again_after_it_has_closed_a_connection() {
    let gateway = TestGateway::with_flags(&["--max-client-connections=1"], spec()).await;
    let mut first = send_from(&gateway, 2, GET).await;
    assert_eq!(status(&mut first).await, 200);
    let rejected = read_to_end(&mut send_from(&gateway, 2, GET).await).await;
    assert_starts_with(&rejected, "HTTP/1.1 429 Too Many Requests\r\n");
    assert_contains(
        &rejected,
        "\r\n\r\ntoo many connections from this address: the limit is ",
    );
    assert_eq!(status(&mut send_from(&gateway, 3, GET).await).await, 200);
    drop(first);
    eventually("a new connection is accepted", async || {
        status(&mut send_from(&gateway, 2, GET).await).await == 200
    })
    .await;
}

#[tokio::test]
async fn behind_a_trusted_proxy_a_stream_counts_as_a_connection_until_it_ends() {
    let spec = spec_with(|spec| spec.stages[0].streaming = true);
    let flags = ["--max-client-connections=1", "--trusted-proxies=127.0.0.1"];
    let gateway = TestGateway::with_flags(&flags, spec).await;
    let mut stream = send_from(&gateway, 1, &post("2001:db8::1", "{}")).await;
    assert_eq!(status(&mut stream).await, 200);
    let (request, _credit) = gateway.next_request().await;
    for (client, expected) in [("1.1.1.1, 2001:db8::2", 429), ("2001:db8:0:1::1", 200)] {
        let mut other = send_from(&gateway, 1, &post(client, "{}")).await;
        let head = read_until(&mut other, "\r\n\r\n").await;
        assert!(
            head.starts_with(&format!("HTTP/1.1 {expected} ")) && head.contains("x-request-id: "),
            "{head}"
        );
    }
    assert_eq!(gateway.metric(REJECTED_CONNECTIONS).await, 1.0);
    respond(request, ErrorCode::Ok, "");
    read_until(&mut stream, "0\r\n\r\n").await;
    let mut next = send_from(&gateway, 1, &post("2001:db8::1", "{}")).await;
    assert_eq!(
        status(&mut next).await,
        200,
        "the idle connection of the proxy does not count"
    );
}

#[tokio::test]
async fn only_bodies_that_have_not_arrived_count_as_uploads() {
    let flags = ["--max-client-uploads=1", "--trusted-proxies=127.0.0.3"];
    let gateway = TestGateway::with_flags(&flags, spec()).await;
    let mut slow = send_from(&gateway, 2, &post("1.1.1.1", "{")).await;
    wait_for_uploads(&gateway, 1.0).await;
    // Only the header of the proxy is believed.
    for (host, client) in [(2, "2.2.2.2"), (3, "127.0.0.2")] {
        let head = post(client, "").replace("\r\n\r\n", "\r\nexpect: 100-continue\r\n\r\n");
        assert_eq!(status(&mut send_from(&gateway, host, &head).await).await, 429);
    }
    let metrics = gateway.metrics_page().await;
    let mut counts = metrics.lines().filter(|line| line.contains(r#"code="429""#));
    assert!(
        counts.all(|line| line.ends_with(" 0")),
        "one client must not cause alerts"
    );
    assert_eq!(gateway.metric("mosec_gateway_uploads_rejected_total").await, 2.0);
    assert_served(
        &gateway,
        &mut send_from(&gateway, 2, &post("1.1.1.1", "{}")).await,
    )
    .await;

    let other = send_from(&gateway, 3, &post("2.2.2.2", "{")).await;
    wait_for_uploads(&gateway, 2.0).await;
    drop(other);
    slow.write_all(b"}").await.unwrap();
    wait_for_uploads(&gateway, 0.0).await;
    assert_served(&gateway, &mut slow).await;
}

#[tokio::test]
async fn the_streams_of_all_http2_connections_of_an_address_share_its_limit() {
    let gateway = TestGateway::with_flags(&["--max-client-uploads=10"], spec()).await;
    let mut responses = JoinSet::new();
    for _ in 0..3 {
        let stream = TokioIo::new(send_from(&gateway, 2, "").await);
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(connection);
        for _ in 0..8 {
            let never = StreamBody::new(stream::pending::<Result<Frame<Bytes>, Infallible>>());
            let request = hyper::Request::post("http://x/inference").body(never.boxed());
            responses.spawn(sender.send_request(request.unwrap()));
        }
    }
    for _ in 0..14 {
        let response = within("rejection", responses.join_next()).await;
        assert_eq!(response.unwrap().unwrap().unwrap().status(), 429);
    }
    wait_for_uploads(&gateway, 10.0).await;
}

#[tokio::test]
async fn by_default_the_uploads_of_one_address_cannot_use_all_memory() {
    const KIB: u32 = 1024;
    let config = Config {
        max_body_bytes: (128 * KIB).into(),
        body_memory_wait: Duration::from_millis(10),
        ..Default::default()
    };
    let spec = spec_with(|spec| spec.max_request_bytes = (2 * KIB).into());
    let gateway = TestGateway::with_config(config, serving(spec)).await;
    gateway.set_window(key(1, 0), ONE_REPLICA);
    // Each body reserves one KiB. The first 16 do not count against the 96 KiB.
    let mut uploads = Vec::new();
    for _ in 0..16 + 96 {
        uploads.push(send_from(&gateway, 2, &post("-", "{")).await);
    }
    gateway.wait_for_body_bytes(f64::from(112 * KIB)).await;
    let mut rejected = send_from(&gateway, 2, &post("-", "{")).await;
    assert_eq!(status(&mut rejected).await, 503);
    // The exception for the first uploads of an address ends at one KiB.
    let large = post("-", "{").replace("length: 2", "length: 1025");
    assert_eq!(status(&mut send_from(&gateway, 3, &large).await).await, 503);

    let mut other = send_from(&gateway, 3, &post("-", "{")).await;
    wait_for_uploads(&gateway, 113.0).await;
    other.write_all(b"}").await.unwrap();
    assert_served(&gateway, &mut other).await;

    drop(uploads.split_off(32));
    wait_for_uploads(&gateway, 32.0).await;
    let mut accepted = send_from(&gateway, 2, &post("-", "{")).await;
    wait_for_uploads(&gateway, 33.0).await;
    accepted.write_all(b"}").await.unwrap();
    assert_served(&gateway, &mut accepted).await;
}
