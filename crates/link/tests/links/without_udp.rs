//! Links without UDP, through a port that is forwarded like that of an SSH tunnel.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mosec_link::LinkError;
use mosec_link::frame::Frame;
use mosec_link::transport::{ALPN, CloseCode, Connection, LinkSettings, QuicConnector, QuicListener};
use mosec_tls::{ClusterCa, Identity, Role, client_config, server_config};
use mosec_types::Trust;
use mosec_types::topology::MAX_PAUSE;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional, split};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::quic::{agent_config, loopback};
use crate::support::*;
use crate::tcp::{bind_both, forward_udp};

/// An agent behind a forwarded port.
struct Network {
    ca: ClusterCa,
    listener: Arc<QuicListener>,
    accepted: mpsc::UnboundedReceiver<Connection>,
    connector: QuicConnector,
    address: String,
    max_udp_bytes: Arc<AtomicUsize>,
    /// While this is true, the port acknowledges data, but forwards none.
    is_paused: watch::Sender<bool>,
    /// Ends all TCP connections, also later ones.
    cut: CancellationToken,
    connections: TaskTracker,
}

impl Network {
    async fn start(settings: LinkSettings) -> Self {
        let ca = ClusterCa::create().unwrap();
        let mut config = agent_config(&ca);
        config.settings = settings.clone();
        let listener = Arc::new(QuicListener::bind(loopback(), config).unwrap());
        let agent = listener.local_addr().unwrap();
        let (udp, tcp) = bind_both().await;
        let (links, accepted) = mpsc::unbounded_channel();
        let network = Self {
            connector: QuicConnector::new(ca.issue(Role::Gateway, "edge").unwrap(), settings).unwrap(),
            ca,
            listener: listener.clone(),
            accepted,
            address: tcp.local_addr().unwrap().to_string(),
            max_udp_bytes: Arc::default(),
            is_paused: watch::Sender::new(false),
            cut: CancellationToken::new(),
            connections: TaskTracker::new(),
        };
        tokio::spawn(async move {
            while let Some(link) = listener.accept().await {
                let _ = links.send(link);
            }
        });
        tokio::spawn(forward_udp(udp, agent, network.max_udp_bytes.clone()));
        let (cut, connections) = (network.cut.clone(), network.connections.clone());
        let is_paused = network.is_paused.clone();
        tokio::spawn(async move {
            while let Ok((front, _)) = tcp.accept().await {
                let forward = forward_tcp(front, agent, is_paused.subscribe());
                connections.spawn(cut.clone().run_until_cancelled_owned(forward));
            }
        });
        network
    }

    async fn connect(&mut self) -> Pair {
        let upstream = self.connector.connect(&self.address, None).await.unwrap();
        Pair::new(upstream, self.accepted.recv().await.unwrap())
    }
}

async fn forward_tcp(mut front: TcpStream, agent: SocketAddr, mut is_paused: watch::Receiver<bool>) {
    let mut back = TcpStream::connect(agent).await.unwrap();
    front.set_nodelay(true).unwrap();
    back.set_nodelay(true).unwrap();
    let mut copy = std::pin::pin!(copy_bidirectional(&mut front, &mut back));
    loop {
        let is_running = !*is_paused.borrow_and_update();
        tokio::select! {
            _ = &mut copy, if is_running => return,
            _ = is_paused.changed() => {}
        }
    }
}

async fn linked() -> (Network, Pair) {
    let mut network = Network::start(LinkSettings::default()).await;
    let pair = network.connect().await;
    (network, pair)
}

pub(crate) async fn pair(settings: LinkSettings) -> Pair {
    let mut pair = Network::start(settings).await.connect().await;
    pair.agent.receiver.use_arena(arena(16 << 20));
    assert!(pair.upstream.sender.is_tcp_only() && pair.agent.sender.is_tcp_only());
    assert!(pair.agent.sender.supports_parts());
    pair
}

#[tokio::test]
async fn tunnels_share_one_connection_and_do_not_wait_for_each_other() {
    bounded(async {
        let (network, pair) = linked().await;
        let mut full = pair.agent.sender.open_own_tunnel(0, 0).await.unwrap();
        let writing = tokio::spawn(async move { full.write_all(&pattern(0, 4 << 20)).await });
        let _unread = pair.upstream.tunnels.accept().await;
        for number in 1..300 {
            let mut tunnel = pair.agent.sender.open_own_tunnel(number, 0).await.unwrap();
            tunnel.write_all(&pattern(number, 10_000)).await.unwrap();
            tunnel.shutdown().await.unwrap();
            let (mut incoming, mut received) = (pair.upstream.tunnels.accept().await, Vec::new());
            incoming.stream.read_to_end(&mut received).await.unwrap();
            assert!(received == pattern(incoming.batch, 10_000));
        }
        assert!(!writing.is_finished());
        assert_eq!(network.connections.len(), 1);
    })
    .await;
}

