//! Limits and timers of QUIC links, and the configuration of quinn.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mosec_tls::{Identity, LiveIdentity, Role};
use mosec_types::Incarnation;
use mosec_types::topology::MAX_PAUSE;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};
use quinn_proto::HashedConnectionIdGenerator;
use ring::{digest, hmac};

use super::SetupError;
use super::delay_window::{DelayWindow, PACKET_BYTES};
use super::loopback::{LoopbackCongestion, MAX_LOOPBACK_PACKET_BYTES};
use crate::frame::DEFAULT_MAX_BODY_BYTES;

/// Name of the protocol for TLS. It does not depend on the version of the frames, so that peers with different versions can
/// connect and report the difference.
pub const ALPN: &[u8] = b"mosec/1";
/// Name of the protocol with offers and parts (ADR 68).
pub(super) const ALPN_WITH_PARTS: &[u8] = b"mosec/2";
/// Name of the protocol that also has shared windows (ADR 96).
pub(super) const ALPN_WITH_PLACES: &[u8] = b"mosec/3";
/// The protocols of QUIC connections, best first.
const QUIC_PROTOCOLS: [&[u8]; 3] = [ALPN_WITH_PLACES, ALPN_WITH_PARTS, ALPN];

/// Maximum size of unread data on one stream, and so the memory that a client of an engine uses if it reads slowly. With a
/// round trip of 0.5 ms, this permits 1 GB/s.
const STREAM_WINDOW_BYTES: u32 = 512 * 1024;
/// Maximum size of unread data on one connection. The receiver reports free space only when it reaches an eighth of
/// this window. The rest must be enough for all streams, or else the common stream waits for others.
const CONNECTION_WINDOW_BYTES: u32 = (1 + MAX_LARGE_FRAMES + MAX_TUNNELS) * STREAM_WINDOW_BYTES / 4 * 5;
/// Maximum size of the data that the sender keeps until the peer has acknowledged it.
const SEND_WINDOW_BYTES: u64 = 64 << 20;
/// Maximum number of large frames that one end receives at the same time. Further ones wait at the sender.
const MAX_LARGE_FRAMES: u32 = 16;
/// Maximum number of tunnels on one connection. Further ones wait at the agent.
const MAX_TUNNELS: u32 = mosec_types::spec::MAX_CONCURRENCY;
/// Time without any packet after which a connection has failed. The upstream usually ends the link before that.
pub(super) const IDLE_TIMEOUT: Duration = MAX_PAUSE.saturating_add(Duration::from_secs(1));
/// A quarter of the idle timeout of release 0.2, because the lower timeout of the two ends applies.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(750);
/// Largest packet between hosts. If the path supports only smaller packets, the endpoints detect it.
///
/// Quinn sends up to ten packets with one call, which can send at most 65,507 bytes. With larger packets, such calls fail,
/// and quinn then uses the smallest packets.
const MAX_PACKET_BYTES: u16 = 6550;
/// Frames with a larger body do not use the common stream.
pub const MAX_INLINE_BYTES: usize = 32 * 1024;
/// Time after which a link fails if the peer reads nothing.
pub(super) const WRITE_TIMEOUT: Duration = MAX_PAUSE;
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits and timers of both ends.
#[derive(Debug, Clone)]
pub struct LinkSettings {
    /// Maximum size of a frame's body.
    pub max_body_bytes: usize,
    /// Interval of an agent's heartbeats. It omits those that are due while it writes other frames.
    pub heartbeat: Duration,
    /// Time limit for a new connection until its `Hello` has arrived.
    pub connect_timeout: Duration,
    /// Time for the peer to receive the last frames after a link was closed.
    pub close_grace: Duration,
    /// Whether links on loopback also have a TCP connection for large frames. There, QUIC needs less CPU time.
    pub tcp_on_loopback: bool,
}

