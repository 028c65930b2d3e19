//! Checks that the control plane knows all settings of a pipeline. Earlier releases would ignore new ones.

use anyhow::Context as _;
use mosec_control_plane::state::format::BUILD;
use mosec_types::PipelineSpec;
use mosec_types::feature::{Feature, Features, Unsupported};

use crate::connect::Cluster;
use crate::failure::Result;

/// Returns an error with the names of the members that lack a feature of `spec`. The leader checks the other processes.
pub(crate) async fn check(cluster: &Cluster, spec: &PipelineSpec) -> Result {
    require(cluster, Feature::needed_by(spec)).await
}

/// Like [`check`], for any features.
pub(crate) async fn require(cluster: &Cluster, needed: Features) -> Result {
    const CONTEXT: &str = "cannot get the features of the control plane";
    if needed.is_empty() {
        return Ok(());
    }
    // An older member that forwards the leader's response also removes the features from it.
    let status = cluster.client.status().await.context(CONTEXT)?;
    let Some(&feature) = Feature::missing_in(&status.features).intersection(&needed).next() else {
        return Ok(());
    };
    let members = cluster.client.members().await.context(CONTEXT)?.members;
    let other_builds = members.into_iter().filter_map(|member| {
        let build = member.report?.build;
        (build != BUILD).then(|| format!("member {} ({build})", member.id))
    });
    let mut processes: Vec<_> = other_builds.collect();
    if processes.is_empty() {
        processes.push("a member".into());
    }
    Err(anyhow::Error::from(Unsupported { feature, processes }).into())
}
