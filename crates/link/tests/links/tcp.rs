//! The TCP connection of a link: large frames, failures, and authentication.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use mosec_link::LinkError;
use mosec_link::transport::{ALPN, FrameReceiver, LinkSettings, QuicConnector, QuicListener};
use mosec_tls::{ClusterCa, Identity, Role, client_config};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;

use crate::quic::{agent_config, loopback, raw_connect};
use crate::support::*;

const MIB: usize = 1024 * 1024;

#[tokio::test]
async fn large_frames_use_tcp_in_both_directions() {
    const BYTES: usize = 32 * MIB;
    bounded(async {
        let mut pair = tcp_pair(LinkSettings::default()).await;
        let sent = batch(1, [pattern(1, BYTES)]);
        pair.upstream.sender.send(sent.clone()).unwrap();
        let received = next_frame(&mut pair.agent.receiver).await;
        assert!(received == Some(sent), "the batch differs");
        let sent = responses(1, [pattern(2, BYTES)]);
        pair.agent.sender.send(sent.clone()).unwrap();
        let received = next_frame(&mut pair.upstream.receiver).await;
        assert!(received == Some(sent), "the response differs");
        for end in [&pair.upstream, &pair.agent] {
            let stats = end.sender.stats().unwrap();
            // QUIC would need at least 500 packets.
            assert!(stats.sent_packets < 400, "{stats:?}");
            assert!(stats.sent_bytes > BYTES as u64, "{stats:?}");
            assert!(stats.received_bytes > BYTES as u64, "{stats:?}");
            assert!(end.receiver.progress() > BYTES as u64);
        }
    })
    .await;
}

/// Binds a free port for UDP and TCP.
pub(crate) async fn bind_both() -> (UdpSocket, TcpListener) {
    loop {
        let front = UdpSocket::bind(loopback()).await.unwrap();
        // Another process may use the same port for TCP.
        match TcpListener::bind(front.local_addr().unwrap()).await {
            Ok(listener) => break (front, listener),
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse),
        }
    }
}

/// Forwards the packets between one upstream and the agent that have at most `max_bytes`.
pub(crate) async fn forward_udp(front: UdpSocket, agent: SocketAddr, max_bytes: Arc<AtomicUsize>) {
    // A connected socket would reject the agent's probes, as if the upstream had exited.
    let back = UdpSocket::bind(loopback()).await.unwrap();
    let (mut from_upstream, mut from_agent) = (vec![0; 65_536], vec![0; 65_536]);
    let mut upstream = None;
    loop {
        // Errors are like lost packets.
        tokio::select! {
            Ok((bytes, peer)) = front.recv_from(&mut from_upstream) => {
                upstream = Some(peer);
                if bytes <= max_bytes.load(Relaxed) {
                    let _ = back.send_to(&from_upstream[..bytes], agent).await;
                }
            }
            Ok(bytes) = back.recv(&mut from_agent) => {
                if bytes <= max_bytes.load(Relaxed) {
                    let _ = front.send_to(&from_agent[..bytes], upstream.unwrap()).await;
                }
            }
        }
    }
}

/// Both ends of a forwarded TCP connection. They are closed when this is dropped.
type Streams = (TcpStream, TcpStream);

/// Starts a proxy that forwards UDP packets to `agent`. With `max_tcp_bytes`, it also forwards a TCP connection, until the
/// upstream has sent that many bytes. Returns its address, and the task of the TCP connection.
async fn start_proxy(
    agent: SocketAddr,
    max_tcp_bytes: Option<u64>,
) -> (SocketAddr, Option<JoinHandle<Streams>>) {
    let (front, listener) = bind_both().await;
    let address = front.local_addr().unwrap();
    tokio::spawn(forward_udp(front, agent, Arc::new(usize::MAX.into())));
    let forward = |max_bytes| async move {
        let (mut upstream, _) = listener.accept().await.unwrap();
        let mut agent = TcpStream::connect(agent).await.unwrap();
        let (from_upstream, mut to_upstream) = upstream.split();
        let (mut from_agent, mut to_agent) = agent.split();
        let mut from_upstream = from_upstream.take(max_bytes);
        tokio::select! {
            _ = copy(&mut from_upstream, &mut to_agent) => {}
            _ = copy(&mut from_agent, &mut to_upstream) => {}
        }
        (upstream, agent)
    };
    (
        address,
        max_tcp_bytes.map(|max_bytes| tokio::spawn(forward(max_bytes))),
    )
}

/// Returns a link through a proxy, and the task that forwards its TCP connection.
async fn pair_with_proxy(max_tcp_bytes: Option<u64>) -> (Pair, Option<JoinHandle<Streams>>) {
    let ca = ClusterCa::create().unwrap();
    let listener = QuicListener::bind(loopback(), agent_config(&ca)).unwrap();
    let (address, forwarding) = start_proxy(listener.local_addr().unwrap(), max_tcp_bytes).await;
    let settings = LinkSettings {
        tcp_on_loopback: true,
        ..LinkSettings::default()
    };
    let connector = QuicConnector::new(ca.issue(Role::Gateway, "edge").unwrap(), settings).unwrap();
    let address = address.to_string();
    let (upstream, agent) = tokio::join!(connector.connect(&address, None), listener.accept());
    tokio::spawn(async move { while listener.accept().await.is_some() {} });
    (Pair::new(upstream.unwrap(), agent.unwrap()), forwarding)
}

