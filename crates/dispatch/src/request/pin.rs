//! Names with which a gateway asks which replica responds, and sends later requests to the same one (ADR 22). Pure.

use mosec_types::{NodeId, ReplicaId};

use super::{Request, lines};

const LINE_NAME: &str = "@replica";
/// Header with the number of the replica, which the agent adds to the response. Clients do not get it.
pub const RESPONSE_HEADER: &str = "mosec-replica";

/// The replica that has the state of a request. The request waits for it, unless it is not ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pin<'a> {
    pub replica: ReplicaId,
    pub node: &'a str,
}

/// Returns the line that asks for [`RESPONSE_HEADER`]. With a `place`, it also pins a request that has an affinity key.
pub fn line(place: Option<(ReplicaId, &NodeId)>) -> String {
    match place {
        Some((replica, node)) => format!("{LINE_NAME}:{} {}\n", replica.0, node.as_str()),
        None => format!("{LINE_NAME}:\n"),
    }
}

impl Request {
    /// Returns whether the response needs [`RESPONSE_HEADER`].
    pub fn asks_for_replica(&self) -> bool {
        self.replica_line().is_some()
    }

    /// Returns the replica for which the request waits.
    #[inline]
    pub fn pin(&self) -> Option<Pin<'_>> {
        // This spares most requests the search.
        self.affinity?;
        let (replica, node) = str::from_utf8(self.replica_line()?).ok()?.split_once(' ')?;
        Some(Pin {
            replica: ReplicaId(replica.parse().ok()?),
            node,
        })
    }

    fn replica_line(&self) -> Option<&[u8]> {
        lines::find(&self.headers, LINE_NAME)
    }
}
