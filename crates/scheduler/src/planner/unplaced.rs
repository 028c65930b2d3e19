//! The reasons why a replica has no node, and their text for users.

use std::fmt;

use mosec_types::feature::Feature;
use mosec_types::resources::WHOLE_GPU;
use mosec_types::topology::NodeHealth;
use mosec_types::{NodeId, ReplicaId, StageIndex};

use super::usage::Shortage;

/// A replica that no node can run, with the reason for each node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unplaced {
    pub stage: StageIndex,
    pub name: String,
    pub replica: ReplicaId,
    pub reasons: Vec<(NodeId, Obstacle)>,
    /// Set if the stage has `nodes`.
    pub shortage: Option<NodeShortage>,
}

/// Too few nodes have room for the ranks of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeShortage {
    pub wanted: u32,
    pub found: u32,
    /// The hundredths of a GPU that each rank needs.
    pub gpus: u32,
}

/// Why a node cannot run a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    NotUp(NodeHealth),
    Draining,
    /// No gateway can connect to the node.
    Unreachable,
    /// One of several gateways cannot connect to the node.
    PartlyUnreachable,
    /// This node, which has the previous stage or a caller, cannot connect to the node.
    NoLinkFrom(NodeId),
    /// The node cannot connect to this one, which has the next stage or a callee.
    NoLinkTo(NodeId),
    /// The agent lacks a feature of the revision.
    Outdated(Feature),
    /// The features of the agent are not known yet.
    Unreported,
    /// The node has the required labels, but not enough free resources.
    Full(Shortage),
    Label {
        key: String,
        wanted: String,
        found: Option<String>,
    },
    /// The stage has an image, and the agent has no container runtime.
    NoContainers,
    /// The stage has an image and `nodes`, and the operator has not given containers the network of this host.
    NoHostNetwork,
    /// The node runs a rank of the group that has to be replaced.
    HasRank,
    /// The node lacks a label for which the stage has a `spread` limit.
    NoSpreadLabel {
        key: String,
    },
    /// The nodes with the same value of the label already run as many replicas of the stage as allowed.
    Spread {
        key: String,
        value: String,
        max: u32,
    },
    /// The node runs a stage that must not share a node with this one.
    AntiAffinity {
        stage: String,
    },
}

impl Obstacle {
    fn link_fix(&self) -> Option<&'static str> {
        match self {
            Self::Unreachable | Self::PartlyUnreachable => {
                Some("open the node's port to the gateways, or correct `mosec-node-agent --advertise`")
            }
            Self::NoLinkFrom(_) | Self::NoLinkTo(_) => {
                Some("let these nodes connect, or put both stages on one node with `node_selector`")
            }
            _ => None,
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotUp(health) => write!(f, "is {}", health.name()),
            Self::Draining => f.write_str("is drained"),
            Self::Unreachable => f.write_str("is unreachable from all gateways (see `mosectl node list`)"),
            Self::PartlyUnreachable => f.write_str("is unreachable from a gateway (see `mosectl node list`)"),
            Self::NoLinkFrom(node) => write!(f, "is unreachable from node {node}, which sends to this stage"),
            Self::NoLinkTo(node) => write!(f, "cannot reach node {node}, to which this stage sends"),
            Self::Outdated(feature) => write!(f, "runs a build without {feature}"),
            Self::Unreported => f.write_str("has not reported its features yet"),
            Self::Full(shortage) => shortage.fmt(f),
            Self::Label {
                key,
                wanted,
                found: None,
            } => write!(f, "has no label {key}={wanted}"),
            Self::Label {
                key,
                wanted,
                found: Some(found),
            } => write!(f, "has label {key}={found}, not {wanted}"),
            Self::NoContainers => {
                f.write_str("runs no images (start its agent with --containers docker or podman)")
            }
            Self::NoHostNetwork => f.write_str(
                "keeps containers off its network, which `nodes` needs (start its agent with --containers-host-network)",
            ),
            Self::HasRank => f.write_str("runs one of its current ranks (add a node, or stop the agent that has to go and accept an outage)"),
            Self::NoSpreadLabel { key } => write!(f, "has no label {key}, which spread requires"),
            Self::Spread { key, value, max } => {
                write!(f, "has {key}={value}, where the spread limit of {max} is reached")
            }
            Self::AntiAffinity { stage } => write!(f, "runs stage {stage}, which anti_affinity excludes"),
        }
    }
}

impl fmt::Display for NodeShortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "needs {} nodes", self.wanted)?;
        match self.gpus {
            0 => {}
            WHOLE_GPU => f.write_str(" with 1 GPU")?,
            share => write!(f, " with {} GPUs", f64::from(share) / f64::from(WHOLE_GPU))?,
        }
        write!(f, ", found {}", self.found)
    }
}

impl fmt::Display for Unplaced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// Maximum number of nodes in the message. The others usually have the same reasons.
        const MAX_LISTED_NODES: usize = 8;
        write!(f, "stage {} replica {} cannot be placed", self.name, self.replica)?;
        if let Some(shortage) = self.shortage {
            write!(f, ", because it {shortage}")?;
        } else if self.reasons.is_empty() {
            return f.write_str(": no node has registered");
        }
        // Broken links come first, so that the other nodes of a large cluster do not hide them.
        let mut reasons = Vec::from_iter(&self.reasons);
        reasons.sort_by_key(|(_, obstacle)| obstacle.link_fix().is_none());
        for (index, (node, obstacle)) in reasons.iter().take(MAX_LISTED_NODES).enumerate() {
            write!(f, "{} {node} {obstacle}", if index == 0 { ":" } else { ";" })?;
        }
        if self.reasons.len() > MAX_LISTED_NODES {
            write!(f, "; and {} more", self.reasons.len() - MAX_LISTED_NODES)?;
        }
        let fix = reasons.first().and_then(|(_, obstacle)| obstacle.link_fix());
        fix.map_or(Ok(()), |fix| write!(f, "; {fix}"))
    }
}

impl Unplaced {
    /// Returns whether a node could run the replica if it had more free resources.
    pub fn lacks_resources(&self) -> bool {
        let full = |(_, obstacle): &(NodeId, Obstacle)| matches!(obstacle, Obstacle::Full(_));
        self.reasons.iter().any(full)
    }

    /// Returns whether the next heartbeat of a node may provide a place.
    pub fn awaits_heartbeat(&self) -> bool {
        let mut obstacles = self.reasons.iter().map(|(_, obstacle)| obstacle);
        obstacles.any(|it| matches!(it, Obstacle::Unreported | Obstacle::NotUp(NodeHealth::Suspect)))
    }
}
