//! API call of `mosectl plan`: returns where a deployment would place its replicas, without deploying it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use mosec_api::proto;
use mosec_scheduler::comparison::identical_revision;
use mosec_scheduler::planner::failures::StartFailures;
use mosec_scheduler::reconcile::placement::fit::{Fit, UpdateRoom};
use mosec_scheduler::reconcile::placement::in_place;
use mosec_scheduler::state::{Model, Rollout, check_routes, check_secrets};
use mosec_types::topology::{Deployment, Phase, Placement};
use mosec_types::{NodeId, PipelineSpec, ReplicaId, Revision};

use super::features;
use crate::api::cluster::history::check_no_former_history;
use crate::api::forward::Failure;
use crate::api::refusal::rejection_status;
use crate::api::spec::parse_spec;
use crate::api::{Api, secrets};

pub(crate) async fn plan(api: &Api, request: &proto::PlanRequest) -> Result<proto::PlanResponse, Failure> {
    let spec = parse_spec(request.spec.clone())?;
    features::check(api, &spec).await?;
    let model = api.read().await?;
    check_no_former_history(api)?;
    // A deployment would fail if another pipeline uses one of the routes, so the plan fails too.
    check_routes(&model, &spec).map_err(|refusal| rejection_status(&refusal))?;
    let is_limited = !request.by_scope.is_empty();
    check_secrets(&model, &spec, is_limited).map_err(|refusal| rejection_status(&refusal))?;
    secrets::values::check(api, &spec, is_limited).await?;
    let failures = api
        .leadership
        .read(|leader_state| leader_state.leases.start_failures(Instant::now()));
    let job_problem = api
        .leadership
        .read(|it| it.job_problem(Instant::now()))
        .flatten()
        .filter(|_| spec.has_jobs());
    let mut response = proto::PlanResponse {
        identical_revision: Some(identical_revision(&model, &spec).map_or(0, |revision| revision.0)),
        max_bundle_bytes: Some(api.bundles.limits().max_bytes),
        ..plan_response(&model, &failures.unwrap_or_default(), spec, is_limited)
    };
    response.warnings.extend(job_problem.map(|it| it.to_string()));
    Ok(response)
}

/// Returns where the replicas of a new revision would be placed, and what happens to the other revisions.
fn plan_response(
    model: &Model,
    failures: &StartFailures,
    spec: PipelineSpec,
    is_limited: bool,
) -> proto::PlanResponse {
    let serving = model.serving(&spec.name);
    let mut notes = Vec::new();
    if let Some(other) = model.rolling_out(&spec.name).map(|it| it.deployment.revision) {
        notes.push(format!("the rollout of revision {other} would end"));
    }
    // Revisions are numbered by state version, so no revision has the next version's number yet.
    let next = Revision(model.version.saturating_add(1));
    let deployment = Deployment::new(next, Arc::new(spec), Phase::Starting, Vec::new());
    let rollout = Rollout {
        promoted: deployment.spec.rollout.canary.is_none(),
        warm_nodes: serving.map_or_else(BTreeSet::new, |it| it.warm_nodes_for(&deployment.spec)),
        ..Rollout::new(deployment, 0)
    };
    let room = UpdateRoom::new(model, failures, &rollout);
    let fit = room.fit();
    let replacement = serving.and_then(|serving| match fit {
        Fit::InSteps => {
            Some("both revisions do not fit, so the serving one would give up its replicas step by step")
        }
        Fit::InPlace if in_place::holds_requests(&rollout, serving) => {
            Some("the serving revision would stop first: requests wait for the new one")
        }
        Fit::InPlace if in_place::is_allowed(&rollout, serving) => {
            Some("the serving revision would stop first: requests get 503 until the new one is ready")
        }
        Fit::Beside | Fit::InPlace | Fit::No => None,
    });
    let proposal = (fit == Fit::InPlace && replacement.is_none()).then(|| in_place::proposal(&rollout));
    let (evicted, plan) = room.plan(&rollout.minimum(), |_| {
        if replacement.is_some() { 0 } else { u32::MAX }
    });
    if !evicted.is_empty() {
        notes.push("other pipelines would stop or shrink to make room".into());
    }
    if evicted
        .iter()
        .flat_map(|it| &it.replicas)
        .any(|(it, _)| it.phase == Phase::Canary)
    {
        notes.push(
            "a canary would stop with its pipeline, and fails if it does not fit at the next start".into(),
        );
    }
    notes.extend(replacement.map(Into::into));
    let warning = |revision| {
        // Limited deployers must not learn the names of other pipelines.
        let other = match is_limited {
            true => format!("revision {revision} of another pipeline"),
            false => format!("pipeline {}", model.rollouts[&revision].deployment.spec.name),
        };
        format!(
            "{other} cannot start while this one runs, so its requests will fail: add a node, or set `idle_timeout` and no higher `priority`"
        )
    };
    let displaced = plan.unplaced.is_empty().then(|| room.displaced(&evicted, &plan));
    let mut warnings = Vec::from_iter(displaced.into_iter().flatten().map(warning));
    let stopped = serving.filter(|_| fit == Fit::InPlace && replacement.is_some());
    warnings.extend(stopped.and_then(|it| drain_warning(model, it)));
    warnings.extend(serving.and_then(|_| canary_warning(&rollout.deployment.spec)));
    warnings.extend(shared_node_warning(&plan.placements));
    let used = BTreeSet::from_iter(plan.placements.iter().map(|at| &at.node));
    for node in &failures.full_disks {
        match used.contains(node) {
            true => warnings.push(format!(
                "the disk of node {node} is full, and no other node has room: delete files there, or replicas may fail to start"
            )),
            false => notes.push(format!("node {node} gets no replica, because its disk is full")),
        }
    }
    proto::PlanResponse {
        placements: plan.placements.iter().map(Into::into).collect(),
        unplaced: plan.unplaced.iter().map(ToString::to_string).collect(),
        serving: serving.map(|it| it.deployment.revision.0),
        serving_spec: serving.map(|it| it.deployment.spec.as_ref().into()),
        serving_replicas: serving.map(Rollout::minimum).unwrap_or_default(),
        notes,
        proposal,
        warnings,
        max_bundle_bytes: None,
        identical_revision: None,
    }
}

