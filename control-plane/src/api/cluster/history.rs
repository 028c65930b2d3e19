//! API calls that replace a former history with the history of this control plane.
//!
//! A history is one Raft log. A control plane that has lost its disks starts with a new log, and so with a new
//! history. Gateways and agents keep following the former history until an operator accepts the new one.

use std::time::Instant;

use mosec_api::proto;
use mosec_scheduler::reconcile::LeaderState;
use mosec_scheduler::reports::former::FollowedHistory;
use mosec_scheduler::state::{Command, Model, Origin, Proposal, Refusal, Reply, apply, commands_to_adopt};
use mosec_tls::Role;
use mosec_types::spec::MAX_REPLICAS;
use mosec_types::units::to_millis;
use mosec_types::{HistoryId, Topology};
use tonic::{Request, Response, Status};

use crate::access;
use crate::api::forward::{check_reply, error_status};
use crate::api::{Api, invalid, origin, spec};
use crate::raft::handle::check_size;

/// Maximum length of the process ID, which identifies one run of a gateway or agent.
const MAX_PROCESS_BYTES: usize = 64;
/// Number of characters of the process ID to display if the process has no certificate with a name.
const SHORT_PROCESS_CHARS: usize = 8;
/// Maximum number of processes named in a status.
const MAX_LISTED_PROCESSES: usize = 8;
/// Maximum topology version of a former history. This history continues with higher versions, which must fit
/// into 64 bits.
const MAX_VERSION: u64 = 1 << 60;

/// Records which history a process follows. Only the leader stores this. Other members forward the call.
pub(crate) async fn report(
    api: &Api,
    mut request: Request<proto::ReportHistoryRequest>,
) -> Result<Response<proto::ReportHistoryResponse>, Status> {
    if let Some(peer) = access::caller(&request).peer()
        && peer.role != Role::ControlPlane
    {
        request.get_mut().from = peer.to_string();
    }
    let message = request.get_ref();
    if !(1..=MAX_PROCESS_BYTES).contains(&message.process.len()) {
        let found = message.process.len();
        let problem = format!("expected 1 to {MAX_PROCESS_BYTES} bytes, found {found}");
        return Err(invalid("process", problem));
    }
    let history = HistoryId::new(message.history).ok_or_else(|| invalid("history", "is missing"))?;
    let topology = message.topology.clone().map(Topology::try_from).transpose();
    let topology = topology.map_err(|error| invalid("topology", error))?;
    let from = match message.from.as_str() {
        "" => message
            .process
            .get(..SHORT_PROCESS_CHARS)
            .unwrap_or(&message.process),
        known => known,
    };
    let leads = api.handle.leading_term().is_some();
    let record = |leader_state: &mut LeaderState| {
        let (process, version) = (&message.process, message.version);
        let now = Instant::now();
        leader_state
            .former_histories
            .record_report(process, from, history, version, topology, now)
    };
    if leads && let Some(wants_topology) = api.leadership.modify(record) {
        return Ok(Response::new(proto::ReportHistoryResponse { wants_topology }));
    }
    api.forward(api.handle.leader(), request).await
}

/// Replaces all former histories with the history of this control plane. Adopts their revisions first, so that
/// agents keep running them.
pub(crate) async fn accept(
    api: &Api,
    request: Request<proto::AcceptHistoryRequest>,
) -> Result<Response<proto::AcceptHistoryResponse>, Status> {
    let user = access::requesting_user(&request, &request.get_ref().by);
    // The client must call the leader itself. This call writes hundreds of log entries, and a forwarded call would time
    // out before that.
    api.handle.read_barrier().await.map_err(error_status)?;
    // The client's own timeout may also expire. A separate task therefore finishes the work even if the client
    // disconnects.
    let (api, expected) = (api.clone(), request.get_ref().history);
    let replacing = mosec_tasks::spawn(async move { replace(&api, expected, &user).await });
    let replaced = replacing.await;
    replaced.map_err(|error| Status::internal(format!("accepting the history failed: {error}")))?
}

/// Replaces all former histories. `expected` is the history that the operator expects this control plane to have.
/// Zero skips this check.
async fn replace(
    api: &Api,
    expected: u64,
    user: &str,
) -> Result<Response<proto::AcceptHistoryResponse>, Status> {
    // A repeated call waits here until the first one has finished. Otherwise it would propose the same commands.
    let _guard = api.handle.change_lock.lock().await;
    let current = api.model.borrow().history.clone();
    let current =
        current.ok_or_else(|| Status::unavailable("this control plane has no history yet: try again"))?;
    if expected != 0 && expected != current.id.get() {
        let problem = format!(
            "this control plane has history {}, not {expected:016x}: check the current history with `mosectl status`",
            current.id
        );
        return Err(Status::failed_precondition(problem));
    }
    let mut response = proto::AcceptHistoryResponse {
        history: current.id.get(),
        former: Vec::new(),
    };
    let _adopting = api.leadership.pause_for_adoption();
    for former in former_histories(api) {
        let Some(topology) = &former.topology else {
            return Err(Status::unavailable(
                "the gateways and agents have not sent their former topology yet: try again",
            ));
        };
        let origin = origin(user);
        for command in adoption_commands(api, &former, topology, &origin)? {
            match api.handle.propose(command.into()).await.map_err(error_status)? {
                // The agent has registered itself in the meantime, with a newer incarnation.
                Reply::Refused(Refusal::StaleIncarnation { .. }) => {}
                reply => drop(check_reply(reply)?),
            }
        }
        tracing::info!(former = %former.history, current = %current.id, user, "history accepted");
        response.former.push(to_message(&former));
    }
    Ok(Response::new(response))
}

