//! Lets a gateway ask which replica responds, and send later requests to the same one (ADR 22, 86). Pure.

use std::fmt;

use mosec_types::{NodeId, PipelineSpec, ReplicaId, Revision, StageIndex, StageKey};
use siphasher::sip::SipHasher13;

use super::Request;
use super::fact::Fact;

/// Header that the agent adds to the response: the [`Owner`] of sessions, or else the number of the replica. Clients do not get it.
pub const RESPONSE_HEADER: &str = "mosec-replica";

/// The replica that has a stored response or a session. Clients keep its text, such as `7-0-2`, in an ID or a cookie.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub stage: StageKey,
    pub replica: ReplicaId,
    /// Set if the engine has `sessions`. No other process may get the request then.
    pub process: Option<ProcessToken>,
}

/// One run of a replica. It names its node, because a replica that leaves is no longer in the topology.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessToken {
    /// The [`short_hash`] of the node's name.
    pub node: u32,
    pub nonce: u32,
}

impl Owner {
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(4, '-');
        let stage = StageKey {
            revision: Revision(parts.next()?.parse().ok()?),
            stage: StageIndex(parts.next()?.parse().ok()?),
        };
        let replica = ReplicaId(parts.next()?.parse().ok()?);
        let process = match parts.next() {
            Some(digits) if digits.len() != 16 => return None,
            Some(digits) => {
                let number = u64::from_str_radix(digits, 16).ok()?;
                Some(ProcessToken {
                    node: (number >> 32) as u32,
                    nonce: number as u32,
                })
            }
            None => None,
        };
        Some(Self {
            stage,
            replica,
            process,
        })
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}-{}-{}",
            self.stage.revision.0, self.stage.stage.0, self.replica.0
        )?;
        self.process
            .map_or(Ok(()), |it| write!(f, "-{:08x}{:08x}", it.node, it.nonce))
    }
}

/// Stands for a name that clients should not see.
pub fn short_hash(name: &str) -> u32 {
    SipHasher13::new().hash(name.as_bytes()) as u32
}

/// Identifies a stage in all revisions. A request reaches only sessions with the scope of its route.
pub fn scope(spec: &PipelineSpec, stage: StageIndex) -> String {
    format!(
        "{} {:?}",
        spec.name,
        spec.stage(stage).map_or("", |it| it.name.as_str())
    )
}

/// Returns the line that binds a request with an affinity key to a process.
pub fn session_line(owner: Owner, scope: &str) -> String {
    Fact::Session.line(format_args!("{owner} {scope}"))
}

/// Returns the arguments of [`session_line`].
pub fn find_session(headers: &[u8]) -> Option<(Owner, &str)> {
    let (owner, scope) = Fact::Session.find_text(headers)?.split_once(' ')?;
    Some((Owner::parse(owner)?, scope))
}

/// The replica that has the state of a request. The request waits for it, unless it is not ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pin<'a> {
    pub replica: ReplicaId,
    pub node: &'a str,
}

/// Returns the line that asks for [`RESPONSE_HEADER`]. With a `place`, it also pins a request that has an affinity key.
pub fn line(place: Option<(ReplicaId, &NodeId)>) -> String {
    match place {
        Some((replica, node)) => Fact::Replica.line(format_args!("{} {}", replica.0, node.as_str())),
        None => Fact::Replica.line(""),
    }
}

impl Request {
    /// Returns whether the response needs [`RESPONSE_HEADER`].
    pub fn asks_for_replica(&self) -> bool {
        Fact::Replica.is_in(&self.headers)
    }

    /// Returns the replica for which the request waits.
    #[inline]
    pub fn pin(&self) -> Option<Pin<'_>> {
        // This spares most requests the search.
        self.affinity?;
        let (replica, node) = Fact::Replica.find_text(&self.headers)?.split_once(' ')?;
        Some(Pin {
            replica: ReplicaId(replica.parse().ok()?),
            node,
        })
    }

    /// Returns the only process that may get the request.
    #[inline]
    pub fn session(&self) -> Option<Owner> {
        self.affinity?;
        Some(find_session(&self.headers)?.0)
    }
}
