//! Decides whether the serving revision may stop first, if a newer one needs its resources (ADR 40).

use std::collections::BTreeSet;

use mosec_types::PipelineName;
use mosec_types::topology::Phase;

use crate::state::{Model, Rollout};

/// Returns whether `rollout` may stop the `serving` revision. A rollback may undo an update in place in the same way.
pub fn is_allowed(rollout: &Rollout, serving: &Rollout) -> bool {
    let has_setting = Rollout::allows_in_place;
    rollout.promoted && (has_setting(rollout) || (rollout.skip_canary && has_setting(serving)))
}

/// Returns whether the `serving` revision can stop for `rollout` without an outage, because gateways hold its requests.
pub fn holds_requests(rollout: &Rollout, serving: &Rollout) -> bool {
    rollout.promoted && serving.deployment.spec.idle_timeout.is_some()
}

/// Returns whether the `serving` revision may stop for `rollout` in one of these two ways.
pub fn may_stop(rollout: &Rollout, serving: &Rollout) -> bool {
    is_allowed(rollout, serving) || holds_requests(rollout, serving)
}

/// Returns the pipelines in which resources may pass from the serving revision to a newer one, or back after its failure.
pub(super) fn pipelines_in_transition(model: &Model) -> BTreeSet<&PipelineName> {
    let is_in_transition = |name: &&PipelineName| {
        let mut revisions = model
            .rollouts_of(name)
            .skip_while(|it| it.deployment.phase != Phase::Serving);
        revisions
            .next()
            .is_some_and(|serving| revisions.any(|newer| is_allowed(newer, serving)))
    };
    let allowed = model.rollouts.values().filter(|it| it.allows_in_place());
    let names = allowed.map(|it| &it.deployment.spec.name);
    names.filter(is_in_transition).collect()
}

/// Returns what users can do about a rollout that needs to stop the serving revision, but may not.
pub fn proposal(rollout: &Rollout) -> String {
    let fix = if !rollout.promoted {
        "deploy without `rollout.canary`, and with `--in-place`"
    } else if rollout.skip_canary {
        "deploy the earlier code with `--in-place`"
    } else {
        "add `--in-place`, or set `rollout.in_place: true` in the manifest"
    };
    format!("to stop the serving revision first, {fix}: requests then get 503 until the new one is ready")
}
