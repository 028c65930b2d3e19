//! API calls that create and list revisions.

use std::sync::Arc;

use mosec_types::spec::MAX_SPEC_BYTES;
use mosec_types::{PipelineName, PipelineSpec, Revision};
use mosec_wire::control::proto;
use tonic::{Request, Response, Status};

use super::{bundles, features};
use crate::access;
use crate::api::cluster::history as histories;
use crate::api::{Api, check_reply, forward, invalid, origin, parse_dedup, unexpected_reply};
use crate::raft::handle::ProposeError;
use crate::state::limits::MAX_PIPELINE_REPLICAS;
use crate::state::{Command, Origin, Outcome, Proposal, Reply, RevisionRecord, rollback_target};

pub(crate) async fn deploy(
    api: &Api,
    mut request: Request<proto::DeployRequest>,
) -> Result<Response<proto::DeployResponse>, Status> {
    let user = access::requesting_user(&request, &request.get_ref().by);
    let proposal = deploy_proposal(api, request.get_ref().clone(), origin(&user))?;
    request.get_mut().by = user;
    if let Command::Deploy { spec, .. } = &proposal.command {
        features::check(api, spec).await?;
    }
    let has_bundle =
        matches!(&proposal.command, Command::Deploy { spec, .. } if spec.source.bundle.is_some());
    let reply = match api.handle.leader() {
        // Only the leader logs deployments with a bundle, because it checks first that a majority has the
        // bundle.
        leader
            if has_bundle
                && leader
                    .as_ref()
                    .is_none_or(|leader| leader.id != api.handle.member) =>
        {
            Err(ProposeError::NotLeader { leader })
        }
        _ => {
            histories::check_no_former_history(api)?;
            bundles::ensure_replicated(api, &proposal.command).await?;
            api.handle.propose(proposal).await
        }
    };
    match reply {
        Err(ProposeError::NotLeader { leader }) => {
            let send = |mut client: forward::Client, request| async move { client.deploy(request).await };
            api.forward(leader, request, send).await
        }
        reply => deploy_response(reply),
    }
}

pub(crate) async fn rollback(
    api: &Api,
    mut request: Request<proto::RollbackRequest>,
) -> Result<Response<proto::DeployResponse>, Status> {
    let user = access::requesting_user(&request, &request.get_ref().by);
    let message = request.get_ref();
    let (pipeline, to) = (parse_pipeline(&message.pipeline)?, message.revision.map(Revision));
    // If there is no such revision, the command reports it.
    let target = rollback_target(&api.model.borrow(), &pipeline, to);
    if let Ok(target) = target {
        features::check(api, &target.spec).await?;
    }
    let command = Command::Rollback {
        pipeline,
        to,
        healthy_deadline_ms: healthy_deadline(api, message.healthy_deadline_ms),
        origin: origin(&user),
        skip_canary: true,
    };
    let dedup = parse_dedup(message.dedup.clone())?;
    request.get_mut().by = user;
    match api.handle.propose(Proposal { command, dedup }).await {
        Err(ProposeError::NotLeader { leader }) => {
            let send = |mut client: forward::Client, request| async move { client.rollback(request).await };
            api.forward(leader, request, send).await
        }
        reply => deploy_response(reply),
    }
}

pub(crate) async fn history(
    api: &Api,
    request: Request<proto::HistoryRequest>,
) -> Result<Response<proto::HistoryResponse>, Status> {
    let pipeline = parse_pipeline(&request.get_ref().pipeline)?;
    let send = |mut client: forward::Client, request| async move { client.history(request).await };
    let respond = |_: &proto::HistoryRequest| {
        let model = api.model.borrow().clone();
        let log = model.revision_logs.get(&pipeline);
        let log = log.ok_or_else(|| Status::not_found(format!("there is no pipeline {pipeline}")))?;
        Ok(proto::HistoryResponse {
            revisions: log.records().iter().map(to_message).collect(),
        })
    };
    api.read_on_leader(request, send, respond).await
}

fn deploy_response(reply: Result<Reply, ProposeError>) -> Result<Response<proto::DeployResponse>, Status> {
    match check_reply(reply)? {
        Reply::Deployed { revision } => {
            tracing::info!(%revision, "revision deployed");
            Ok(Response::new(proto::DeployResponse { revision: revision.0 }))
        }
        other => Err(unexpected_reply(&other)),
    }
}

