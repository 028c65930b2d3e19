//! Warns of changes after which accepted jobs fail, or cannot be read.

use std::time::Duration;

use mosec_api::proto::Backlog;
use mosec_types::topology::Phase;
use mosec_types::{ApiKey, KeyName, PipelineName, PipelineSpec, Revision};
use tokio::time::timeout;

use super::running_revisions;
use crate::connect::Cluster;

/// The change itself reports a control plane that does not respond.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The revision that gets all requests after a change.
pub(crate) enum Next<'a> {
    Nothing,
    Spec(&'a PipelineSpec),
    Revision(Revision),
    Serving,
}

/// Returns a warning for each route whose queued jobs are at risk.
pub(crate) async fn of_pipeline(cluster: &Cluster, name: &PipelineName, next: Next<'_>) -> Vec<String> {
    let Ok(Ok(mut revisions)) = timeout(TIMEOUT, running_revisions(cluster)).await else {
        return Vec::new();
    };
    revisions.retain(|(it, _)| it.spec.name == *name);
    let found = revisions.iter().find(|(it, _)| match next {
        Next::Revision(number) => it.revision == number,
        _ => it.phase == Phase::Serving,
    });
    let (next, which) = match (next, found) {
        (Next::Nothing, _) => (None, ""),
        (Next::Spec(spec), _) => (Some(spec), "new"),
        (Next::Revision(_), Some((it, _))) => (Some(&*it.spec), "new"),
        (Next::Serving, Some((it, _))) => (Some(&*it.spec), "serving"),
        (_, None) => return Vec::new(),
    };
    let warning = |backlog: &Backlog| {
        let mut accepting = revisions.iter().filter(|(it, _)| it.phase.accepts_requests());
        let risk = accepting.find_map(|(it, _)| risk(backlog, &it.spec, next, which))?;
        let queued = backlog.queued + backlog.repeating;
        let noun = if queued == 1 { "job" } else { "jobs" };
        (queued > 0).then(|| format!("{queued} queued {noun} of {} {risk}", backlog.path))
    };
    revisions
        .iter()
        .flat_map(|(_, it)| &it.backlogs)
        .filter_map(warning)
        .collect()
}

fn risk(
    backlog: &Backlog,
    current: &PipelineSpec,
    next: Option<&PipelineSpec>,
    which: &str,
) -> Option<String> {
    let Some(next) = next else {
        return Some("will fail, because the pipeline is deleted".into());
    };
    let mut routes = current.routes.iter().filter(|it| it.address() == backlog.path);
    let old = routes.find(|it| it.models.first().map_or("", String::as_str) == backlog.model)?;
    let routes = Vec::from_iter(next.routes.iter().filter(|it| it.address() == old.address()));
    if routes.is_empty() {
        return Some(format!(
            "will fail, because the {which} revision does not have this path"
        ));
    }
    // A route without models gets the names that no other route has.
    let for_model = |name: &String| {
        let named = routes.iter().find(|it| it.models.contains(name));
        named.or_else(|| routes.iter().find(|it| it.models.is_empty()))
    };
    if let Some(name) = old.models.iter().find(|name| for_model(name).is_none()) {
        return Some(format!(
            "may fail, because the {which} revision does not have the model {name}"
        ));
    }
    let reason = match for_model(&backlog.model) {
        None => "serves only its `models`",
        Some(new) if new.jobs.is_none() => {
            "has no `jobs` there, and so has the timeouts of ordinary requests"
        }
        Some(new) if (old.public || current.keys.is_none()) && !new.public && next.keys.is_required() => {
            "requires API keys"
        }
        Some(_) => return None,
    };
    Some(format!("may fail, because the {which} revision {reason}"))
}

/// Returns a warning if a key can have jobs that no other valid key shares.
pub(crate) async fn of_key(cluster: &Cluster, name: &KeyName) -> Option<String> {
    let (records, revisions) = tokio::join!(
        timeout(TIMEOUT, cluster.client.keys()),
        timeout(TIMEOUT, running_revisions(cluster))
    );
    let revisions = revisions.ok()?.ok()?;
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