impl Default for LinkSettings {
    fn default() -> Self {
        Self {
            max_body_bytes: DEFAULT_MAX_BODY_BYTES,
            heartbeat: Duration::from_millis(250),
            connect_timeout: Duration::from_secs(3),
            close_grace: Duration::from_secs(1),
            tcp_on_loopback: false,
        }
    }
}

/// Configuration of an agent's listener.
#[derive(Debug, Clone)]
pub struct ListenerConfig {
    /// Identity of an agent, whose name is the name of the node.
    pub identity: LiveIdentity,
    pub incarnation: Incarnation,
    /// Roles that may connect.
    pub allowed: Vec<Role>,
    pub reset_secret: ResetSecret,
    pub settings: LinkSettings,
}

impl ListenerConfig {
    /// Creates a configuration that permits gateways and agents to connect, and derives the reset secret from the identity.
    pub fn new(identity: impl Into<LiveIdentity>, incarnation: Incarnation) -> Self {
        let identity = identity.into();
        let reset_secret = ResetSecret::from_identity(&identity.current());
        let allowed = vec![Role::Gateway, Role::Agent];
        Self {
            identity,
            incarnation,
            allowed,
            reset_secret,
            settings: LinkSettings::default(),
        }
    }
}

/// Secret with which a restarted agent rejects packets of connections from before the restart, so that peers reconnect
/// immediately (QUIC's stateless reset).
///
/// This requires the same secret after each restart. Otherwise, such connections end only when they time out.
#[derive(Clone, Copy)]
pub struct ResetSecret([u8; 32]);

impl ResetSecret {
    /// Reads the secret from `dir`, or creates it there. Unlike [`ResetSecret::from_identity`], it stays the same when the
    /// identity is renewed.
    pub fn load_or_create(dir: &Path) -> Result<Self, SetupError> {
        Ok(Self(mosec_tls::load_or_create_secret(&dir.join("reset-secret"))?))
    }

    /// Derives the secret from the identity's private key.
    pub fn from_identity(identity: &Identity) -> Self {
        let key = digest::digest(&digest::SHA256, identity.key_pem().as_bytes());
        Self(derive(key.as_ref(), b"mosec reset secret"))
    }

    /// Returns the configuration of an endpoint that recognizes packets of connections from before a restart.
    pub(super) fn endpoint_config(&self) -> Result<EndpointConfig, SetupError> {
        let reset_key = hmac::Key::new(hmac::HMAC_SHA256, &derive(&self.0, b"mosec quic stateless reset"));
        let [a, b, c, d, e, f, g, h, ..] = derive(&self.0, b"mosec quic connection ids");
        let id_key = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
        let mut config = EndpointConfig::new(Arc::new(reset_key));
        config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
        set_max_packet_size(&mut config)?;
        Ok(config)
    }
}

impl fmt::Debug for ResetSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ResetSecret")
    }
}

fn derive(secret: &[u8], purpose: &[u8]) -> [u8; 32] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), purpose);
    tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Sets the size of the largest packet that this end accepts.
pub(super) fn set_max_packet_size(config: &mut EndpointConfig) -> Result<(), SetupError> {
    config
        .max_udp_payload_size(MAX_LOOPBACK_PACKET_BYTES)
        .map_err(invalid_setting)?;
    Ok(())
}

pub(super) fn is_loopback(peer: SocketAddr) -> bool {
    // If the socket uses IPv6, IPv4 peers have mapped addresses.
    peer.ip().to_canonical().is_loopback()
}

/// Configurations for connections with other hosts, for those on loopback, and for those without UDP.
#[derive(Debug, Clone)]
pub(super) struct PeerConfigs<T> {
    remote: T,
    loopback: T,
    pub(super) quic_over_tcp: T,
}

impl<T> PeerConfigs<T> {
    pub(super) fn for_peer(&self, peer: SocketAddr) -> &T {
        if is_loopback(peer) {
            &self.loopback
        } else {
            &self.remote
        }
    }

