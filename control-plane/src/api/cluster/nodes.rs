//! API calls that register, drain and remove nodes, and the call with which an agent leaves.

use std::time::Duration;

use mosec_api::{port_of, proto};
use mosec_scheduler::state::Command;
use mosec_tls::Role;
use mosec_types::resources::MAX_GPUS;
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
    if let Command::RegisterNode { id, incarnation, .. } = &command {
        access::check_node(access::allowed_node(&request).as_ref(), id)?;
        reject_copy(api, id, *incarnation, &sender_host(&request)).await?;
    }
    let register = async {
        let version = version_of(check_reply(api.handle.register(command).await?)?)?;
        Ok(proto::RegisterNodeResponse { version })
    };
    api.respond_or_forward::<proto::RegisterNodeRequest>(register.await, request)
        .await
}

/// Returns an error if an earlier run of the agent sends another heartbeat, so that a cloned host cannot take its node.
async fn reject_copy(api: &Api, node: &NodeId, incarnation: Incarnation, host: &str) -> Result<(), Status> {
    let start = Instant::now().into_std();
    loop {
        let now = Instant::now().into_std();
        let heartbeat = (api.leadership).read(|state| state.leases.earlier_run(node, incarnation, now));
        match heartbeat.flatten() {
            None => return Ok(()),
            Some(time) if time <= start => sleep(COPY_CHECK_INTERVAL).await,
            Some(_) => {
                tracing::warn!(%node, host, "ignoring a copy of an agent: stop it");
                (api.leadership)
                    .modify(|state| state.hosts.record_copy(Role::Agent, node.as_str(), host, now));
                return Err(Status::already_exists(format!(
                    "another agent runs as node {node}"
                )));
            }
        }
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
