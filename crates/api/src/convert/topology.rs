//! Conversions of the topology: nodes, deployments and placements.

use std::sync::Arc;

use mosec_types::topology::{Activity, Deployment, Node, NodeHealth, Phase, Placement};
use mosec_types::{
    ClusterHistory, HistoryId, Incarnation, KeySet, PipelineSpec, ReplicaId, Revision, Topology,
};

use super::key::keys_from_proto;
use super::spec::guard;
use super::trust::trust_from_proto;
use super::{ConvertError, convert_all, parse, to_stage_index};
use crate::generated::proto;

impl From<&Topology> for proto::Topology {
    fn from(topology: &Topology) -> Self {
        Self {
            version: topology.version,
            nodes: topology.nodes.iter().map(Into::into).collect(),
            deployments: topology.deployments.iter().map(Into::into).collect(),
            history: topology.history.as_ref().map(Into::into),
            keys: (*topology.keys != KeySet::default()).then(|| topology.keys.as_ref().into()),
            trust: (!topology.trust.is_unused()).then(|| topology.trust.as_ref().into()),
        }
    }
}

impl TryFrom<proto::Topology> for Topology {
    type Error = ConvertError;

    fn try_from(message: proto::Topology) -> Result<Self, ConvertError> {
        Ok(Self {
            version: message.version,
            history: message.history.map(TryInto::try_into).transpose()?,
            nodes: convert_all("nodes", message.nodes)?,
            deployments: convert_all("deployments", message.deployments)?,
            keys: keys_from_proto(message.keys.unwrap_or_default())?,
            trust: trust_from_proto(message.trust.unwrap_or_default())?,
        })
    }
}

impl From<&ClusterHistory> for proto::ClusterHistory {
    fn from(history: &ClusterHistory) -> Self {
        Self {
            id: history.id.get(),
            replaces: history.replaces.iter().map(|id| id.get()).collect(),
            restored: history.restored,
        }
    }
}

impl TryFrom<proto::ClusterHistory> for ClusterHistory {
    type Error = ConvertError;

    fn try_from(message: proto::ClusterHistory) -> Result<Self, ConvertError> {
        Ok(Self {
            id: HistoryId::new(message.id).ok_or_else(|| ConvertError::missing("history.id"))?,
            replaces: message.replaces.into_iter().filter_map(HistoryId::new).collect(),
            restored: message.restored,
        })
    }
}

impl From<&Node> for proto::Node {
    fn from(node: &Node) -> Self {
        let health = match node.health {
            NodeHealth::Up => proto::NodeHealth::Up,
            NodeHealth::Suspect => proto::NodeHealth::Suspect,
            NodeHealth::Down => proto::NodeHealth::Down,
        };
        Self {
            id: node.id.to_string(),
            incarnation: node.incarnation.0,
            address: node.address.clone(),
            health: health.into(),
            labels: node.labels.clone(),
            draining: node.draining,
            capacity: Some((&node.capacity).into()),
            build: node.build.clone(),
        }
    }
}

impl TryFrom<proto::Node> for Node {
    type Error = ConvertError;

    fn try_from(message: proto::Node) -> Result<Self, ConvertError> {
        let health = match proto::NodeHealth::try_from(message.health) {
            Ok(proto::NodeHealth::Up) => NodeHealth::Up,
            Ok(proto::NodeHealth::Suspect) => NodeHealth::Suspect,
            Ok(proto::NodeHealth::Down) => NodeHealth::Down,
            Ok(proto::NodeHealth::Unspecified) => return Err(ConvertError::missing("health")),
            Err(_) => return Err(ConvertError::unknown("health", message.health)),
        };
        Ok(Self {
            id: parse("id", message.id)?,
            incarnation: Incarnation(message.incarnation),
            address: message.address,
            health,
            labels: message.labels,
            draining: message.draining,
            capacity: message.capacity.map(Into::into).unwrap_or_default(),
            build: message.build,
        })
    }
}

