//! Configuration of a control-plane member.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use mosec_api::IdentitySource;
use mosec_scheduler::reports::lease::LeaseTiming;
use mosec_scheduler::state::Formats;
use mosec_tls::keyring::Keyring;
use mosec_tls::{Identity, Role};

use crate::access::cert_issuer::CertificateIssuer;
use crate::bundles::BundleLimits;
use crate::raft::MemberId;

/// Default of [`Config::healthy_deadline`]. Enough to load a large model whose files are in the disk cache.
pub const DEFAULT_HEALTHY_DEADLINE: Duration = Duration::from_secs(120);

/// Minimum heartbeat interval. With a shorter interval, heartbeats arrive late when the CPU is busy.
const MIN_HEARTBEAT: Duration = Duration::from_millis(10);

/// Configuration of a control-plane member.
#[derive(Clone)]
pub struct Config {
    /// Name of the cluster. Members of other clusters are rejected.
    pub cluster_id: String,
    pub member: MemberId,
    /// Address for the API and Raft. Port 0 selects a free port, which only works with a single member.
    pub listen: SocketAddr,
    /// Address on which the admin endpoint listens. The member only reports it, for service discovery.
    pub admin: Option<SocketAddr>,
    /// `host:port` of every initial member, including this one. Must be the same on each member. May be empty
    /// for a cluster with one initial member. Its address is then `listen`, which must not be a wildcard such as
    /// `0.0.0.0`. Members that are added later are only in the Raft log.
    pub initial_members: BTreeMap<MemberId, String>,
    /// `host:port` of members of an existing cluster to join. Replaces `initial_members`.
    pub seeds: Vec<String>,
    /// Directory for all persistent data. If `None`, data is only kept in memory.
    pub data_dir: Option<PathBuf>,
    pub security: Security,
    /// Issues certificates. `None` if this member does not have the key of the certificate authority.
    pub cert_issuer: Option<CertificateIssuer>,
    /// If `None`, the member's identity is not renewed.
    pub identity_source: Option<IdentitySource>,
    /// The keys that encrypt secrets.
    pub keyring: Keyring,
    pub raft: RaftTiming,
    pub leases: LeaseTiming,
    /// Whether all agents run in this process. Their earlier runs have then ended, whatever their leases say.
    pub has_only_local_agents: bool,
    pub bundles: BundleLimits,
    /// Time limit for a revision to become healthy, unless the deployment sets another one.
    pub healthy_deadline: Duration,
    /// Supported formats of commands and state. Tests change them to simulate other builds.
    pub formats: Formats,
}

/// How connections are authenticated.
#[derive(Clone)]
pub enum Security {
    /// Mutual TLS with certificates of the cluster.
    Tls(Box<Identity>),
    /// Plain text without authentication, for a single machine and for tests.
    Insecure,
}

impl Security {
    pub fn identity(&self) -> Option<&Identity> {
        match self {
            Self::Tls(identity) => Some(identity),
            Self::Insecure => None,
        }
    }
}

/// Timing of Raft, and how often it takes snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftTiming {
    /// Interval between heartbeats. With three members, a failed leader is replaced after six to nine intervals.
    pub heartbeat: Duration,
    /// Log entries between snapshots.
    pub snapshot_every: u64,
}

impl Default for RaftTiming {
    /// Returns timing that suits machines with two shared CPU cores. With a shorter heartbeat interval, a stalled
    /// follower could replace a working leader, because openraft has no pre-vote.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(150),
            snapshot_every: 2000,
        }
    }
}

/// The configuration is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("--cluster-id {0:?}: expected 1 to 64 bytes")]
    ClusterId(String),
    #[error("--initial-members does not contain this member ({0}): add it")]
    NotInitialMember(MemberId),
    #[error(
        "--initial-members and --seeds are both set: use --initial-members for a new cluster, or --seeds to join an existing one"
    )]
    InitialMembersAndSeeds,
    #[error(
        "--listen {0} is a wildcard address: set a reachable one with --initial-members {member}=HOST:{port}",
        port = .0.port(), member = .1
    )]
    NoAddress(SocketAddr, MemberId),
    #[error("--initial-members: expected 1, 3 or 5 members, found {0}")]
    Members(usize),
    #[error("raft: expected a heartbeat of at least {MIN_HEARTBEAT:?}, found {0:?}")]
    Heartbeat(Duration),
    #[error("raft: expected at least 10 entries between snapshots, found {0}")]
    SnapshotEvery(u64),
    #[error("identity: expected a certificate of role control-plane, found {0}")]
    Role(Role),
    #[error("{0}: expected a time above zero")]
    Zero(&'static str),
    #[error("bundles: expected a maximum size of 1 byte to 1 GiB, found {0} bytes")]
    BundleSize(u64),
}

