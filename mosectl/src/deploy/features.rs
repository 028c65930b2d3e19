//! Checks that the control plane knows all settings of a pipeline. Earlier releases would ignore new ones.

use anyhow::Context as _;
use mosec_api::proto::NodeHealth;
use mosec_cli::failure::Result;
use mosec_scheduler::state::format::BUILD;
use mosec_types::PipelineSpec;
use mosec_types::feature::{Feature, Features, Unsupported};

use crate::connect::Cluster;

const CONTEXT: &str = "cannot get the features of the control plane";

/// Returns an error with the names of the members that lack a feature of `spec`. The leader checks the other processes.
pub(crate) async fn check(cluster: &Cluster, spec: &PipelineSpec) -> Result {
    require(cluster, Feature::needed_by(spec)).await
}

/// Returns whether all running processes have [`Feature::FileAttributes`]. A pipeline is also deployed without it.
pub(super) async fn has_file_attributes(cluster: &Cluster) -> Result<bool> {
    let status = cluster.client.status().await.context(CONTEXT)?;
    let members = cluster.client.members().await.context(CONTEXT)?.members;
    let is_in = |names: &[String]| names.iter().any(|name| name == Feature::FileAttributes.name());
    // Only the leader reports its features. Members before 0.3.0 refuse a `path` anyway.
    let mut reports = members.into_iter().filter_map(|member| member.report);
    let mut agents = status.nodes.iter().filter(|it| {
        it.node
            .as_ref()
            .is_some_and(|node| node.health() == NodeHealth::Up)
    });
    Ok(is_in(&status.features)
        && !reports.any(|report| report.build.starts_with("0.3."))
        && !agents.any(|agent| is_in(&agent.missing_features))
        && !status
            .gateways
            .iter()
            .any(|gateway| is_in(&gateway.missing_features)))
}

/// Like [`check`], for any features.
pub(crate) async fn require(cluster: &Cluster, needed: Features) -> Result {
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