#[tokio::test]
async fn large_frames_to_a_nearby_host_get_their_own_connection() {
    bounded_transfer(async {
        let settings = LinkSettings {
            tcp_on_loopback: true,
            ..LinkSettings::default()
        };
        let mut network = Network::start(settings).await;
        let mut pair = network.connect().await;
        pair.agent.receiver.use_arena(arena(16 << 20));
        // The round trips of an idle link include the delay of acknowledgements.
        while !pair.upstream.sender.stats().unwrap().has_tcp {
            pair.upstream.sender.send(Frame::Ping).unwrap();
            next_frame(&mut pair.agent.receiver).await.unwrap();
            pair.agent.sender.send(Frame::Ping).unwrap();
            next_frame(&mut pair.upstream.receiver).await.unwrap();
        }
        assert!(pair.upstream.sender.is_tcp_only());
        assert_eq!(network.connections.len(), 2);
        crate::quic::check_payloads_in_arena(pair).await;
    })
    .await;
}

#[tokio::test]
async fn a_cut_connection_fails_the_link_and_its_tunnels() {
    bounded(async {
        let (network, mut pair) = linked().await;
        let mut tunnel = pair.agent.sender.open_own_tunnel(1, 0).await.unwrap();
        tunnel.write_all(b"the first half").await.unwrap();
        let mut incoming = pair.upstream.tunnels.accept().await;
        network.cut.cancel();
        incoming.stream.read_to_end(&mut Vec::new()).await.unwrap_err();
        for end in [&mut pair.upstream, &mut pair.agent] {
            let error = read_until_end(&mut end.receiver).await.unwrap_err();
            assert!(error.to_string().contains("TCP connection failed: "), "{error}");
        }
        let error = network
            .connector
            .connect(&network.address, None)
            .await
            .unwrap_err();
        assert!(
            error.to_string().ends_with("the agent runs behind this port"),
            "{error}"
        );
    })
    .await;
}

#[tokio::test]
async fn only_the_agent_confirms_delivery_and_a_pause_loses_nothing() {
    const STEP: Duration = Duration::from_millis(100);
    bounded(async {
        let (network, mut pair) = linked().await;
        network.is_paused.send_replace(true);
        let sent = batch(1, [pattern(1, 1 << 20)]);
        pair.upstream.sender.send(sent.clone()).unwrap();
        let mut delivery = pair.upstream.sender.check_delivery();
        // In this time, an agent with UDP would find the port of its peer closed.
        while delivery.advance(STEP) < Duration::from_secs(4) {
            sleep(STEP).await;
        }
        network.is_paused.send_replace(false);
        while next_frame(&mut pair.agent.receiver).await.unwrap() != sent {}
        while delivery.advance(STEP) > Duration::ZERO {
            sleep(STEP).await;
        }
    })
    .await;
}

#[tokio::test]
async fn closed_links_send_their_reason_and_release_their_connections() {
    bounded(async {
        let (mut network, aborted) = linked().await;
        let open = network.connect().await;
        aborted.agent.sender.abort(CloseCode::Protocol);
        network.listener.shutdown().await;
        network.connections.close();
        network.connections.wait().await;
        for (mut pair, code) in [(aborted, "protocol"), (open, "draining")] {
            let reason = LinkError::Lost(format!("closed by the peer: {code}"));
            assert_eq!(read_until_end(&mut pair.upstream.receiver).await, Err(reason));
        }
    })
    .await;
}

#[tokio::test]
async fn links_move_to_udp_when_it_works_and_back_when_it_stops() {
    bounded(async {
        let (network, pair) = linked().await;
        let mut link = pair.upstream;
        for has_udp in [true, false] {
            network
                .max_udp_bytes
                .store(if has_udp { usize::MAX } else { 0 }, Relaxed);
            let successor = network
                .connector
                .successor(&network.address, &link.peer.name, &link.sender, 0);
            link = successor.await;
            assert_eq!(link.sender.is_tcp_only(), !has_udp);
        }
    })
    .await;
}

