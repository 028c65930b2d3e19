//! Features of links over QUIC: authentication, protocol errors, limits, and recovery from failures.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mosec_link::frame::{DEFAULT_MAX_BODY_BYTES, Frame, FrameBuffer, FrameError};
use mosec_link::transport::{
    ALPN, CloseCode, Connection, LinkSettings, ListenerConfig, QuicConnector, QuicListener,
};
use mosec_link::{LinkError, LinkStats, Payload};
use mosec_tls::{ClusterCa, Identity, Role, client_config, server_config};
use mosec_types::{Incarnation, NodeId};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};

use crate::support::*;

pub(crate) fn loopback() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

pub(crate) fn agent_config(ca: &ClusterCa) -> ListenerConfig {
    ListenerConfig::new(ca.issue(Role::Agent, "node-1").unwrap(), INCARNATION)
}

/// Returns the listener of an agent, and its address.
fn bind(ca: &ClusterCa) -> (QuicListener, String) {
    let listener = QuicListener::bind(loopback(), agent_config(ca)).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// Starts an agent that accepts links and does nothing else. Returns its address.
fn listen(ca: &ClusterCa) -> String {
    let (listener, address) = bind(ca);
    tokio::spawn(async move {
        let mut connections = Vec::new();
        while let Some(connection) = listener.accept().await {
            connections.push(connection);
        }
    });
    address
}

async fn connect(identity: &Identity, address: &str) -> Result<Connection, LinkError> {
    let connector = QuicConnector::new(identity, LinkSettings::default()).unwrap();
    bounded(connector.connect(address, None)).await
}

/// Opens a connection whose streams the test writes.
pub(crate) async fn raw_connect(
    tls: rustls::ClientConfig,
    address: &str,
) -> Result<quinn::Connection, quinn::ConnectionError> {
    let crypto = QuicClientConfig::try_from(tls).unwrap();
    let config = quinn::ClientConfig::new(Arc::new(crypto));
    let endpoint = quinn::Endpoint::client(loopback()).unwrap();
    endpoint
        .connect_with(config, address.parse().unwrap(), Role::Agent.dns_name())
        .unwrap()
        .await
}

fn encode(frame: &Frame) -> Vec<u8> {
    let mut buffer = FrameBuffer::contiguous();
    frame.encode(frame.body_bytes(DEFAULT_MAX_BODY_BYTES).unwrap(), &mut buffer);
    buffer.into_chunks().concat()
}

#[tokio::test]
async fn only_gateways_and_agents_of_the_cluster_may_connect() {
    let (ca, other) = (ClusterCa::create().unwrap(), ClusterCa::create().unwrap());
    let address = listen(&ca);
    for role in [Role::Gateway, Role::Agent] {
        connect(&ca.issue(role, "peer").unwrap(), &address).await.unwrap();
    }
    let admin = ca.issue(Role::Admin, "alice").unwrap();
    let foreign = other.issue(Role::Gateway, "edge").unwrap();
    // This client trusts the agent, but has a certificate of another CA.
    let other_client = Identity::from_pem(ca.ca_pem(), foreign.cert_pem(), foreign.key_pem()).unwrap();
    for identity in [admin, foreign, other_client] {
        let rejected = connect(&identity, &address).await.unwrap_err();
        assert!(matches!(rejected, LinkError::Connect { .. }), "{rejected:?}");
    }
}

#[tokio::test]
async fn clients_without_a_certificate_are_rejected() {
    let ca = ClusterCa::create().unwrap();
    let address = listen(&ca);
    let mut roots = rustls::RootCertStore::empty();
    let pem = rustls_pki_types::pem::PemObject::from_pem_slice(ca.ca_pem().as_bytes());
    roots.add(pem.unwrap()).unwrap();
    #[expect(deprecated, reason = "all TLS libraries use the provider ring")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    tls.alpn_protocols = vec![ALPN.to_vec()];
    let rejected = bounded(async {
        let connection = raw_connect(tls, &address).await?;
        connection.accept_bi().await.map(drop)
    });
    let error = rejected.await.unwrap_err();
    assert!(
        matches!(error, quinn::ConnectionError::ConnectionClosed(_)),
        "{error:?}"
    );
}

#[tokio::test]
async fn both_ends_know_the_identity_of_the_other() {
    let pair = bounded(quic_pair(LinkSettings::default())).await;
    assert_eq!(pair.upstream.peer.to_string(), "agent/node-1");
    assert_eq!(pair.agent.peer.to_string(), "gateway/edge");
}

#[tokio::test]
async fn a_node_with_an_unexpected_name_is_rejected() {
    let ca = ClusterCa::create().unwrap();
    let address = listen(&ca);
    let gateway = ca.issue(Role::Gateway, "edge").unwrap();
    let connector = QuicConnector::new(gateway, LinkSettings::default()).unwrap();
    let expected = NodeId::new("node-2").unwrap();
    let rejected = bounded(connector.connect(&address, Some(&expected))).await;
    let wrong_peer = FrameError::WrongPeer {
        expected: "node-2".into(),
        found: "node-1".into(),
    };
    assert_eq!(rejected.unwrap_err(), LinkError::Protocol(wrong_peer));
}

#[tokio::test]
async fn connecting_fails_if_nothing_responds() {
    let ca = ClusterCa::create().unwrap();
    let settings = LinkSettings {
        connect_timeout: Duration::from_millis(200),
        ..LinkSettings::default()
    };
    let connector = QuicConnector::new(ca.issue(Role::Gateway, "edge").unwrap(), settings).unwrap();
    let silent = std::net::UdpSocket::bind(loopback()).unwrap();
    for address in [
        silent.local_addr().unwrap().to_string(),
        "not an address".to_owned(),
    ] {
        let error = bounded(connector.connect(&address, None)).await.unwrap_err();
        assert!(
            matches!(&error, LinkError::Connect { peer, .. } if *peer == address),
            "{error:?}"
        );
    }
}

/// Connects to an agent whose first frame is `greeting`. Returns the error, and the code with which the upstream closes the
/// connection.
async fn connect_to_agent_that_sends(greeting: Vec<u8>) -> (LinkError, Option<CloseCode>) {
    let is_version_2 = greeting[4] == 2;
    let ca = ClusterCa::create().unwrap();
    let identity = ca.issue(Role::Agent, "node-1").unwrap();
    let tls = server_config(&identity, &[Role::Gateway], ALPN).unwrap();
    let crypto = QuicServerConfig::try_from(tls).unwrap();
    let config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    let endpoint = quinn::Endpoint::server(config, loopback()).unwrap();
    let address = endpoint.local_addr().unwrap().to_string();
    let agent = async {
        let connection = endpoint.accept().await.unwrap().await.unwrap();
        let (mut stream, _receiver) = match is_version_2 {
            true => (connection.open_uni().await.unwrap(), None),
            false => connection
                .open_bi()
                .await
                .map(|(sender, receiver)| (sender, Some(receiver)))
                .unwrap(),
        };
        stream.write_all(&greeting).await.unwrap();
        match connection.closed().await {
            quinn::ConnectionError::ApplicationClosed(close) => CloseCode::from_wire(close.error_code),
            other => panic!("unexpected {other:?}"),
        }
    };
    let gateway = ca.issue(Role::Gateway, "edge").unwrap();
    let (connected, code) = bounded(async { tokio::join!(connect(&gateway, &address), agent) }).await;
    (connected.unwrap_err(), code)
}

#[tokio::test]
async fn an_agent_with_another_protocol_version_is_rejected_with_advice() {
    let mut hello = encode(&Frame::Hello {
        node: NodeId::new("node-1").unwrap(),
        incarnation: INCARNATION,
    });
    for version in [2, 7] {
        hello[4] = version;
        let (error, code) = connect_to_agent_that_sends(hello.clone()).await;
        assert_eq!(
            error.to_string(),
            format!(
                "peer violated the protocol: it uses version {version} of the link protocol, but this build uses 6: \
                 upgrade the older one"
            )
        );
        assert_eq!(code, Some(CloseCode::Protocol));
    }
}

#[tokio::test]
async fn an_agent_whose_first_frame_is_not_hello_is_rejected() {
    let (error, code) = connect_to_agent_that_sends(encode(&Frame::Heartbeat)).await;
    let unexpected = FrameError::Unexpected(Frame::Heartbeat.kind());
    assert_eq!(error, LinkError::Protocol(unexpected));
    assert_eq!(code, Some(CloseCode::Protocol));
}

#[tokio::test]
async fn malformed_frames_end_the_link() {
    let ca = ClusterCa::create().unwrap();
    let gateway = ca.issue(Role::Gateway, "edge").unwrap();
    let (listener, address) = bind(&ca);
    let valid = encode(&batch(1, [pattern(1, 3000)]));
    let http = b"GET / HTTP/1.1\r\nHost: node-1:7000\r\n\r\n";
    let too_large = FrameError::TooLarge {
        bytes: u32::MAX as usize,
        limit: DEFAULT_MAX_BODY_BYTES,
    };
    let with_payload_bytes = |bytes: u32| {
        let mut frame = valid.clone();
        frame[48..52].copy_from_slice(&bytes.to_le_bytes());
        frame
    };
    for (is_common_stream, bytes, expected) in [
        (true, http.to_vec(), FrameError::Magic(*b"GET ")),
        (true, valid[..100].to_vec(), FrameError::Truncated),
        (false, http.to_vec(), FrameError::Magic(*b"GET ")),
        (false, [&valid[..28], &[0xff; 4]].concat(), too_large),
        (false, Vec::new(), FrameError::Truncated),
        (false, valid[..32].to_vec(), FrameError::Truncated),
        (false, valid[..100].to_vec(), FrameError::Truncated),
        (false, [&valid[..], b"x"].concat(), FrameError::Trailing(1)),
        (false, with_payload_bytes(3001), FrameError::Truncated),
        (false, with_payload_bytes(2999), FrameError::Trailing(1)),
    ] {
        let result = bounded(async {
            let tls = client_config(&gateway, ALPN).unwrap();
            let (upstream, agent) = tokio::join!(raw_connect(tls, &address), listener.accept());
            let (upstream, mut agent) = (upstream.unwrap(), agent.unwrap());
            agent.receiver.use_arena(arena(1 << 20));
            let (mut common, _receiver) = upstream.accept_bi().await.unwrap();
            let mut separate = upstream.open_uni().await.unwrap();
            let stream = if is_common_stream {
                &mut common
            } else {
                &mut separate
            };
            stream.write_all(&bytes).await.unwrap();
            stream.finish().unwrap();
            agent.receiver.next().await
        });
        assert_eq!(result.await, Err(LinkError::Protocol(expected)));
    }
}

#[tokio::test]
async fn only_upstreams_with_the_newer_protocol_name_support_parts() {
    bounded(async {
        assert!(
            quic_pair(LinkSettings::default())
                .await
                .agent
                .sender
                .supports_parts()
        );
        let ca = ClusterCa::create().unwrap();
        let listener = QuicListener::bind(loopback(), agent_config(&ca)).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let tls = client_config(ca.issue(Role::Gateway, "edge").unwrap(), ALPN).unwrap();
        let (_upstream, agent) = tokio::join!(raw_connect(tls, &address), listener.accept());
        assert!(!agent.unwrap().sender.supports_parts());
    })
    .await;
}

#[tokio::test]
async fn large_payloads_are_stored_in_the_arena_while_half_of_it_is_free() {
    bounded(async {
        check_payloads_in_arena(quic_pair(LinkSettings::default()).await).await;
        check_payloads_in_arena(tcp_pair(LinkSettings::default()).await).await;
        check_payloads_in_arena(crate::without_udp::pair(LinkSettings::default()).await).await;
    })
    .await;
}

pub(crate) async fn check_payloads_in_arena(mut pair: Pair) {
    let arena = arena(1 << 20);
    pair.agent.receiver.use_arena(arena.clone());
    // The third payload needs a block of 512 KiB, but the first one already uses 128 KiB.
    let payloads = [100_000, 10, 300_000, 200_000].map(|bytes| pattern(1, bytes));
    let sent = batch(1, payloads);
    pair.upstream.sender.send(sent.clone()).unwrap();
    let received = next_frame(&mut pair.agent.receiver).await;
    assert!(received.as_ref() == Some(&sent), "the batch differs");
    let Some(Frame::Batch(batch)) = received else {
        panic!("expected a batch");
    };
    let is_in_arena = batch
        .items
        .iter()
        .map(|item| matches!(item.payload, Payload::Slice(_)));
    assert!(is_in_arena.eq([true, false, false, true]));
    assert_eq!(arena.stats().used_bytes, (128 + 256) << 10);
    drop(batch);
    assert_eq!(arena.stats().used_bytes, 0);
}

#[tokio::test]
async fn a_payload_that_does_not_arrive_completely_releases_its_memory() {
    bounded(async {
        let ca = ClusterCa::create().unwrap();
        let (listener, address) = bind(&ca);
        let tls = client_config(ca.issue(Role::Gateway, "edge").unwrap(), ALPN).unwrap();
        let (upstream, agent) = tokio::join!(raw_connect(tls, &address), listener.accept());
        let (upstream, mut agent) = (upstream.unwrap(), agent.unwrap());
        let arena = arena(1 << 20);
        agent.receiver.use_arena(arena.clone());
        let _common = upstream.accept_bi().await.unwrap();
        let mut stream = upstream.open_uni().await.unwrap();
        let frame = encode(&batch(1, [pattern(1, 100_000)]));
        stream.write_all(&frame[..50_000]).await.unwrap();
        // The agent reads the stream only while the test waits for the frame.
        while arena.stats().used_bytes == 0 {
            let next = tokio::time::timeout(Duration::from_millis(5), agent.receiver.next());
            assert!(next.await.is_err(), "the frame is incomplete");
        }
        assert!(agent.receiver.is_receiving());
        stream.reset(quinn::VarInt::from_u32(0)).unwrap();
        agent.receiver.next().await.unwrap_err();
        assert_eq!(arena.stats().used_bytes, 0);
    })
    .await;
}

#[tokio::test]
async fn small_frames_do_not_wait_behind_large_ones() {
    bounded_transfer(async {
        send_small_frame_after_large_ones(quic_pair(LinkSettings::default()).await).await;
        send_small_frame_after_large_ones(tcp_pair(LinkSettings::default()).await).await;
        send_small_frame_after_large_ones(crate::without_udp::pair(LinkSettings::default()).await).await;
    })
    .await;
}

async fn send_small_frame_after_large_ones(mut pair: Pair) {
    // An end receives fewer large frames at the same time.
    const LARGE_FRAMES: u64 = 24;
    for number in 0..LARGE_FRAMES {
        let large = batch(number, [pattern(number, 3 * 1024 * 1024)]);
        pair.upstream.sender.send(large).unwrap();
    }
    next_frame(&mut pair.agent.receiver).await.unwrap();
    let small = Frame::Cancel {
        batch: 1,
        items: vec![0],
    };
    pair.upstream.sender.send(small.clone()).unwrap();
    let mut large_frames = 1;
    while next_frame(&mut pair.agent.receiver).await.unwrap() != small {
        large_frames += 1;
    }
    assert!(large_frames < LARGE_FRAMES, "the small frame is the last one");
}

/// More data would wait in the receive buffer of the agent, or be lost.
#[tokio::test]
async fn the_data_in_transit_on_loopback_is_limited() {
    const FRAMES: u64 = 8;
    bounded(async {
        let mut pair = quic_pair(LinkSettings::default()).await;
        for number in 0..FRAMES {
            let large = batch(number, [pattern(number, 3 * 1024 * 1024)]);
            pair.upstream.sender.send(large).unwrap();
        }
        for _ in 0..FRAMES {
            next_frame(&mut pair.agent.receiver).await.unwrap();
        }
        let stats = pair.upstream.sender.stats().unwrap();
        assert!(stats.congestion_window_bytes <= 1280 * 1024, "{stats:?}");
    })
    .await;
}

#[tokio::test]
async fn frames_above_the_limit_are_rejected_when_they_are_sent() {
    let settings = LinkSettings {
        max_body_bytes: 10_000,
        ..LinkSettings::default()
    };
    bounded(async {
        let mut pair = quic_pair(settings).await;
        let rejected = pair.upstream.sender.send(batch(1, [pattern(1, 10_000)]));
        assert!(
            matches!(rejected, Err(FrameError::TooLarge { limit: 10_000, .. })),
            "{rejected:?}"
        );
        // Responses share a frame only if it is within the limit.
        let response = responses(1, [pattern(1, 9000)]);
        for _ in 0..3 {
            pair.agent.sender.send(response.clone()).unwrap();
        }
        for _ in 0..3 {
            assert_eq!(
                next_frame(&mut pair.upstream.receiver).await.as_ref(),
                Some(&response)
            );
        }
    })
    .await;
}

#[tokio::test]
async fn aborting_a_link_sends_the_reason_to_the_peer() {
    bounded(async {
        let mut pair = quic_pair(LinkSettings::default()).await;
        pair.agent.sender.abort(CloseCode::Protocol);
        let reason = LinkError::Lost("closed by the peer: protocol".into());
        assert_eq!(read_until_end(&mut pair.upstream.receiver).await, Err(reason));
        assert_eq!(
            read_until_end(&mut pair.agent.receiver).await,
            Err(LinkError::Closed)
        );
    })
    .await;
}

#[test]
fn an_upstream_detects_a_restarted_agent_immediately() {
    let ca = ClusterCa::create().unwrap();
    let config = agent_config(&ca);
    let runtime = || {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap()
    };
    // The first process sends nothing when it ends, as if it had been killed.
    let (first, second, upstream) = (runtime(), runtime(), runtime());
    let listener = first.block_on(async { QuicListener::bind(loopback(), config.clone()).unwrap() });
    let address = listener.local_addr().unwrap();
    first.spawn(async move {
        let connection = listener.accept().await;
        std::future::pending::<()>().await;
        drop((connection, listener));
    });
    let gateway = ca.issue(Role::Gateway, "edge").unwrap();
    let mut connection = upstream
        .block_on(connect(&gateway, &address.to_string()))
        .unwrap();
    first.shutdown_timeout(Duration::from_secs(5));
    let mut next = config;
    next.incarnation = Incarnation(INCARNATION.0 + 1);
    let _listener = second.block_on(async { QuicListener::bind(address, next).unwrap() });
    let end = upstream.block_on(bounded(read_until_end(&mut connection.receiver)));
    assert_eq!(end, Err(LinkError::Lost("the peer has restarted".into())));
}

#[tokio::test]
async fn packets_on_loopback_are_large() {
    bounded(async {
        let pair = quic_pair(LinkSettings::default()).await;
        // The size increases in steps, without a notification that the test could await.
        while pair.upstream.sender.max_packet_bytes().unwrap() <= 6000 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn shutdown_waits_for_the_last_frames_of_closed_links() {
    bounded(async {
        let ca = ClusterCa::create().unwrap();
        let (listener, address) = bind(&ca);
        let gateway = ca.issue(Role::Gateway, "edge").unwrap();
        let (upstream, agent) = tokio::join!(connect(&gateway, &address), listener.accept());
        let (mut upstream, agent) = (upstream.unwrap(), agent.unwrap());
        let last = responses(1, [pattern(1, 1_000_000)]);
        agent.sender.send(last.clone()).unwrap();
        agent.sender.close();
        let read = async {
            let frame = next_frame(&mut upstream.receiver).await;
            assert!(frame == Some(last), "the response differs");
            assert_eq!(next_frame(&mut upstream.receiver).await, None);
            upstream.sender.abort(CloseCode::Closed);
        };
        tokio::join!(read, listener.shutdown());
        assert!(listener.accept().await.is_none());
        connect(&gateway, &address).await.unwrap_err();
    })
    .await;
}

#[tokio::test]
async fn shutdown_ends_links_that_are_still_open() {
    bounded(async {
        let ca = ClusterCa::create().unwrap();
        // With a short `close_grace`, probes for the packet size could still fill the congestion window, and quinn would
        // not send the reason.
        let (listener, address) = bind(&ca);
        let gateway = ca.issue(Role::Gateway, "edge").unwrap();
        let (upstream, _agent) = tokio::join!(connect(&gateway, &address), listener.accept());
        listener.shutdown().await;
        let reason = LinkError::Lost("closed by the peer: draining".into());
        assert_eq!(read_until_end(&mut upstream.unwrap().receiver).await, Err(reason));
    })
    .await;
}

#[tokio::test]
async fn statistics_include_the_bytes_that_a_link_transfers() {
    const BYTES: usize = 200_000;
    bounded(async {
        let mut pair = quic_pair(LinkSettings::default()).await;
        let before = pair.upstream.sender.stats().unwrap();
        let progress_before = pair.upstream.receiver.progress();
        pair.upstream.sender.send(batch(1, [pattern(1, BYTES)])).unwrap();
        next_frame(&mut pair.agent.receiver).await.unwrap();
        pair.agent.sender.send(responses(1, [pattern(1, BYTES)])).unwrap();
        next_frame(&mut pair.upstream.receiver).await.unwrap();
        let after = pair.upstream.sender.stats().unwrap();
        // Even the largest packets contain only a part of the frame.
        assert!(pair.upstream.receiver.progress() > progress_before + 2);
        let growth = |count: fn(&LinkStats) -> u64| count(&after) - count(&before);
        assert!(growth(|stats| stats.sent_bytes) >= BYTES as u64, "{after:?}");
        assert!(growth(|stats| stats.received_bytes) >= BYTES as u64, "{after:?}");
        let calls = growth(|stats| stats.send_calls);
        let datagrams = growth(|stats| stats.sent_datagrams);
        assert!((1..=datagrams).contains(&calls), "{after:?}");
        assert!(growth(|stats| stats.sent_packets) >= datagrams, "{after:?}");
        assert!(after.lost_packets < after.sent_packets, "{after:?}");
        assert!(after.round_trip > Duration::ZERO, "{after:?}");
        assert!(after.congestion_window_bytes > 0, "{after:?}");
    })
    .await;
}
