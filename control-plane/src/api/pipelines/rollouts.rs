//! API calls that change running pipelines without creating a revision.

use mosec_api::proto;
use mosec_scheduler::state::Command;
use mosec_types::Revision;
use mosec_types::spec::MAX_REPLICAS;

use super::revisions::parse_pipeline;
use crate::api::forward::Failure;
use crate::api::{Api, invalid, origin};

pub(crate) async fn promote(
    api: &Api,
    request: &proto::PromoteRequest,
) -> Result<proto::ChangeResponse, Failure> {
    let command = Command::Promote {
        pipeline: parse_pipeline(&request.pipeline)?,
        revision: request.revision.map(Revision),
        origin: origin(&request.by),
    };
    api.change(command, &request.dedup).await
}

pub(crate) async fn abort(
    api: &Api,
    request: &proto::AbortRequest,
) -> Result<proto::ChangeResponse, Failure> {
    let command = Command::Abort {
        pipeline: parse_pipeline(&request.pipeline)?,
        revision: request.revision.map(Revision),
        origin: origin(&request.by),
    };
    api.change(command, &request.dedup).await
}

pub(crate) async fn scale(
    api: &Api,
    request: &proto::ScaleRequest,
) -> Result<proto::ChangeResponse, Failure> {
    if request.replicas.is_empty() {
        return Err(invalid("replicas", "expected at least one stage").into());
    }
    for (stage, found) in &request.replicas {
        if !(1..=MAX_REPLICAS).contains(found) {
            let problem = format!("expected 1 to {MAX_REPLICAS}, found {found}");
            return Err(invalid(&format!("replicas.{stage}"), problem).into());
        }
    }
    let command = Command::Scale {
        pipeline: parse_pipeline(&request.pipeline)?,
        replicas: request.replicas.clone(),
        origin: origin(&request.by),
    };
    api.change(command, &request.dedup).await
}

pub(crate) async fn set_traffic(
    api: &Api,
    request: &proto::SetTrafficRequest,
) -> Result<proto::ChangeResponse, Failure> {
    if request.weight > 100 {
        let problem = format!("expected 0 to 100 percent, found {}", request.weight);
        return Err(invalid("weight", problem).into());
    }
    let command = Command::SetTraffic {
        pipeline: parse_pipeline(&request.pipeline)?,
        revision: request.revision.map(Revision),
        weight: request.weight,
        origin: origin(&request.by),
    };
    api.change(command, &request.dedup).await
}
