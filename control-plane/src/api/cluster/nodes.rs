//! API calls that register, drain and remove nodes, and the call with which an agent leaves.

use std::time::Duration;

use mosec_api::{port_of, proto};
use mosec_scheduler::reports::lease::Liveness;
use mosec_scheduler::state::Command;
use mosec_tls::Role;
use mosec_types::resources::MAX_GPUS;
use mosec_types::topology::Node;
use mosec_types::{Capacity, Incarnation, NodeId};
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use crate::access;
use crate::api::forward::{Failure, check_reply, sender_host, version_of};
use crate::api::{Api, invalid, origin};

/// Maximum length of the reason why a GPU is unusable.
const MAX_GPU_REASON_BYTES: usize = 256;
/// Maximum length of a GPU's model name.
const MAX_MODEL_BYTES: usize = 256;
/// Maximum total length of a node's address, build and labels.
const MAX_NODE_BYTES: usize = 16 * 1024;
/// Time between checks whether the earlier run of an agent has ended.
const COPY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn register(
    api: &Api,
    request: Request<proto::RegisterNodeRequest>,
) -> Result<Response<proto::RegisterNodeResponse>, Status> {
    let command = parse_registration(request.get_ref())?;
    let node = parse_node(&request.get_ref().id)?;
    let incarnation = Incarnation(request.get_ref().incarnation);
    let (allowed_node, host) = (access::allowed_node(&request), sender_host(&request));
    let ended = request.get_ref().ended_incarnation.map(Incarnation);
    let register = async {
        access::check_node(allowed_node.as_ref(), &node)?;
        if !api.has_only_local_agents {
            reject_copy(api, &node, incarnation, ended, &host).await?;
        }
        let version = version_of(check_reply(api.handle.register(command).await?)?)?;
        (api.leadership).modify(|state| state.hosts.forget_copy(node.as_str(), incarnation));
        Ok(proto::RegisterNodeResponse { version })
    };
    api.respond_or_forward::<proto::RegisterNodeRequest>(register.await, request)
        .await
}

/// Waits until the earlier run of an agent has stopped, unless it is the one that has `ended`. Returns an error if that run
/// sends another heartbeat, so that a cloned host cannot take its node.
async fn reject_copy(
    api: &Api,
    node: &NodeId,
    incarnation: Incarnation,
    ended: Option<Incarnation>,
    host: &str,
) -> Result<(), Failure> {
    let start = Instant::now().into_std();
    let is_earlier_run = |known: &&Node| known.incarnation < incarnation && Some(known.incarnation) != ended;
    let mut is_waiting = false;
    loop {
        let (model, now) = (api.model.borrow().clone(), Instant::now().into_std());
        let earlier = model.nodes.get(node).filter(is_earlier_run);
        let liveness = api.leadership.read(|state| {
            earlier.map_or(Liveness::Stopped, |known| {
                state.leases.liveness(known, start, now)
            })
        });
        match liveness {
            Some(Liveness::Stopped) => return Ok(()),
            Some(Liveness::Running) => {
                tracing::warn!(%node, host, "ignoring a copy of an agent: stop it");
                (api.leadership).modify(|state| {
                    state
                        .hosts
                        .record_copy(Role::Agent, node.as_str(), host, Some(incarnation), now)
                });
                return Err(Status::already_exists(format!("another agent runs as node {node}")).into());
            }
            Some(Liveness::Unknown) if is_waiting => {}
            Some(Liveness::Unknown) => {
                tracing::info!(%node, host, "waiting for the lease of an earlier run of the agent");
                is_waiting = true;
            }
            // This fails on a follower. A new leader is about to grant the leases.
            None => api.handle.read_barrier().await?,
        }
        sleep(COPY_CHECK_INTERVAL).await;
    }
}

pub(crate) async fn drain(
    api: &Api,
    request: &proto::DrainNodeRequest,
) -> Result<proto::ChangeResponse, Failure> {
    let command = Command::DrainNode {
        node: parse_node(&request.node)?,
        draining: request.draining,
        origin: origin(&request.by),
    };
    api.change(command, &request.dedup).await
}

pub(crate) async fn remove(
    api: &Api,
    request: &proto::RemoveNodeRequest,
) -> Result<proto::ChangeResponse, Failure> {
    let command = Command::RemoveNode {
        node: parse_node(&request.node)?,
        origin: origin(&request.by),
    };
    api.change(command, &request.dedup).await
}

pub(crate) async fn leave(
    api: &Api,
    request: Request<proto::LeaveRequest>,
) -> Result<Response<proto::LeaveResponse>, Status> {
    let message = request.get_ref();
    let (node, has_stopped) = (parse_node(&message.node)?, message.has_stopped);
    access::check_node(access::allowed_node(&request).as_ref(), &node)?;
    let command = Command::Leave {
        node: node.clone(),
        incarnation: Incarnation(message.incarnation),
        has_stopped,
    };
    let result = api.write(command, None).await.map(|_| {
        tracing::info!(%node, has_stopped, "node is leaving");
        proto::LeaveResponse {}
    });
    api.respond_or_forward(result, request).await
}

fn parse_node(name: &str) -> Result<NodeId, Status> {
    NodeId::new(name).map_err(|error| invalid("node", error))
}

fn parse_registration(message: &proto::RegisterNodeRequest) -> Result<Command, Status> {
    let bytes = message.address.len()
        + message.build.as_deref().map_or(0, str::len)
        + message
            .labels
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum::<usize>();
    if bytes > MAX_NODE_BYTES {
        return Err(invalid(
            "labels",
            format!("expected at most {MAX_NODE_BYTES} bytes, found {bytes}"),
        ));
    }
    // Gateways connect to this address. Without this check, a mistake would only show up as an unreachable node.
    port_of(&message.address).map_err(|problem| invalid("address", problem))?;
    Ok(Command::RegisterNode {
        id: NodeId::new(&message.id).map_err(|error| invalid("id", error))?,
        incarnation: Incarnation(message.incarnation),
        address: message.address.clone(),
        labels: message.labels.clone(),
        capacity: parse_capacity(message.capacity.clone().unwrap_or_default())?,
        build: message.build.clone(),
    })
}

fn parse_capacity(message: proto::Capacity) -> Result<Capacity, Status> {
    let gpus = message.gpus.len();
    if gpus > MAX_GPUS {
        return Err(invalid(
            "capacity.gpus",
            format!("expected at most {MAX_GPUS}, found {gpus}"),
        ));
    }
    if let Some(gpu) = message.gpus.iter().find(|gpu| gpu.model.len() > MAX_MODEL_BYTES) {
        let found = gpu.model.len();
        return Err(invalid(
            "capacity.gpus.model",
            format!("expected at most {MAX_MODEL_BYTES} bytes, found {found}"),
        ));
    }
    let unusable = &message.unusable_gpus;
    if unusable.len() > MAX_GPUS || unusable.iter().any(|gpu| gpu.reason.len() > MAX_GPU_REASON_BYTES) {
        return Err(invalid(
            "capacity.unusable_gpus",
            format!("expected at most {MAX_GPUS} reasons of up to {MAX_GPU_REASON_BYTES} bytes"),
        ));
    }
    Ok(message.into())
}
