//! Conversions of reports about linked and unreachable nodes.

use std::collections::BTreeSet;

use mosec_types::{NodeId, Unreachable};

use super::{ConvertError, parse};
use crate::control::proto;

impl From<&Unreachable> for proto::UnreachableNode {
    fn from(found: &Unreachable) -> Self {
        Self {
            node: found.node.to_string(),
            address: found.address.clone(),
            cause: found.cause.clone(),
        }
    }
}

impl TryFrom<proto::UnreachableNode> for Unreachable {
    type Error = ConvertError;

    /// Truncates long texts.
    fn try_from(message: proto::UnreachableNode) -> Result<Self, ConvertError> {
        let node = parse("node", message.node)?;
        Ok(Self::new(node, &message.address, &message.cause))
    }
}

impl From<&[NodeId]> for proto::LinkedNodes {
    fn from(nodes: &[NodeId]) -> Self {
        Self {
            nodes: nodes.iter().map(ToString::to_string).collect(),
        }
    }
}

impl From<&proto::LinkedNodes> for BTreeSet<NodeId> {
    /// Ignores invalid names, because the rest of the report is more important.
    fn from(message: &proto::LinkedNodes) -> Self {
        message
            .nodes
            .iter()
            .filter_map(|name| NodeId::new(name).ok())
            .collect()
    }
}