/// Warns if a revision that stops for an update could not get its places back.
fn drain_warning(model: &Model, serving: &Rollout) -> Option<String> {
    let mut nodes = serving.deployment.placements.iter().map(|at| &at.node);
    let node = nodes.find(|id| model.nodes.get(id).is_some_and(|it| it.draining))?;
    Some(format!(
        "if the update fails, the serving revision cannot return to the drained node {node} before `mosectl node uncordon {node}`"
    ))
}

/// Warns if one node has a rank of each replica of a stage. Without that node, none of them could serve.
fn shared_node_warning(placements: &[Placement]) -> Option<String> {
    let replicas_of = |stage, node: Option<&NodeId>| {
        let own = placements.iter().filter(|at| at.stage == stage);
        let there = own.filter(|at| node.is_none_or(|node| at.node == *node));
        BTreeSet::from_iter(there.map(|at| at.replica)).len()
    };
    // Such a node has a rank of the first replica.
    let mut first = placements
        .iter()
        .filter(|at| at.rank.is_some() && at.replica == ReplicaId(1));
    let shared = first.find(|at| {
        let count = replicas_of(at.stage, None);
        count > 1 && replicas_of(at.stage, Some(&at.node)) == count
    })?;
    Some(format!(
        "each replica has a rank on node {}, so requests fail if it is lost: add nodes until two replicas share none",
        shared.node
    ))
}

/// Warns if a replica of the canary would get at least twice the requests of one after the rollout.
fn canary_warning(spec: &PipelineSpec) -> Option<String> {
    let canary = spec.rollout.canary.as_ref().filter(|it| it.replicas > 0)?;
    let widest = spec.stages.iter().max_by_key(|stage| stage.replicas)?;
    let needed = widest.replicas * canary.weight / 100;
    (needed >= 2 * canary.replicas).then(|| {
        format!(
            "the canary gets {}% of the requests with {} of {} replicas of stage {}: lower `rollout.canary.weight`, or set `rollout.canary.replicas` to {needed}",
            canary.weight, canary.replicas, widest.replicas, widest.name
        )
    })
}

#[cfg(test)]
mod tests {
    use mosec_scheduler::fixtures::{
        gpu_stage, group, model, node_with_gpus, pipeline, placement, rollout, stage, up_node, with_canary,
    };
    use mosec_types::topology::Placement;

    use super::*;

