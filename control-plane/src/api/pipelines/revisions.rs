//! API calls that create, list and delete revisions.

use std::sync::Arc;

use mosec_api::proto;
use mosec_scheduler::comparison::identical_revision;
use mosec_scheduler::state::format::THIRD;
use mosec_scheduler::state::{Command, Outcome, Reply, RevisionRecord, restart_target, rollback_target};
use mosec_types::feature::Feature;
use mosec_types::units::to_millis;
use mosec_types::{PipelineName, Revision};
use tonic::Status;

use super::{bundles, features};
use crate::api::cluster::history::check_no_former_history;
use crate::api::forward::{Failure, parse_dedup, unexpected_reply};
use crate::api::spec::parse_spec;
use crate::api::{Api, invalid, origin, secrets};

pub(crate) async fn deploy(
    api: &Api,
    request: &proto::DeployRequest,
) -> Result<proto::DeployResponse, Failure> {
    let spec = parse_spec(request.spec.clone())?;
    let (origin, dedup) = (origin(&request.by), parse_dedup(&request.dedup)?);
    features::check(api, &spec).await?;
    let is_limited = !request.by_scope.is_empty();
    secrets::values::check(api, &spec, is_limited).await?;
    // Only the leader logs deployments with a bundle, because it checks first that a majority has the bundle.
    let leader = api.handle.leader();
    let leads = leader
        .as_ref()
        .is_some_and(|leader| leader.id == api.handle.member);
    if (spec.source.bundle.is_some() || !spec.file_lists().is_empty()) && !leads {
        return Err(Failure::NotLeader(leader));
    }
    check_no_former_history(api)?;
    bundles::ensure_replicated(api, &spec).await?;
    let _comparing;
    if request.if_changed {
        _comparing = api.comparison_lock.lock().await;
        let model = api.read().await?;
        // After a lost response, the client must learn that it has created the revision. The log has that reply.
        let is_repeated = dedup.as_ref().is_some_and(|dedup| {
            let last = model.clients.get(&dedup.client);
            last.is_some_and(|last| last.seq >= dedup.seq)
        });
        if let Some(Revision(revision)) = identical_revision(&model, &spec).filter(|_| !is_repeated) {
            return Ok(proto::DeployResponse {
                revision,
                is_unchanged: true,
            });
        }
    }
    let command = Command::Deploy {
        spec: Arc::new(spec),
        healthy_deadline_ms: healthy_deadline(api, request.healthy_deadline_ms, request.uses_start_timeout),
        origin,
        is_limited,
    };
    deploy_response(api.write(command, dedup).await?)
}

pub(crate) async fn rollback(
    api: &Api,
    request: &proto::RollbackRequest,
) -> Result<proto::DeployResponse, Failure> {
    let (pipeline, to) = (parse_pipeline(&request.pipeline)?, request.revision.map(Revision));
    let is_limited = !request.by_scope.is_empty();
    // If there is no such revision, the command reports it.
    let target = rollback_target(&api.model.borrow(), &pipeline, to);
    if let Ok(target) = target {
        features::check(api, &target.spec).await?;
        secrets::values::check(api, &target.spec, is_limited).await?;
    }
    let command = Command::Rollback {
        pipeline,
        to,
        healthy_deadline_ms: healthy_deadline(api, request.healthy_deadline_ms, request.uses_start_timeout),
        origin: origin(&request.by),
        skip_canary: true,
        is_limited,
    };
    deploy_response(api.write(command, parse_dedup(&request.dedup)?).await?)
}

pub(crate) async fn restart(
    api: &Api,
    request: &proto::RestartRequest,
) -> Result<proto::DeployResponse, Failure> {
    let (pipeline, is_limited) = (parse_pipeline(&request.pipeline)?, !request.by_scope.is_empty());
    // If there is nothing to restart, the command reports it.
    if let Ok(spec) = restart_target(&*api.read().await?, &pipeline) {
        features::check(api, &spec).await?;
        secrets::values::check(api, &spec, is_limited).await?;
    }
    check_no_former_history(api)?;
    if request.in_place {
        features::require(api, [Feature::InPlace].into()).await?;
    }
    let command = Command::Restart {
        pipeline,
        in_place: request.in_place,
        healthy_deadline_ms: request.healthy_deadline_ms,
        origin: origin(&request.by),
        is_limited,
    };
    deploy_response(api.write(command, parse_dedup(&request.dedup)?).await?)
}

pub(crate) async fn delete(
    api: &Api,
    request: &proto::DeleteRequest,
) -> Result<proto::DeleteResponse, Failure> {
    let command = Command::Delete {
        pipeline: parse_pipeline(&request.pipeline)?,
        origin: origin(&request.by),
    };
    api.write(command, parse_dedup(&request.dedup)?).await?;
    Ok(proto::DeleteResponse {})
}

pub(crate) async fn list(
    api: &Api,
    request: &proto::HistoryRequest,
) -> Result<proto::HistoryResponse, Failure> {
    let pipeline = parse_pipeline(&request.pipeline)?;
    let model = api.read().await?;
    let log = model.revision_logs.get(&pipeline);
    let log = log.ok_or_else(|| Status::not_found(format!("there is no pipeline {pipeline}")))?;
    let revisions = log.records().iter().map(to_message).collect();
    let decisions = model
        .scaling_logs
        .get(&pipeline)
        .into_iter()
        .flat_map(|log| log.iter());
    let stage_names = |revision| {
        let stages = log.find(revision).into_iter().flat_map(|it| &it.spec.stages);
        stages.map(|it| it.name.clone()).collect()
    };
    let scaling = decisions.map(|decision| proto::ScalingDecision {
        revision: decision.revision.0,
        activity: decision.activity.name().into(),
        replicas: decision.replicas.clone(),
        reason: decision.reason.clone(),
        at_unix_ms: decision.at_unix_ms,
        stages: stage_names(decision.revision),
    });
    Ok(proto::HistoryResponse {
        revisions,
        scaling: scaling.collect(),
    })
}

fn deploy_response(reply: Reply) -> Result<proto::DeployResponse, Failure> {
    let Reply::Deployed { revision } = reply else {
        return Err(unexpected_reply(&reply).into());
    };
    tracing::info!(%revision, "revision deployed");
    Ok(proto::DeployResponse {
        revision: revision.0,
        is_unchanged: false,
    })
}

/// Returns the requested deadline, the control plane's default, or zero if the specification decides.
fn healthy_deadline(api: &Api, requested_ms: u64, uses_start_timeout: bool) -> u64 {
    match requested_ms {
        _ if uses_start_timeout && api.model.borrow().format >= THIRD => 0,
        0 => to_millis(api.healthy_deadline),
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
        images: proto::StageImage::list(&record.spec),
        stages: Vec::from_iter(record.spec.stages.iter().map(|stage| stage.name.clone())),
    }
}