fn deploy_proposal(api: &Api, message: proto::DeployRequest, origin: Origin) -> Result<Proposal, Status> {
    let command = Command::Deploy {
        spec: Arc::new(parse_spec(message.spec)?),
        healthy_deadline_ms: healthy_deadline(api, message.healthy_deadline_ms),
        origin,
    };
    Ok(Proposal {
        command,
        dedup: parse_dedup(message.dedup)?,
    })
}

/// Returns the specification in a request after checking that it can run on a cluster.
pub(crate) fn parse_spec(spec: Option<proto::PipelineSpec>) -> Result<PipelineSpec, Status> {
    let spec = spec.ok_or_else(|| invalid("spec", "is missing"))?;
    let spec = PipelineSpec::try_from(spec).map_err(|error| invalid("spec", error))?;
    validate(&spec)?;
    check_size(&spec)?;
    Ok(spec)
}

/// Rejects a specification that does not fit into a log entry, and names its largest part.
fn check_size(spec: &PipelineSpec) -> Result<(), Status> {
    fn size(value: &impl serde::Serialize) -> usize {
        serde_json::to_vec(value).map_or(0, |json| json.len())
    }
    let total = size(spec);
    if total <= MAX_SPEC_BYTES {
        return Ok(());
    }
    let env: usize = spec.stages.iter().map(|stage| size(&stage.env)).sum();
    let args: usize = spec.stages.iter().flat_map(|stage| &stage.args).map(size).sum();
    let parts = [
        (args, "`args`: move large values into files of the code"),
        (
            env,
            "`env`, which counts once for each replica: move large values into files of the code",
        ),
        (
            size(&spec.stages) - env - args,
            "stages: split them into several pipelines",
        ),
        (size(&spec.routes), "routes: split them into several pipelines"),
        (
            size(&spec.source),
            "requirements and arguments: install some packages on the nodes instead",
        ),
        (
            size(&spec.openapi),
            "the OpenAPI document: shorten the docstrings and types of the workers",
        ),
    ];
    let (bytes, part) = parts.into_iter().max().unwrap_or_default();
    Err(Status::invalid_argument(format!(
        "the pipeline takes {total} bytes, but the maximum is {MAX_SPEC_BYTES}; {bytes} of them are for {part}"
    )))
}

/// Rejects a specification that cannot run on a cluster.
pub(crate) fn validate(spec: &PipelineSpec) -> Result<(), Status> {
    spec.validate_for_cluster()
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let replicas: u64 = spec.stages.iter().map(|stage| u64::from(stage.replicas)).sum();
    if replicas > MAX_PIPELINE_REPLICAS {
        let problem = format!("expected at most {MAX_PIPELINE_REPLICAS} replicas in total, found {replicas}");
        return Err(invalid("stages", problem));
    }
    Ok(())
}

/// Returns the requested deadline, or the control plane's default.
fn healthy_deadline(api: &Api, requested_ms: u64) -> u64 {
    match requested_ms {
        0 => u64::try_from(api.healthy_deadline.as_millis()).unwrap_or(u64::MAX),
        requested => requested,
    }
}

pub(crate) fn parse_pipeline(name: &str) -> Result<PipelineName, Status> {
    PipelineName::new(name).map_err(|error| invalid("pipeline", error))
}

fn to_message(record: &RevisionRecord) -> proto::RevisionRecord {
    let (replaced_by, reason) = match &record.outcome {
        Outcome::Replaced { by } | Outcome::Superseded { by } => (Some(by.0), String::new()),
        Outcome::Failed { reason } => (None, reason.clone()),
        Outcome::Starting | Outcome::Canary | Outcome::Rolling | Outcome::Serving => (None, String::new()),
    };
    proto::RevisionRecord {
        revision: record.revision.0,
        by: record.origin.by.clone(),
        at_unix_ms: record.origin.at_unix_ms,
        rollback_of: record.rollback_of.map(|revision| revision.0),
        outcome: record.outcome.name().into(),
        replaced_by,
        reason,
    }
}
