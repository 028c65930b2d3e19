//! Types that all crates share: identifiers, error codes, pipeline specifications and the cluster topology.
//!
//! This crate does no I/O, reads no clock and needs no async runtime. Functions that need the time take it as
//! an argument.

mod affinity_key;
pub mod error;
pub mod feature;
pub mod id;
pub mod key;
mod reports;
pub mod resources;
pub mod route_settings;
pub mod scope;
pub mod secret;
pub mod span;
pub mod spec;
pub mod text;
pub mod topology;
pub mod units;

pub use affinity_key::AffinityKey;
pub use error::ErrorCode;
pub use id::{
    BundleId, Generation, Incarnation, KeyName, NodeId, PipelineName, ReplicaId, RequestId, Revision,
    SecretName, StageIndex, StageKey,
};
pub use key::{ApiKey, KeyHash, KeyPolicy, KeySet, Rate};
pub use reports::reach::Unreachable;
pub use reports::worker::{RankState, StartPhase, StartProgress, WorkerState, WorkerStatus, WorkerUsage};
pub use reports::{host, key_use, latency, load, peers, reach, recent, traffic, worker};
pub use resources::{Capacity, Gpu, ResourceRequirements};
pub use scope::Scope;
pub use span::{Span, SpanKind};
pub use spec::rollout::RolloutSpec;
pub use spec::{PipelineSpec, RouteIndex, RouteSpec, StageSpec, requirements, rollout};
pub use topology::Topology;
pub use topology::delta::{self, Delta};
pub use topology::history::{ClusterHistory, HistoryId};
pub use topology::trust::{RotationStep, Trust};
