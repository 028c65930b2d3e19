//! The parts of a replica that runs on several nodes (ADR 110).

use serde::{Deserialize, Serialize};

use super::{Deployment, Placement};

/// The role of a placement in a replica on several nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rank {
    /// Counts from 0. Only rank 0 gets requests.
    pub number: u32,
    /// The ranks that run together have the same value. A replica that moves has two groups, which share no node.
    pub group: u32,
    /// The same for all ranks of a group. `None` until all of them are ready to start, and again after one has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<GroupRun>,
}

/// One joint run of the processes of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GroupRun {
    pub id: RunId,
    pub phase: RunPhase,
}

/// Identifies a [`GroupRun`] in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RunId {
    /// Version of the state in which the leader has decided on the run.
    pub version: u64,
    /// The value of `{leader_port}`.
    pub port: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunPhase {
    Starting,
    /// Rank 0 has become ready.
    Serving,
    /// The agent of another rank is stopping, so rank 0 finishes its requests.
    Stopping,
}

impl Placement {
    /// Returns whether this is a whole replica, or rank 0 of one.
    pub fn gets_requests(&self) -> bool {
        self.rank.is_none_or(|rank| rank.number == 0)
    }

    pub fn run(&self) -> Option<GroupRun> {
        self.rank?.run
    }

    /// Returns this placement and the other ranks of its group among the `placements` of its revision.
    pub fn group_in<'a>(&'a self, placements: &'a [Self]) -> impl Iterator<Item = &'a Self> + use<'a> {
        let key = |at: &Self| (at.stage, at.replica, at.rank.map(|rank| rank.group));
        let candidates = match self.rank {
            Some(_) => placements,
            None => std::slice::from_ref(self),
        };
        candidates.iter().filter(move |other| key(other) == key(self))
    }
}

impl Deployment {
    /// Returns the placements that get requests: one for each replica, or two while it moves.
    pub fn request_targets(&self) -> impl Iterator<Item = &Placement> {
        self.placements.iter().filter(|at| at.gets_requests())
    }
}