#[tokio::test]
async fn tunnels_continue_through_a_fallback_which_ends_after_its_last_link() {
    bounded_transfer(async {
        let mut network = Network::start(LinkSettings::default()).await;
        network.max_udp_bytes.store(usize::MAX, Relaxed);
        let (pair, other) = (network.connect().await, network.connect().await);
        assert!(!pair.upstream.sender.is_tcp_only());
        let mut tunnel = pair.agent.sender.open_own_tunnel(1, 0).await.unwrap();
        tunnel.write_all(b"start").await.unwrap();
        let mut incoming = pair.upstream.tunnels.accept().await.stream;
        incoming.read_exact(&mut [0; 5]).await.unwrap();

        // Both ends fill their congestion windows before the TCP fallback opens.
        network.max_udp_bytes.store(0, Relaxed);
        let data = pattern(1, 4 << 20);
        let exchanges = [tunnel, incoming].map(|stream| async {
            let ((mut reader, mut writer), mut received) = (split(stream), vec![0; data.len()]);
            tokio::try_join!(writer.write_all(&data), reader.read_exact(&mut received)).unwrap();
            assert!(received == data);
            (reader, writer)
        });
        let (connector, node) = (&network.connector, &pair.upstream.peer.name);
        // The link that opens the TCP fallback ends at once, as it does if it has no requests.
        let successor = async {
            let successor = connector
                .successor(&network.address, node, &other.upstream.sender, 0)
                .await;
            other.upstream.sender.abort(CloseCode::Closed);
            successor
        };
        let (successor, _open) = tokio::join!(successor, futures_util::future::join_all(exchanges));
        assert!(successor.sender.is_tcp_only() && pair.upstream.sender.is_tcp_only());

        // An attempt over UDP must not succeed through the TCP fallback, and must succeed beside it once UDP is back.
        let mut next = std::pin::pin!(connector.successor(&network.address, node, &successor.sender, 0));
        timeout(Duration::from_secs(2), &mut next).await.unwrap_err();
        network.max_udp_bytes.store(usize::MAX, Relaxed);
        assert!(!next.await.sender.is_tcp_only());

        pair.upstream.sender.abort(CloseCode::Closed);
        successor.sender.abort(CloseCode::Closed);
        sleep(Duration::from_millis(100)).await;
        tokio::time::pause();
        tokio::time::advance(MAX_PAUSE * 2).await;
        tokio::time::resume();
        network.connections.close();
        network.connections.wait().await;
    })
    .await;
}

#[tokio::test]
async fn an_agent_closes_the_fallback_of_a_revoked_upstream() {
    bounded(async {
        let ca = ClusterCa::create().unwrap();
        let config = agent_config(&ca);
        let identity = config.identity.clone();
        let listener = QuicListener::bind(loopback(), config).unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        tokio::spawn(async move { listener.accept().await });
        let tls = client_config(ca.issue(Role::Gateway, "edge").unwrap(), b"mosec-detour/1").unwrap();
        let handshake = TlsConnector::from(Arc::new(tls)).connect(Role::Agent.server_name(), stream);
        let mut stream = handshake.await.unwrap();
        timeout(Duration::from_millis(500), stream.read_u8())
            .await
            .unwrap_err();
        identity.set_trust(&Arc::new(Trust {
            revoked: [("gateway/edge".into(), u64::MAX)].into(),
            ..Trust::default()
        }));
        // An unused TCP fallback would close after the longest pause.
        timeout(MAX_PAUSE / 2, stream.read_u8())
            .await
            .unwrap()
            .unwrap_err();
    })
    .await;
}

#[tokio::test]
async fn a_silent_link_moves_to_tcp_although_small_packets_arrive() {
    bounded(async {
        let (network, pair) = linked().await;
        let (connector, node) = (&network.connector, &pair.upstream.peer.name);
        network.max_udp_bytes.store(usize::MAX, Relaxed);
        let link = connector
            .successor(&network.address, node, &pair.upstream.sender, 0)
            .await;
        network.max_udp_bytes.store(1000, Relaxed);
        link.sender.set_silent(true);
        let sender = link.sender.clone();
        tokio::spawn(async move {
            while sender.send(batch(1, [pattern(1, 1)])).is_ok() {
                sleep(Duration::from_millis(200)).await;
            }
        });
        let successor = connector.successor(&network.address, node, &link.sender, 0).await;
        assert!(successor.sender.is_tcp_only());
    })
    .await;
}

