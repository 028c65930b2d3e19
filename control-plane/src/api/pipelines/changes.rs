//! API calls that change running pipelines and nodes without creating a revision.

use std::future::Future;

use mosec_types::spec::MAX_REPLICAS;
use mosec_types::{NodeId, Revision};
use mosec_wire::control::proto;
use tonic::{Request, Response, Status};

use super::revisions::parse_pipeline;
use crate::access;
use crate::api::{Api, check_reply, forward, invalid, origin, parse_dedup, unexpected_reply};
use crate::raft::handle::ProposeError;
use crate::state::{Command, Origin, Proposal, Reply};

type ChangeResult = Result<Response<proto::ChangeResponse>, Status>;

/// API request that changes a pipeline, a node or an API key.
pub(crate) trait Change: Clone + Send + 'static {
    /// Returns the field for the user's name. Members set it when they forward a request.
    fn user_mut(&mut self) -> &mut String;
    /// Returns the ID that makes the request safe to retry.
    fn dedup(&self) -> Option<proto::Dedup>;
    /// Returns the command for the Raft log, or an error if the request is invalid.
    fn command(&self, origin: Origin) -> Result<Command, Status>;
}

/// Applies the change if this member is the leader. Otherwise, forwards the request to the leader with
/// `send`.
pub(crate) async fn apply_or_forward<Q, F, Fut>(api: &Api, mut request: Request<Q>, send: F) -> ChangeResult
where
    Q: Change,
    F: FnOnce(forward::Client, Request<Q>) -> Fut,
    Fut: Future<Output = ChangeResult>,
{
    let forwarded_for = request.get_mut().user_mut().clone();
    let user = access::requesting_user(&request, &forwarded_for);
    let proposal = Proposal {
        command: request.get_ref().command(origin(&user))?,
        dedup: parse_dedup(request.get_ref().dedup())?,
    };
    *request.get_mut().user_mut() = user;
    match api.handle.propose(proposal).await {
        Err(ProposeError::NotLeader { leader }) => api.forward(leader, request, send).await,
        reply => match check_reply(reply)? {
            Reply::Done { version } => Ok(Response::new(proto::ChangeResponse { version })),
            other => Err(unexpected_reply(&other)),
        },
    }
}

fn parse_node(name: &str) -> Result<NodeId, Status> {
    NodeId::new(name).map_err(|error| invalid("node", error))
}

macro_rules! accessors {
    () => {
        fn user_mut(&mut self) -> &mut String {
            &mut self.by
        }

        fn dedup(&self) -> Option<proto::Dedup> {
            self.dedup.clone()
        }
    };
}
pub(crate) use accessors;

impl Change for proto::PromoteRequest {
    accessors!();

    fn command(&self, origin: Origin) -> Result<Command, Status> {
        let pipeline = parse_pipeline(&self.pipeline)?;
        Ok(Command::Promote {
            pipeline,
            revision: self.revision.map(Revision),
            origin,
        })
    }
}

impl Change for proto::AbortRequest {
    accessors!();

    fn command(&self, origin: Origin) -> Result<Command, Status> {
        let pipeline = parse_pipeline(&self.pipeline)?;
        Ok(Command::Abort {
            pipeline,
            revision: self.revision.map(Revision),
            origin,
        })
    }
}

impl Change for proto::ScaleRequest {
    accessors!();

    fn command(&self, origin: Origin) -> Result<Command, Status> {
        if self.replicas.is_empty() {
            return Err(invalid("replicas", "expected at least one stage"));
        }
        if let Some((stage, found)) = self
            .replicas
            .iter()
            .find(|(_, count)| !(1..=MAX_REPLICAS).contains(count))
        {
            let problem = format!("expected 1 to {MAX_REPLICAS}, found {found}");
            return Err(invalid(&format!("replicas.{stage}"), problem));
        }
        Ok(Command::Scale {
            pipeline: parse_pipeline(&self.pipeline)?,
            replicas: self.replicas.clone().into_iter().collect(),
            origin,
        })
    }
}

impl Change for proto::SetTrafficRequest {
    accessors!();

    fn command(&self, origin: Origin) -> Result<Command, Status> {
        if self.weight > 100 {
            let problem = format!("expected 0 to 100 percent, found {}", self.weight);
            return Err(invalid("weight", problem));
        }
        Ok(Command::SetTraffic {
            pipeline: parse_pipeline(&self.pipeline)?,
            revision: self.revision.map(Revision),
            weight: self.weight,
            origin,
        })
    }
}

impl Change for proto::DrainNodeRequest {
    accessors!();

    fn command(&self, origin: Origin) -> Result<Command, Status> {
        Ok(Command::DrainNode {
            node: parse_node(&self.node)?,
            draining: self.draining,
            origin,
        })
    }
}

impl Change for proto::RemoveNodeRequest {
    accessors!();

    fn command(&self, origin: Origin) -> Result<Command, Status> {
        Ok(Command::RemoveNode {
            node: parse_node(&self.node)?,
            origin,
        })
    }
}
