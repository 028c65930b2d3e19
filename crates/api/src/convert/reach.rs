//! Conversions of reports about linked and unreachable nodes.

use std::collections::BTreeMap;

use mosec_types::reach::Transport;
use mosec_types::{NodeId, Unreachable};

use super::{ConvertError, parse};
use crate::generated::proto;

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

impl From<&[(NodeId, Transport)]> for proto::LinkedNodes {
    /// If a node has several links, the last one counts.
    fn from(links: &[(NodeId, Transport)]) -> Self {
        let links = BTreeMap::from_iter(links.iter().cloned());
        let over_tcp = links.iter().filter(|it| *it.1 == Transport::Tcp);
        Self {
            nodes: links.keys().map(ToString::to_string).collect(),
            over_tcp: over_tcp.map(|it| it.0.to_string()).collect(),
        }
    }
}

impl From<&proto::LinkedNodes> for BTreeMap<NodeId, Transport> {
    /// Ignores invalid names, because the rest of the report is more important.
    fn from(message: &proto::LinkedNodes) -> Self {
        let all = message.nodes.iter().map(|name| (name, Transport::Quic));
        all.chain(message.over_tcp.iter().map(|name| (name, Transport::Tcp)))
            .filter_map(|(name, transport)| Some((NodeId::new(name).ok()?, transport)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Transport::{Quic, Tcp};
    use super::*;

    #[test]
    fn the_newest_link_of_each_node_is_reported() {
        let links = [("a", Tcp), ("b", Quic), ("a", Quic), ("b", Tcp)];
        let links = links.map(|(name, transport)| (NodeId::new(name).unwrap(), transport));
        let message = proto::LinkedNodes::from(&links[..]);
        assert_eq!(message.nodes, ["a", "b"]);
        let received: BTreeMap<NodeId, Transport> = (&message).into();
        assert_eq!(Vec::from_iter(received), links[2..]);
    }
}