    #[test]
    fn a_plan_fails_only_if_the_deployment_would() {
        let mut node = up_node("a");
        node.capacity.gpus = vec![Default::default(); 2];
        let spec = |replicas, gpus| {
            let mut stage = stage("A", replicas);
            stage.needs.gpus = gpus;
            pipeline("p", vec![stage])
        };
        let on_gpu = |gpu: u32| Placement {
            gpus: vec![gpu],
            ..placement(0, gpu + 1, "a")
        };
        // The phase of a revision on both GPUs, the new one, the number of its unplaced replicas, and the advice.
        for (phase, new, unplaced, expected) in [
            (Phase::Serving, spec(2, 100), 0, "step by step"),
            (
                Phase::Starting,
                spec(1, 200),
                0,
                "the rollout of revision 5 would end",
            ),
            (Phase::Serving, spec(1, 200), 1, "add `--in-place`"),
            (Phase::Serving, spec(3, 100), 3, ""),
            (Phase::Retiring, spec(1, 200), 0, ""),
        ] {
            let old = rollout(5, &spec(2, 100), phase, vec![on_gpu(0), on_gpu(1)]);
            let plan = plan_response(
                &model(7, [node.clone()], vec![old]),
                &StartFailures::default(),
                new,
                false,
            );
            let advice = plan.notes.concat() + &plan.proposal.unwrap_or_default();
            assert_eq!(
                (plan.unplaced.len(), advice.is_empty()),
                (unplaced, expected.is_empty()),
                "{advice}"
            );
            assert!(advice.contains(expected), "{advice}");
        }
    }

    #[test]
    fn a_plan_warns_if_the_serving_revision_could_not_return() {
        let mut nodes = ["a", "b"].map(|name| node_with_gpus(name, 1));
        nodes[0].draining = true;
        let places = [(0, "a"), (1, "b")].map(|(stage, node)| Placement {
            gpus: vec![0],
            ..placement(stage, 1, node)
        });
        let mut spec = pipeline("p", vec![gpu_stage("A", 1), gpu_stage("B", 1)]);
        let model = model(7, nodes, vec![rollout(5, &spec, Phase::Serving, places.into())]);
        spec = pipeline("p", vec![gpu_stage("A", 1)]);
        spec.rollout.in_place = true;
        let warnings = plan_response(&model, &StartFailures::default(), spec, false).warnings;
        assert!(
            warnings.concat().ends_with("`mosectl node uncordon a`"),
            "{warnings:?}"
        );
    }

    #[test]
    fn a_plan_warns_if_another_pipeline_could_no_longer_start() {
        let spec = |name, may_stop: bool, priority| PipelineSpec {
            idle_timeout: may_stop.then_some(std::time::Duration::from_secs(60)),
            priority,
            ..pipeline(name, vec![gpu_stage("A", 1)])
        };
        for (gpus, new, is_limited, expected) in [
            (1, spec("new", false, 0), false, Some("pipeline old")),
            (
                1,
                spec("new", true, 1),
                true,
                Some("revision 5 of another pipeline"),
            ),
            (1, spec("new", true, 0), false, None),
            (2, spec("new", false, 0), false, None),
        ] {
            let place = Placement {
                gpus: vec![0],
                ..placement(0, 1, "a")
            };
            let old = rollout(5, &spec("old", true, 0), Phase::Serving, vec![place]);
            let model = model(7, [node_with_gpus("a", gpus)], vec![old]);
            let warnings = plan_response(&model, &StartFailures::default(), new, is_limited).warnings;
            assert_eq!(
                warnings.first().and_then(|it| it.split(" cannot start").next()),
                expected
            );
        }
    }

    #[test]
    fn a_node_that_all_replicas_need_causes_a_warning() {
        let warning = |groups: &[[&str; 2]]| {
            let ranks = (1..)
                .zip(groups)
                .flat_map(|(replica, nodes)| group(replica, nodes, None));
            shared_node_warning(&Vec::from_iter(ranks))
        };
        assert!(warning(&[["a", "b"], ["b", "c"]]).unwrap().contains("on node b,"));
        assert_eq!(warning(&[["a", "b"], ["b", "c"], ["c", "a"]]), None);
        assert_eq!(warning(&[["a", "b"]]), None);
        assert_eq!(
            shared_node_warning(&[placement(0, 1, "a"), placement(0, 2, "a")]),
            None
        );
    }

    #[test]
    fn a_canary_with_too_few_replicas_for_its_weight_causes_a_warning() {
        let warning = |replicas| canary_warning(&with_canary(pipeline("p", vec![stage("A", replicas)])));
        assert_eq!(warning(19), None);
        assert!(warning(30).unwrap().ends_with("`rollout.canary.replicas` to 3"));
    }
}