impl Config {
    /// Returns the configuration of a single member without TLS and persistent data, for tests and embedded
    /// use.
    pub fn single(cluster_id: impl Into<String>) -> Self {
        Self {
            cluster_id: cluster_id.into(),
            member: 1,
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            admin: None,
            initial_members: BTreeMap::new(),
            seeds: Vec::new(),
            data_dir: None,
            security: Security::Insecure,
            cert_issuer: None,
            identity_source: None,
            keyring: Keyring::default(),
            raft: RaftTiming::default(),
            leases: LeaseTiming::default(),
            bundles: BundleLimits::default(),
            has_only_local_agents: false,
            healthy_deadline: DEFAULT_HEALTHY_DEADLINE,
            formats: Formats::BUILD,
        }
    }

    pub fn validate(&self) -> Result<(), ConfigError> {
        if !(1..=64).contains(&self.cluster_id.len()) {
            return Err(ConfigError::ClusterId(self.cluster_id.clone()));
        }
        if !self.initial_members.is_empty() && !self.seeds.is_empty() {
            return Err(ConfigError::InitialMembersAndSeeds);
        }
        match self.initial_members.len() {
            0 if self.seeds.is_empty() && self.listen.ip().is_unspecified() => {
                return Err(ConfigError::NoAddress(self.listen, self.member));
            }
            0 => {}
            1 | 3 | 5 if !self.initial_members.contains_key(&self.member) => {
                return Err(ConfigError::NotInitialMember(self.member));
            }
            1 | 3 | 5 => {}
            members => return Err(ConfigError::Members(members)),
        }
        let RaftTiming {
            heartbeat,
            snapshot_every,
        } = self.raft;
        if heartbeat < MIN_HEARTBEAT {
            return Err(ConfigError::Heartbeat(heartbeat));
        }
        if snapshot_every < 10 {
            return Err(ConfigError::SnapshotEvery(snapshot_every));
        }
        let must_be_positive = [
            ("leases.suspect_after", self.leases.suspect_after),
            ("healthy_deadline", self.healthy_deadline),
            ("bundles.check_every", self.bundles.check_every),
        ];
        if let Some((name, _)) = must_be_positive.iter().find(|(_, time)| time.is_zero()) {
            return Err(ConfigError::Zero(name));
        }
        if !(1..=mosec_bundle::MAX_BYTES).contains(&self.bundles.max_bytes) {
            return Err(ConfigError::BundleSize(self.bundles.max_bytes));
        }
        match self.security.identity().map(Identity::role) {
            None | Some(Role::ControlPlane) => Ok(()),
            Some(role) => Err(ConfigError::Role(role)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_invalid_value() {
        type Edit = fn(&mut Config);
        let initial_members =
            |ids: &[MemberId]| ids.iter().map(|&id| (id, format!("host-{id}:7000"))).collect();
        let cases: &[(ConfigError, Edit)] = &[
            (ConfigError::ClusterId(String::new()), |c| c.cluster_id.clear()),
            (ConfigError::NotInitialMember(4), |c| c.member = 4),
            (ConfigError::Members(2), |c| drop(c.initial_members.remove(&3))),
            (
                ConfigError::NoAddress(SocketAddr::from(([0, 0, 0, 0], 7400)), 1),
                |c| {
                    c.initial_members.clear();
                    c.listen = SocketAddr::from(([0, 0, 0, 0], 7400));
                },
            ),
            (ConfigError::InitialMembersAndSeeds, |c| {
                c.seeds.push("host-1:7000".into())
            }),
            (ConfigError::Heartbeat(Duration::ZERO), |c| {
                c.raft.heartbeat = Duration::ZERO
            }),
            (ConfigError::SnapshotEvery(0), |c| c.raft.snapshot_every = 0),
            (ConfigError::BundleSize(0), |c| c.bundles.max_bytes = 0),
            (ConfigError::Zero("healthy_deadline"), |c| {
                c.healthy_deadline = Duration::ZERO
            }),
        ];
        let config = Config {
            initial_members: initial_members(&[1, 2, 3]),
            ..Config::single("test")
        };
        assert_eq!(config.validate(), Ok(()));
        for (error, edit) in cases {
            let mut config = config.clone();
            edit(&mut config);
            assert_eq!(config.validate().as_ref(), Err(error));
        }
    }
}