/// Rejects an invalid topology. A single gateway or agent has sent it, and all members would store it.
fn check_topology(former: &FollowedHistory, topology: &Topology) -> Result<(), Status> {
    let problem = |problem: &dyn std::fmt::Display| {
        let processes: Vec<_> = former
            .processes
            .iter()
            .take(MAX_LISTED_PROCESSES)
            .map(String::as_str)
            .collect();
        let (history, processes) = (former.history, processes.join(", "));
        Status::failed_precondition(format!(
            "the topology of history {history} is invalid: {problem}. It was sent by one of these processes: {processes}"
        ))
    };
    if topology.version > MAX_VERSION {
        return Err(problem(&format_args!(
            "version {} is too large",
            topology.version
        )));
    }
    for deployment in topology
        .deployments
        .iter()
        .filter(|deployment| deployment.phase.needs_replicas())
    {
        spec::validate(&deployment.spec).map_err(|status| problem(&status.message()))?;
        if let Some(count) = deployment
            .replica_counts()
            .into_iter()
            .find(|count| *count > MAX_REPLICAS)
        {
            let name = &deployment.spec.name;
            return Err(problem(&format_args!("a stage of {name} has {count} replicas")));
        }
    }
    Ok(())
}

/// Returns the commands that replace a former history. The commands adopt its revisions, and then let its processes
/// follow this history. Tries the commands on a copy of the state first, so that a rejection changes nothing.
fn adoption_commands(
    api: &Api,
    former: &FollowedHistory,
    topology: &Topology,
    origin: &Origin,
) -> Result<Vec<Command>, Status> {
    check_topology(former, topology)?;
    let mut model = Model::clone(&api.model.borrow());
    // The limits that users have set are lost, so each rollout gets enough time for the slowest start.
    let limits = topology.deployments.iter().map(|it| it.spec.step_timeout());
    let deadline = limits.fold(api.healthy_deadline, Ord::max);
    let deadline = to_millis(deadline);
    let mut commands = commands_to_adopt(&model, topology, deadline, origin);
    commands.push(Command::AcceptHistory {
        replaces: former.history,
        last_version: topology.version,
        origin: origin.clone(),
    });
    let index = model.version;
    for (index, command) in (index + 1..).zip(&commands) {
        let proposal = Proposal::from(command.clone());
        check_size(&proposal).map_err(error_status)?;
        check_reply(apply(&mut model, index, proposal))?;
    }
    Ok(commands)
}

/// Returns the former histories that processes currently follow.
fn former_histories(api: &Api) -> Vec<FollowedHistory> {
    let model = api.model.borrow().clone();
    let list = |leader_state: &LeaderState| {
        leader_state
            .former_histories
            .list(model.history.as_ref(), Instant::now())
    };
    api.leadership.read(list).unwrap_or_default()
}

/// Returns the former histories for the cluster status.
pub(crate) fn former_history_messages(api: &Api) -> Vec<proto::FormerHistory> {
    former_histories(api).iter().map(to_message).collect()
}

/// Returns an error if this control plane has no revisions but processes still follow a former history. Agents
/// would not start a new deployment then.
pub(crate) fn check_no_former_history(api: &Api) -> Result<(), Status> {
    let is_empty = api.model.borrow().rollouts.is_empty();
    let Some(former) = former_histories(api).into_iter().next().filter(|_| is_empty) else {
        return Ok(());
    };
    let (count, former) = (former.processes.len(), former.history);
    Err(Status::failed_precondition(format!(
        "{count} processes still follow the former history {former} and would ignore this deployment: run `mosectl cluster accept` first"
    )))
}

fn to_message(former: &FollowedHistory) -> proto::FormerHistory {
    proto::FormerHistory {
        history: former.history.get(),
        followed_by: former.processes.len().try_into().unwrap_or(u32::MAX),
        processes: former
            .processes
            .iter()
            .take(MAX_LISTED_PROCESSES)
            .cloned()
            .collect(),
        pipelines: former.pipelines().into_iter().collect(),
    }
}
