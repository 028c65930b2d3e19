//! API call of `mosectl plan`: returns where a deployment would place its replicas, without deploying it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use mosec_types::topology::{Deployment, Phase};
use mosec_types::{PipelineSpec, Revision};
use mosec_wire::control::proto;

use super::features;
use super::spec::parse_spec;
use crate::api::Api;
use crate::api::forward::Failure;
use crate::api::refusal::rejection_status;
use crate::planner::failures::StartFailures;
use crate::reconcile::placement::{in_place, plan_with_failures};
use crate::state::{Model, Rollout, check_routes};

pub(crate) async fn plan(api: &Api, request: &proto::PlanRequest) -> Result<proto::PlanResponse, Failure> {
    let spec = parse_spec(request.spec.clone())?;
    features::check(api, &spec).await?;
    let model = api.read().await?;
    // A deployment would fail if another pipeline uses one of the routes, so the plan fails too.
    check_routes(&model, &spec).map_err(|refusal| rejection_status(&refusal))?;
    let failures = api
        .leadership
        .read(|leader_state| leader_state.leases.start_failures(Instant::now()));
    Ok(plan_response(&model, &failures.unwrap_or_default(), spec))
}

/// Returns where the replicas of a new revision would be placed while all current replicas keep running, or after
/// a rollout in place has stopped the serving ones.
fn plan_response(model: &Model, failures: &StartFailures, spec: PipelineSpec) -> proto::PlanResponse {
    let serving = model.serving(&spec.name);
    let (revision, serving_spec) = match serving {
        Some(rollout) => {
            let Deployment { revision, spec, .. } = &rollout.deployment;
            (Some(revision.0), Some(spec.as_ref().into()))
        }
        None => (None, None),
    };
    // Revisions are numbered by state version, so no revision has the next version's number yet.
    let next = Revision(model.version.saturating_add(1));
    let deployment = Deployment::new(next, Arc::new(spec), Phase::Starting, Vec::new());
    let rollout = Rollout {
        promoted: deployment.spec.rollout.canary.is_none(),
        ..Rollout::new(deployment, 0)
    };
    let beside = || plan_with_failures(failures, model, &rollout, &BTreeSet::new());
    let is_allowed = serving.is_some_and(|serving| in_place::is_allowed(&rollout, serving));
    let (plan, stops_serving, proposal) = match in_place::plan_if_needed(failures, model, &rollout) {
        Some(plan) if is_allowed => (plan, true, None),
        Some(_) => (beside(), false, Some(in_place::proposal(&rollout))),
        None => (beside(), false, None),
    };
    proto::PlanResponse {
        placements: plan.placements.iter().map(Into::into).collect(),
        unplaced: plan.unplaced.iter().map(ToString::to_string).collect(),
        serving: revision,
        serving_spec,
        stops_serving,
        proposal,
    }
}