    fn map<U>(self, mut convert: impl FnMut(T) -> U) -> PeerConfigs<U> {
        PeerConfigs {
            remote: convert(self.remote),
            loopback: convert(self.loopback),
            quic_over_tcp: convert(self.quic_over_tcp),
        }
    }
}

/// `receive_buffer_bytes`: size of the receive buffer of the socket.
pub(super) fn server_configs(
    config: &ListenerConfig,
    receive_buffer_bytes: usize,
) -> Result<PeerConfigs<Arc<quinn::ServerConfig>>, SetupError> {
    let mut tls = mosec_tls::server_config(&config.identity, &config.allowed, ALPN)?;
    tls.alpn_protocols = QUIC_PROTOCOLS.map(<[u8]>::to_vec).into();
    let crypto = Arc::new(QuicServerConfig::try_from(tls).map_err(invalid_setting)?);
    Ok(transports(receive_buffer_bytes)?.map(|mut transport| {
        transport.max_concurrent_bidi_streams(VarInt::from_u32(0));
        let mut server = quinn::ServerConfig::with_crypto(crypto.clone());
        // A NAT may give the upstream another port at any time.
        server.transport_config(Arc::new(transport)).migration(true);
        Arc::new(server)
    }))
}

/// `receive_buffer_bytes`: size of the receive buffer of the socket.
pub(super) fn client_configs(
    identity: LiveIdentity,
    receive_buffer_bytes: usize,
) -> Result<PeerConfigs<quinn::ClientConfig>, SetupError> {
    let mut tls = mosec_tls::client_config(identity, ALPN)?;
    tls.alpn_protocols = QUIC_PROTOCOLS.map(<[u8]>::to_vec).into();
    let crypto = Arc::new(QuicClientConfig::try_from(tls).map_err(invalid_setting)?);
    Ok(transports(receive_buffer_bytes)?.map(|mut transport| {
        transport.max_concurrent_bidi_streams(VarInt::from_u32(1 + MAX_TUNNELS)); // the common stream and tunnels
        let mut client = quinn::ClientConfig::new(crypto.clone());
        client.transport_config(Arc::new(transport));
        client
    }))
}

fn transports(receive_buffer_bytes: usize) -> Result<PeerConfigs<TransportConfig>, SetupError> {
    let mut loopback = transport(match mosec_os::is_portable() {
        true => mosec_os::network::PORTABLE_LOOPBACK_BYTES,
        false => MAX_LOOPBACK_PACKET_BYTES,
    })?;
    loopback
        .congestion_controller_factory(Arc::new(LoopbackCongestion::new(receive_buffer_bytes)))
        // One call can send at most 65,507 bytes, so it cannot send several packets of the largest size.
        .enable_segmentation_offload(false);
    let mut quic_over_tcp = transport(PACKET_BYTES)?;
    quic_over_tcp
        .congestion_controller_factory(Arc::new(DelayWindow::INITIAL))
        .initial_mtu(PACKET_BYTES)
        .mtu_discovery_config(None);
    Ok(PeerConfigs {
        remote: transport(MAX_PACKET_BYTES)?,
        loopback,
        quic_over_tcp,
    })
}

fn transport(max_packet_bytes: u16) -> Result<TransportConfig, SetupError> {
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(max_packet_bytes);
    let mut transport = TransportConfig::default();
    transport
        .max_idle_timeout(Some(
            IdleTimeout::try_from(IDLE_TIMEOUT).map_err(invalid_setting)?,
        ))
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
        .send_window(SEND_WINDOW_BYTES)
        .datagram_receive_buffer_size(None)
        .max_concurrent_uni_streams(VarInt::from_u32(MAX_LARGE_FRAMES))
        .mtu_discovery_config(Some(discovery));
    Ok(transport)
}

fn invalid_setting(error: impl ToString) -> SetupError {
    SetupError::Setting(error.to_string())
}
