//! Removes the settings that need a control plane, so that a script for a cluster also runs without one.

use std::collections::BTreeSet;
use std::mem::take;

use mosec_types::{PipelineSpec, RolloutSpec};

/// Resets these settings, and logs the names of those that were set.
pub(super) fn remove(spec: &mut PipelineSpec) {
    let mut settings = vec![
        ("idle_timeout", spec.idle_timeout.take().is_some()),
        ("max_start_wait", spec.max_start_wait.take().is_some()),
        ("priority", take(&mut spec.priority) != 0),
        ("rollout", take(&mut spec.rollout) != RolloutSpec::default()),
        ("host", remove_hosts(spec)),
    ];
    for stage in &mut spec.stages {
        settings.extend([
            ("max_replicas", stage.max_replicas.take().is_some()),
            ("target_load", stage.target_load.take().is_some()),
            ("node_selector", !take(&mut stage.node_selector).is_empty()),
            ("spread", !take(&mut stage.spread).is_empty()),
            ("anti_affinity", !take(&mut stage.anti_affinity).is_empty()),
        ]);
    }
    let names = BTreeSet::from_iter(
        settings
            .into_iter()
            .filter_map(|(name, is_set)| is_set.then_some(name)),
    );
    if !names.is_empty() {
        let names = Vec::from_iter(names).join(", ");
        tracing::info!(target: "mosec", "these settings apply only after `mosectl deploy`: {names}");
    }
}

/// Lets clients reach the routes at `localhost`, unless the hosts are needed to tell them apart. Returns whether any was removed.
fn remove_hosts(spec: &mut PipelineSpec) -> bool {
    let mut without_hosts = spec.clone();
    for route in &mut without_hosts.routes {
        route.host = None;
    }
    // A name that is not valid must remain for its error.
    let may_remove = without_hosts != *spec && spec.validate().is_ok() && without_hosts.validate().is_ok();
    if may_remove {
        *spec = without_hosts;
    }
    may_remove
}
