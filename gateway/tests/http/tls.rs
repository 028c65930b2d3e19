//! TLS on the port for clients.

use std::sync::Arc;
use std::time::Duration;

use mosec_gateway::{Config, tls_provider};
use mosec_types::ErrorCode;
use rustls::{ClientConfig, RootCertStore};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::client::{Client, Version};
use crate::harness::{TestGateway, advance_clock, eventually, respond, spec, wait_until_stopped, within};
use crate::raw_client::{assert_ends_with, assert_starts_with, connect_and_send, read_to_end, read_until};

const HANDSHAKE_FAILURES: &str = "mosec_gateway_tls_handshake_failures_total";

type Pair = rcgen::CertifiedKey<rcgen::KeyPair>;

fn create_pair() -> Pair {
    rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap()
}

async fn start_gateway(pair: &Pair, flag: Option<&str>) -> (TestGateway, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("cert"), pair.cert.pem()).unwrap();
    std::fs::write(dir.path().join("key"), pair.signing_key.serialize_pem()).unwrap();
    let [cert, key] = ["cert", "key"].map(|name| format!("--tls-{name}={}", dir.path().join(name).display()));
    let mut flags = vec![cert.as_str(), key.as_str(), "--admin=127.0.0.1:0"];
    flags.extend(flag);
    (TestGateway::with_flags(&flags, spec()).await, dir)
}

/// Connects as a client that trusts only the certificate of `pair`.
async fn connect(
    gateway: &TestGateway,
    pair: &Pair,
    protocols: &[&str],
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(pair.cert.der().clone()).unwrap();
    let mut config = ClientConfig::builder_with_provider(tls_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    let stream = TcpStream::connect(gateway.address).await?;
    let handshake = TlsConnector::from(Arc::new(config)).connect("localhost".try_into().unwrap(), stream);
    within("handshake", handshake).await
}

#[tokio::test]
async fn clients_negotiate_http1_or_http2() {
    let pair = create_pair();
    let (gateway, _dir) = start_gateway(&pair, None).await;
    let large = "x".repeat(1 << 20);
    for (offered, version) in [
        (&["h2", "http/1.1"][..], Version::Http2),
        (&["http/1.1"], Version::Http1),
        (&[], Version::Http1),
    ] {
        let stream = connect(&gateway, &pair, offered).await.unwrap();
        assert_eq!(
            stream.get_ref().1.alpn_protocol(),
            offered.first().map(|name| name.as_bytes())
        );
        let mut client = Client::with_stream(stream, gateway.address, version).await;
        let worker = async { respond(gateway.next_request().await.0, ErrorCode::Ok, &large) };
        let (response, ()) = tokio::join!(client.post("/inference", "1"), worker);
        assert!(response.text() == large, "{version:?}");
    }
}

#[tokio::test]
async fn a_client_without_tls_is_told_to_use_it() {
    let (gateway, _dir) = start_gateway(&create_pair(), None).await;
    drop(connect_and_send(&gateway, b"").await);
    let response = read_to_end(&mut connect_and_send(&gateway, b"GET / HTTP/1.1\r\n\r\n").await).await;
    assert_starts_with(&response, "HTTP/1.1 426 ");
    assert_ends_with(&response, "use https:// instead of http://");
    gateway.wait_for_metric("mosec_gateway_connections", 0.0).await;
    assert_eq!(
        gateway.metric(HANDSHAKE_FAILURES).await,
        1.0,
        "a check of the port is no failure"
    );
}

#[tokio::test]
async fn an_unfinished_handshake_blocks_no_other_and_is_closed() {
    let pair = create_pair();
    let (gateway, _dir) = start_gateway(&pair, None).await;
    let mut silent = connect_and_send(&gateway, b"").await;
    let mut partial = connect_and_send(&gateway, &[22, 3, 1]).await;
    let _other = connect(&gateway, &pair, &[]).await.unwrap();
    advance_clock(Config::default().handshake_timeout + Duration::from_secs(1)).await;
    assert_eq!(read_to_end(&mut silent).await, "");
    assert_eq!(read_to_end(&mut partial).await, "");
    assert_eq!(gateway.metric(HANDSHAKE_FAILURES).await, 2.0);
    gateway.stop.cancel();
    wait_until_stopped(gateway.running).await;
}

#[tokio::test]
async fn a_rejected_client_gets_its_error_over_tls() {
    let pair = create_pair();
    let (gateway, _dir) = start_gateway(&pair, Some("--max-client-connections=1")).await;
    let _first = connect(&gateway, &pair, &[]).await.unwrap();
    let mut second = connect(&gateway, &pair, &["h2", "http/1.1"]).await.unwrap();
    assert_eq!(second.get_ref().1.alpn_protocol(), Some(&b"http/1.1"[..]));
    second.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    assert_starts_with(&read_until(&mut second, "address").await, "HTTP/1.1 429 ");
}

#[tokio::test]
async fn a_new_certificate_is_used_when_its_key_is_there() {
    let (old, new) = (create_pair(), create_pair());
    let (gateway, dir) = start_gateway(&old, None).await;
    let stream = connect(&gateway, &old, &[]).await.unwrap();
    let mut earlier = Client::with_stream(stream, gateway.address, Version::Http1).await;
    assert_eq!(earlier.get("/inference").await.status, 405);

    std::fs::write(dir.path().join("cert"), new.cert.pem()).unwrap();
    gateway
        .wait_for_metric("mosec_gateway_tls_reload_failures_total", 1.0)
        .await;
    connect(&gateway, &old, &[]).await.unwrap();

    std::fs::write(dir.path().join("key"), new.signing_key.serialize_pem()).unwrap();
    eventually("the new certificate is used", async || {
        connect(&gateway, &new, &[]).await.is_ok()
    })
    .await;
    connect(&gateway, &old, &[]).await.unwrap_err();
    assert_eq!(earlier.get("/inference").await.status, 405);
}
