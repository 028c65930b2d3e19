//! Warns of changes after which accepted jobs fail, or cannot be read.

use std::time::Duration;

use mosec_types::topology::{Deployment, Phase};
use mosec_types::{ApiKey, KeyName, PipelineName, PipelineSpec, Revision};
use mosec_wire::control::proto::Backlog;
use tokio::time::timeout;

use crate::connect::Cluster;

/// The change itself reports a control plane that does not respond.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The successor of the serving revision.
pub(crate) enum Next<'a> {
    Nothing,
    Spec(&'a PipelineSpec),
    Revision(Revision),
}

/// Returns a warning for each route whose queued jobs are at risk.
pub(crate) async fn of_pipeline(cluster: &Cluster, name: &PipelineName, next: Next<'_>) -> Vec<String> {
    let revisions = revisions(cluster).await;
    let next = match next {
        Next::Nothing => None,
        Next::Spec(spec) => Some(spec),
        Next::Revision(number) => match revisions.iter().find(|(it, _)| it.revision == number) {
            Some((found, _)) => Some(&*found.spec),
            None => return Vec::new(),
        },
    };
    let is_serving = |it: &Deployment| it.spec.name == *name && it.phase == Phase::Serving;
    let Some((serving, backlogs)) = revisions.iter().find(|(it, _)| is_serving(it)) else {
        return Vec::new();
    };
    let waiting = |backlog: &Backlog| backlog.queued + backlog.repeating;
    let warning = |backlog: &Backlog| {
        let (path, queued, risk) = (
            &backlog.path,
            waiting(backlog),
            risk(backlog, &serving.spec, next)?,
        );
        let noun = if queued == 1 { "job" } else { "jobs" };
        Some(format!("{queued} queued {noun} of {path} {risk}"))
    };
    backlogs
        .iter()
        .filter(|it| waiting(it) > 0)
        .filter_map(warning)
        .collect()
}

fn risk(backlog: &Backlog, serving: &PipelineSpec, next: Option<&PipelineSpec>) -> Option<String> {
    let Some(next) = next else {
        return Some("will fail, because the pipeline is deleted".into());
    };
    let mut routes = serving.routes.iter().filter(|it| it.path == backlog.path);
    let old = routes.find(|it| it.models.first().map_or("", String::as_str) == backlog.model)?;
    let routes = Vec::from_iter(next.routes.iter().filter(|it| it.path == old.path));
    if routes.is_empty() {
        return Some("will fail, because the new revision does not have this path".into());
    }
    // A route without models gets the names that no other route has.
    let for_model = |name: &String| {
        let named = routes.iter().find(|it| it.models.contains(name));
        named.or_else(|| routes.iter().find(|it| it.models.is_empty()))
    };
    if let Some(name) = old.models.iter().find(|name| for_model(name).is_none()) {
        return Some(format!(
            "may fail, because the new revision does not have the model {name}"
        ));
    }
    let reason = match for_model(&backlog.model) {
        None => "serves only its `models`",
        Some(new) if new.jobs.is_none() => {
            "has no `jobs` there, and so has the timeouts of ordinary requests"
        }
        Some(new) if (old.public || serving.keys.is_none()) && !new.public && next.keys.is_required() => {
            "requires API keys"
        }
        Some(_) => return None,
    };
    Some(format!("may fail, because the new revision {reason}"))
}

/// Returns a warning if a key can have jobs that no other valid key shares.
pub(crate) async fn of_key(cluster: &Cluster, name: &KeyName) -> Option<String> {
    let (records, revisions) = tokio::join!(timeout(TIMEOUT, cluster.client.keys()), revisions(cluster));
    let records = records.ok()?.ok()?.into_iter();
    let keys = Vec::from_iter(records.filter_map(|it| Some((ApiKey::try_from(it.key?).ok()?, it.expired))));
    let (old, _) = keys.iter().find(|(key, _)| key.name == *name)?;
    let owner = old.job_owner();
    let limits = [
        old.rate.map(|rate| format!(" --rate {rate}")),
        old.parallel.map(|parallel| format!(" --parallel {parallel}")),
        old.pipelines
            .as_ref()
            .map(|scope| format!(" --pipelines '{scope}'")),
    ];
    let limits = String::from_iter(limits.into_iter().flatten());
    let has_successor = keys
        .iter()
        .any(|(key, is_expired)| !is_expired && key.name != *name && key.job_owner() == owner);
    (!has_successor && revisions.iter().any(|(it, _)| it.spec.has_jobs())).then(|| {
        format!(
            "if key {name} has jobs, the queued ones fail, and no client can read their results: to pass them to a new \
             key, run `mosectl key create --name {name}{limits} --jobs-of sha256:{}`",
            String::from(owner)
        )
    })
}

async fn revisions(cluster: &Cluster) -> Vec<(Deployment, Vec<Backlog>)> {
    let Ok(Ok(status)) = timeout(TIMEOUT, cluster.client.status()).await else {
        return Vec::new();
    };
    let all = status.deployments.into_iter();
    all.filter_map(|it| Some((Deployment::try_from(it.deployment?).ok()?, it.backlogs)))
        .collect()
}
