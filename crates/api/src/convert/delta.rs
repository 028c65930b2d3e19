//! Conversions of topology changes.

use std::sync::Arc;

use mosec_types::delta::DeploymentChange;
use mosec_types::{Delta, PipelineSpec, Revision};

use super::key::keys_from_proto;
use super::spec::guard;
use super::topology::{activity_from_proto, activity_to_proto, phase_from_proto, phase_to_proto};
use super::trust::trust_from_proto;
use super::{ConvertError, convert_all, parse};
use crate::generated::proto;

impl From<&Delta> for proto::TopologyDelta {
    fn from(delta: &Delta) -> Self {
        Self {
            from_version: delta.from,
            nodes: delta.nodes.iter().map(Into::into).collect(),
            gone_nodes: delta.removed_nodes.iter().map(ToString::to_string).collect(),
            deployments: delta.deployments.iter().map(Into::into).collect(),
            gone_deployments: delta
                .removed_deployments
                .iter()
                .map(|revision| revision.0)
                .collect(),
            history: delta.history.as_ref().map(Into::into),
            keys: delta.keys.as_deref().map(Into::into),
            trust: delta.trust.as_deref().map(Into::into),
        }
    }
}

/// Converts the changes to topology version `version`.
pub(crate) fn delta_from_proto(version: u64, message: proto::TopologyDelta) -> Result<Delta, ConvertError> {
    let removed_nodes = message.gone_nodes.into_iter().enumerate();
    let removed_nodes = removed_nodes.map(|(index, id)| parse(&format!("gone_nodes[{index}]"), id));
    Ok(Delta {
        from: message.from_version,
        version,
        history: message.history.map(TryInto::try_into).transpose()?,
        nodes: convert_all("nodes", message.nodes)?,
        removed_nodes: removed_nodes.collect::<Result<_, _>>()?,
        deployments: convert_all("deployments", message.deployments)?,
        removed_deployments: message.gone_deployments.into_iter().map(Revision).collect(),
        keys: message.keys.map(keys_from_proto).transpose()?,
        trust: message.trust.map(trust_from_proto).transpose()?,
    })
}

impl From<&DeploymentChange> for proto::Deployment {
    fn from(change: &DeploymentChange) -> Self {
        let (phase, reason) = phase_to_proto(&change.phase);
        let (spec, guarded_spec) = change.spec.as_deref().map(guard).unwrap_or_default();
        Self {
            revision: change.revision.0,
            spec,
            guarded_spec,
            phase: phase.into(),
            reason,
            placements: change.placements.iter().map(Into::into).collect(),
            replicas: change.replicas.clone(),
            weight: change.weight,
            activity: activity_to_proto(change.activity),
        }
    }
}

impl TryFrom<proto::Deployment> for DeploymentChange {
    type Error = ConvertError;

    fn try_from(message: proto::Deployment) -> Result<Self, ConvertError> {
        let spec = message.guarded_spec.or(message.spec);
        let spec = spec.map(PipelineSpec::try_from).transpose();
        Ok(Self {
            revision: Revision(message.revision),
            spec: spec.map_err(|error| error.with_parent("spec"))?.map(Arc::new),
            phase: phase_from_proto(message.phase, message.reason)?,
            placements: convert_all("placements", message.placements)?,
            replicas: message.replicas,
            weight: message.weight,
            activity: activity_from_proto(message.activity)?,
        })
    }
}