pub(super) fn phase_to_proto(phase: &Phase) -> (proto::Phase, String) {
    match phase {
        Phase::Starting => (proto::Phase::Starting, String::new()),
        Phase::Canary => (proto::Phase::Canary, String::new()),
        Phase::Rolling => (proto::Phase::Rolling, String::new()),
        Phase::Retiring => (proto::Phase::Retiring, String::new()),
        Phase::Serving => (proto::Phase::Serving, String::new()),
        Phase::Failed { reason } => (proto::Phase::Failed, reason.clone()),
    }
}

pub(super) fn phase_from_proto(phase: i32, reason: String) -> Result<Phase, ConvertError> {
    match proto::Phase::try_from(phase) {
        Ok(proto::Phase::Starting) => Ok(Phase::Starting),
        Ok(proto::Phase::Canary) => Ok(Phase::Canary),
        Ok(proto::Phase::Rolling) => Ok(Phase::Rolling),
        Ok(proto::Phase::Retiring) => Ok(Phase::Retiring),
        Ok(proto::Phase::Serving) => Ok(Phase::Serving),
        Ok(proto::Phase::Failed) => Ok(Phase::Failed { reason }),
        Ok(proto::Phase::Unspecified) => Err(ConvertError::missing("phase")),
        Err(_) => Err(ConvertError::unknown("phase", phase)),
    }
}

impl From<&Deployment> for proto::Deployment {
    fn from(deployment: &Deployment) -> Self {
        let (phase, reason) = phase_to_proto(&deployment.phase);
        let (spec, guarded_spec) = guard(&deployment.spec);
        Self {
            revision: deployment.revision.0,
            spec,
            guarded_spec,
            phase: phase.into(),
            reason,
            placements: deployment.placements.iter().map(Into::into).collect(),
            replicas: deployment.replicas.clone(),
            weight: deployment.weight,
            activity: activity_to_proto(deployment.activity),
        }
    }
}

impl TryFrom<proto::Deployment> for Deployment {
    type Error = ConvertError;

    fn try_from(message: proto::Deployment) -> Result<Self, ConvertError> {
        let spec = message.guarded_spec.or(message.spec);
        let spec = spec.ok_or_else(|| ConvertError::missing("spec"))?;
        let spec = PipelineSpec::try_from(spec).map_err(|e| e.with_parent("spec"))?;
        Ok(Self {
            revision: Revision(message.revision),
            spec: Arc::new(spec),
            phase: phase_from_proto(message.phase, message.reason)?,
            placements: convert_all("placements", message.placements)?,
            replicas: message.replicas,
            weight: message.weight,
            activity: activity_from_proto(message.activity)?,
        })
    }
}

impl From<&Placement> for proto::Placement {
    fn from(placement: &Placement) -> Self {
        Self {
            stage: placement.stage.0.into(),
            replica: placement.replica.0,
            node: placement.node.to_string(),
            gpus: placement.gpus.clone(),
            rank: placement.rank.map(Into::into),
        }
    }
}

impl TryFrom<proto::Placement> for Placement {
    type Error = ConvertError;

    fn try_from(message: proto::Placement) -> Result<Self, ConvertError> {
        Ok(Self {
            stage: to_stage_index("stage", message.stage)?,
            replica: ReplicaId(message.replica),
            node: parse("node", message.node)?,
            gpus: message.gpus,
            rank: message.rank.map(TryInto::try_into).transpose()?,
        })
    }
}

pub(super) fn activity_to_proto(activity: Activity) -> i32 {
    i32::from(match activity {
        Activity::Active => proto::Activity::Active,
        Activity::Stopping => proto::Activity::Stopping,
        Activity::Stopped => proto::Activity::Stopped,
        Activity::Starting => proto::Activity::Starting,
        Activity::Failed => proto::Activity::Failed,
    })
}

pub(super) fn activity_from_proto(number: i32) -> Result<Activity, ConvertError> {
    let known = proto::Activity::try_from(number).map_err(|_| ConvertError::unknown("activity", number))?;
    Ok(match known {
        proto::Activity::Active => Activity::Active,
        proto::Activity::Stopping => Activity::Stopping,
        proto::Activity::Stopped => Activity::Stopped,
        proto::Activity::Starting => Activity::Starting,
        proto::Activity::Failed => Activity::Failed,
    })
}