/// Checks that a link without a TCP connection transfers large frames.
async fn check_large_frames_over_quic(mut pair: Pair) {
    for number in 0..3 {
        let sent = batch(number, [pattern(number, MIB)]);
        pair.upstream.sender.send(sent.clone()).unwrap();
        let received = next_frame(&mut pair.agent.receiver).await;
        assert!(received == Some(sent), "the batch differs");
    }
    assert!(!pair.upstream.sender.stats().unwrap().has_tcp);
}

#[tokio::test]
async fn large_frames_use_quic_if_nothing_listens_on_the_tcp_port() {
    bounded(async {
        let (pair, _) = pair_with_proxy(None).await;
        check_large_frames_over_quic(pair).await;
    })
    .await;
}

#[tokio::test]
async fn large_frames_use_quic_if_the_tcp_connection_transfers_only_little_data() {
    bounded(async {
        // Enough for the TLS handshake.
        let (pair, forwarding) = pair_with_proxy(Some(8000)).await;
        let _streams = forwarding.unwrap().await.unwrap();
        check_large_frames_over_quic(pair).await;
    })
    .await;
}

#[tokio::test]
async fn medium_frames_do_not_wait_behind_a_huge_one() {
    bounded(async {
        // The huge frame never arrives.
        let (mut pair, _forwarding) = pair_with_proxy(Some(MIB as u64)).await;
        wait_for_tcp(&pair.upstream).await;
        let huge = batch(0, [pattern(0, 32 * MIB)]);
        pair.upstream.sender.send(huge).unwrap();
        for (number, bytes) in (1..).zip([40_000, 100_000, 250_000]) {
            let sent = batch(number, [pattern(number, bytes)]);
            pair.upstream.sender.send(sent.clone()).unwrap();
            let received = next_frame(&mut pair.agent.receiver).await;
            assert!(received == Some(sent), "the batch differs");
        }
    })
    .await;
}

/// Waits until an end of a link reports that the TCP connection has failed.
async fn wait_for_tcp_failure(receiver: &mut FrameReceiver) {
    let Err(LinkError::Lost(reason)) = read_until_end(receiver).await else {
        panic!("the link should be lost");
    };
    // The end that notices it first closes the link.
    let is_expected =
        reason.starts_with("TCP connection failed: ") || reason == "closed by the peer: interrupted";
    assert!(is_expected, "{reason}");
}

#[tokio::test]
async fn a_broken_tcp_connection_ends_the_link() {
    bounded(async {
        let (mut pair, forwarding) = pair_with_proxy(Some(u64::MAX)).await;
        wait_for_tcp(&pair.upstream).await;
        forwarding.unwrap().abort();
        wait_for_tcp_failure(&mut pair.upstream.receiver).await;
        wait_for_tcp_failure(&mut pair.agent.receiver).await;
    })
    .await;
}

#[tokio::test]
async fn a_tcp_connection_that_transfers_no_data_ends_the_link() {
    bounded(async {
        let (mut pair, _forwarding) = pair_with_proxy(Some(MIB as u64)).await;
        wait_for_tcp(&pair.upstream).await;
        // This is more than the buffers of the kernel can contain.
        let large = batch(1, [pattern(1, 32 * MIB)]);
        pair.upstream.sender.send(large).unwrap();
        tokio::join!(
            wait_for_tcp_failure(&mut pair.upstream.receiver),
            wait_for_tcp_failure(&mut pair.agent.receiver),
        );
    })
    .await;
}

/// Opens a TCP connection to an agent, and sends the secret of a link. Returns whether the agent accepts it.
async fn is_accepted(agent: SocketAddr, identity: &Identity, secret: &[u8]) -> bool {
    let tls = client_config(identity, ALPN).unwrap();
    let stream = TcpStream::connect(agent).await.unwrap();
    let connector = TlsConnector::from(Arc::new(tls));
    let mut stream = connector
        .connect(Role::Agent.server_name(), stream)
        .await
        .unwrap();
    // First, both ends send this much data to check the path.
    let mut probe = vec![0; 16 * 1024];
    // If the agent rejects the certificate, the handshake succeeds, but the connection ends.
    let _ = stream.write_all(&probe).await;
    let _ = stream.write_all(secret).await;
    stream.read_exact(&mut probe).await.is_ok() && stream.read_u8().await.is_ok()
}

#[tokio::test]
async fn a_tcp_connection_needs_the_secret_and_the_identity_of_its_link() {
    bounded(async {
        let ca = ClusterCa::create().unwrap();
        let listener = QuicListener::bind(loopback(), agent_config(&ca)).unwrap();
        let address = listener.local_addr().unwrap();
        let edge = ca.issue(Role::Gateway, "edge").unwrap();
        let other = ca.issue(Role::Gateway, "other").unwrap();
        let foreign = ClusterCa::create().unwrap().issue(Role::Gateway, "edge").unwrap();
        // This client trusts the agent, but has a certificate of another CA.
        let foreign = Identity::from_pem(ca.ca_pem(), foreign.cert_pem(), foreign.key_pem()).unwrap();
        let tls = client_config(&edge, ALPN).unwrap();
        let address_text = address.to_string();
        let (upstream, _agent) = tokio::join!(raw_connect(tls, &address_text), listener.accept());
        tokio::spawn(async move { while listener.accept().await.is_some() {} });
        let mut secret = [0; 32];
        let upstream = upstream.unwrap();
        upstream
            .export_keying_material(&mut secret, b"mosec tcp connection", b"")
            .unwrap();
        for (identity, secret, expected) in [
            (&edge, [7; 32], false),
            (&other, secret, false),
            (&foreign, secret, false),
            (&edge, secret, true),
            // The link already has a TCP connection.
            (&edge, secret, false),
        ] {
            assert_eq!(is_accepted(address, identity, &secret).await, expected);
        }
    })
    .await;
}
