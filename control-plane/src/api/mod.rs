//! The public gRPC service.
//!
//! [`service`] lists all calls with their handlers. Every member accepts calls, and [`forward`]s those that need the
//! leader. Heartbeats are redirected instead, because they are frequent and use a stream.

mod address;
pub(crate) mod cluster;
pub(crate) mod credentials;
mod forward;
mod handler;
pub(crate) mod jobs;
mod limited;
pub(crate) mod logs;
mod pipelines;
mod read_timeout;
mod refusal;
pub(crate) mod reports;
pub(crate) mod routing;
mod secrets;
mod service;
mod spec;
pub(crate) mod watch;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use mosec_scheduler::state::{Model, Origin};
use mosec_telemetry::{HostProbe, now_unix_ms};
use mosec_tls::keyring::Keyring;
use tokio::sync::{Mutex, Semaphore, watch as channel};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::cluster::members::MissingBundles;
use self::jobs::JobTasks;
use self::logs::relay::Relay;
use self::reports::waiting_keys::WaitingKeys;
use self::watch::cache::WatchCache;
use crate::access::cert_issuer::CertificateIssuer;
use crate::access::revocation::Revocations;
use crate::bundles::Bundles;
use crate::leader::SharedLeaderState;
use crate::metrics::Metrics;
use crate::raft::handle::RaftHandle;
use crate::raft::members::MembershipChanger;
use crate::raft::transport::network::Network;

/// State shared by all API calls. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) cluster_id: String,
    pub(crate) handle: RaftHandle,
    pub(crate) model: channel::Receiver<Arc<Model>>,
    pub(crate) leadership: Arc<SharedLeaderState>,
    pub(crate) watch_cache: Arc<WatchCache>,
    pub(crate) healthy_deadline: Duration,
    pub(crate) has_only_local_agents: bool,
    /// Issues certificates. `None` on members without the key of the certificate authority.
    pub(crate) cert_issuer: Option<CertificateIssuer>,
    pub(crate) revocations: Revocations,
    pub(crate) keyring: Keyring,
    /// Limits concurrent joins.
    pub(crate) join_permits: Arc<Semaphore>,
    /// Held from the comparison of a deployment with `if_changed` until its revision exists.
    pub(crate) comparison_lock: Arc<Mutex<()>>,
    pub(crate) bundles: Bundles,
    pub(crate) members: MembershipChanger<Network, MissingBundles>,
    /// Open requests for worker logs.
    pub(crate) relay: Relay,
    pub(crate) job_tasks: JobTasks,
    pub(crate) waiting_keys: WaitingKeys,
    pub(crate) host: HostProbe,
    pub(crate) metrics: Metrics,
    /// Cancelled at shutdown to end all streams.
    pub(crate) shutdown: CancellationToken,
}

type ReplyStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Returns the origin of a change by this user at the current time.
fn origin(by: &str) -> Origin {
    Origin {
        by: by.to_owned(),
        at_unix_ms: now_unix_ms(),
    }
}

fn invalid(field: &str, problem: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("{field}: {problem}"))
}