#[tokio::test]
async fn udp_is_preferred_even_if_tcp_connects_first() {
    // With this, TCP connects after 5 s. UDP then has 7.5 s, in which QUIC repeats its packet.
    let settings = LinkSettings {
        connect_timeout: Duration::from_secs(30),
        ..LinkSettings::default()
    };
    bounded(async {
        let network = Network::start(settings).await;
        let open_udp = async {
            while network.connections.is_empty() {
                sleep(Duration::from_millis(5)).await;
            }
            network.max_udp_bytes.store(usize::MAX, Relaxed);
        };
        let (link, ()) = tokio::join!(network.connector.connect(&network.address, None), open_udp);
        assert!(!link.unwrap().sender.is_tcp_only());
    })
    .await;
}

#[tokio::test]
async fn both_ends_check_the_certificate_of_the_other() {
    bounded(async {
        let network = Network::start(LinkSettings::default()).await;
        let (ca, address) = (&network.ca, &network.address);
        let foreign = ClusterCa::create().unwrap().issue(Role::Gateway, "edge").unwrap();
        let trusting = Identity::from_pem(ca.ca_pem(), foreign.cert_pem(), foreign.key_pem()).unwrap();
        let identities = [ca.issue(Role::Admin, "alice").unwrap(), foreign, trusting];
        let rejections = identities.map(|identity| async move {
            let connector = QuicConnector::new(identity, LinkSettings::default()).unwrap();
            let error = connector.connect(address, None).await.unwrap_err();
            assert!(error.to_string().contains("TCP"), "{error}");
        });
        futures_util::future::join_all(rejections).await;
        assert!(network.accepted.is_empty());
        let other = mosec_types::NodeId::new("node-2").unwrap();
        let error = network
            .connector
            .connect(address, Some(&other))
            .await
            .unwrap_err();
        assert!(matches!(error, LinkError::Protocol(_)), "{error}");
    })
    .await;
}

#[tokio::test]
async fn an_agent_of_an_earlier_release_is_reported_with_advice() {
    let ca = ClusterCa::create().unwrap();
    let (_udp, tcp) = bind_both().await;
    let address = tcp.local_addr().unwrap().to_string();
    let tls = server_config(ca.issue(Role::Agent, "node-1").unwrap(), &[Role::Gateway], ALPN).unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    tokio::spawn(async move { acceptor.accept(tcp.accept().await.unwrap().0).await.is_ok() });
    let connector =
        QuicConnector::new(ca.issue(Role::Gateway, "edge").unwrap(), LinkSettings::default()).unwrap();
    let error = connector.connect(&address, None).await.unwrap_err();
    assert!(
        error.to_string().ends_with("upgrade it, or open its UDP port"),
        "{error}"
    );
}

#[tokio::test]
async fn a_refused_tcp_connection_is_reported() {
    let identity = ClusterCa::create().unwrap().issue(Role::Gateway, "edge").unwrap();
    let connector = QuicConnector::new(identity, LinkSettings::default()).unwrap();
    let (_udp, tcp) = bind_both().await;
    let peer = tcp.local_addr().unwrap().to_string();
    // While this connection exists, no other test gets the port.
    let _ends = (
        TcpStream::connect(&peer).await.unwrap(),
        tcp.accept().await.unwrap(),
    );
    drop(tcp);
    let error = connector.connect(&peer, None).await.unwrap_err().to_string();
    let expected = "no response within 3s; over TCP: connection refused: ";
    assert!(error.contains(expected), "{error}");
}

#[tokio::test]
async fn invalid_packets_and_idle_connections_do_not_prevent_links_over_udp() {
    bounded(async {
        let network = Network::start(LinkSettings::default()).await;
        let agent = network.listener.local_addr().unwrap();
        let tls = client_config(
            network.ca.issue(Role::Gateway, "edge").unwrap(),
            b"mosec-packets/1",
        )
        .unwrap();
        let stream = TcpStream::connect(agent).await.unwrap();
        let handshake = TlsConnector::from(Arc::new(tls)).connect(Role::Agent.server_name(), stream);
        let mut stream = handshake.await.unwrap();
        // An empty packet, one with one byte, and one that is too large.
        stream.write_all(&[0, 0, 1, 0, 7, 255, 255]).await.unwrap();
        stream.read_u8().await.unwrap_err();
        let mut idle = Vec::new();
        for _ in 0..70 {
            idle.push(TcpStream::connect(agent).await.unwrap());
        }
        // The agent closes those above its limit.
        idle[69].read_u8().await.unwrap_err();
        network.connector.connect(&agent.to_string(), None).await.unwrap();
    })
    .await;
}
