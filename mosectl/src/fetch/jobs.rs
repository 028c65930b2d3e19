//! Runs the steps of an operation on the job store, through a cluster or directly.

use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use mosec_cli::failure::{Failure, Result, VERSION_MISMATCH, new_call_failure};
use mosec_jobs::operate::{Action, Answer, Filter, IdKind, Operation, UserLimits, merge_errors};
use mosec_jobs::{Status, Store};
use mosec_types::PipelineName;
use mosec_types::units::{parse_choice, parse_duration, to_millis};

use crate::connect::{Cluster, check_scope};
use crate::report::jobs::{Changes, Details, Errors, List};

pub(crate) const DEFAULT_ERROR_LIMIT: usize = 1000;
/// The age that the backlog in a gateway's report may have. Gateways read it four times a second.
const BACKLOG_AGE: Duration = Duration::from_millis(500);
/// Gateways report each second, so a longer wait means that one of them is stalled.
const MAX_REPORT_WAIT: Duration = Duration::from_secs(3);
/// The status of a large cluster is large, so it is read only a few times.
const STATUS_PAUSE: Duration = Duration::from_millis(600);
/// The errors of a batch are as much work as those of this many jobs.
const JOBS_PER_BATCH: usize = 100;

#[derive(Debug, Default, PartialEq, clap::Args)]
pub(crate) struct Conditions {
    /// Only work of this pipeline.
    #[arg(long)]
    pub(crate) pipeline: Option<PipelineName>,
    /// Only work of the route with this path.
    #[arg(long, value_name = "PATH", value_parser = parse_route)]
    pub(crate) route: Option<String>,
    /// Only this state: queued, running, succeeded, failed or cancelled. A batch that ends with failed lines has failed.
    #[arg(long, value_parser = parse_state)]
    pub(crate) state: Option<Status>,
    /// Only this kind: job, batch or file.
    #[arg(long, value_parser = parse_kind)]
    pub(crate) kind: Option<IdKind>,
    /// Only work whose error contains this text. The lines of batches are not searched.
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) error: Option<String>,
    /// Only work that was submitted at least this long ago, such as 2h.
    #[arg(long, value_name = "AGE", value_parser = parse_age)]
    pub(crate) older_than: Option<Duration>,
}

/// The usual hint suggests milliseconds, which would select nearly all work.
fn parse_age(text: &str) -> Result<Duration, String> {
    parse_duration(text).map_err(|error| match parse_duration(&format!("{text}h")) {
        Ok(_) => format!("expected an age with a unit, such as {text}h for hours or {text}d for days"),
        Err(_) => error,
    })
}

pub(crate) fn parse_route(text: &str) -> Result<String, String> {
    let path = text.starts_with('/').then(|| text.to_owned());
    path.ok_or_else(|| format!("expected the path of a route, such as /inference, found {text:?}"))
}

pub(crate) fn parse_state(text: &str) -> Result<Status, String> {
    parse_choice(text, &Status::ALL.map(|state| (state.as_str(), state)))
}

pub(crate) fn parse_kind(text: &str) -> Result<IdKind, String> {
    parse_choice(text, &IdKind::ALL.map(|kind| (kind.as_str(), kind)))
}

pub(crate) fn parse_id(text: &str) -> Result<String, String> {
    let id = IdKind::of(text).map(|_| text.to_owned());
    id.ok_or_else(|| {
        format!("expected the ID of a job, batch or file as `mosectl jobs list` shows it, found {text:?}")
    })
}

#[derive(Clone, Copy)]
pub(crate) enum Source<'a> {
    Cluster(&'a Cluster),
    Store(&'a Store),
}

impl Source<'_> {
    /// Returns the newest `limit` items of each kind.
    pub(crate) async fn list(self, conditions: &Conditions, limit: usize) -> Result<List> {
        let mut list = List::default();
        for operation in self.plan(Action::List, None, conditions).await? {
            let end = list.items.len().saturating_add(limit);
            let add = |answer: Answer| {
                (list.bytes, list.max_bytes) = (answer.bytes, answer.max_bytes);
                list.items.extend(answer.items);
            };
            self.run(operation, limit.saturating_add(1), add).await?;
            list.has_more |= list.items.len() > end;
            list.items.truncate(end);
        }
        Ok(list)
    }

    pub(crate) async fn show(self, id: &str) -> Result<Details> {
        let (mut items, all) = (Vec::new(), Conditions::default());
        for operation in self.plan(Action::List, Some(id), &all).await? {
            self.run(operation, 1, |answer| items.extend(answer.items))
                .await?;
        }
        let item = items.pop().ok_or_else(|| not_found(id))?;
        let errors = match item.kind {
            IdKind::Batch => self.errors(Some(id), &all, 1).await?.errors,
            _ => Vec::new(),
        };
        Ok(Details { item, errors })
    }

    pub(crate) async fn errors(
        self,
        id: Option<&str>,
        conditions: &Conditions,
        limit: usize,
    ) -> Result<Errors> {
        let mut report = Errors::default();
        for operation in self.plan(Action::Errors, id, conditions).await? {
            let limit = limit.div_ceil(if operation.kind == IdKind::Batch {
                JOBS_PER_BATCH
            } else {
                1
            });
            let has_more = self
                .run(operation, limit, |answer| report.errors.extend(answer.errors))
                .await?;
            report.has_more |= has_more;
        }
        merge_errors(&mut report.errors);
        if let (Self::Cluster(cluster), None) = (self, id) {
            report.repeating = Some(count_repeating(cluster, conditions, !report.errors.is_empty()).await?);
        }
        Ok(report)
    }

    /// Fails if there is work that matches, but none of it can be changed.
    pub(crate) async fn change(
        self,
        action: Action,
        id: Option<&str>,
        conditions: &Conditions,
    ) -> Result<Changes> {
        if id.is_none() && *conditions == Conditions::default() {
            return Err(Failure::usage(
                "name an ID, or select work with a flag such as --route or --state",
            ));
        }
        let mut changes = Changes::default();
        for operation in self.plan(action, id, conditions).await? {
            let kind = operation.kind;
            match self
                .run(operation, usize::MAX, |answer| changes.add(kind, answer))
                .await
            {
                Err(failure) if !changes.is_empty() => {
                    return Err(failure.hint(format!(
                        "repeat the command for the rest; it has {}",
                        changes.render(action)
                    )));
                }
                result => result?,
            };
        }
        match id {
            _ if !changes.is_empty() => Ok(changes),
            _ if !changes.skipped.is_empty() => Err(anyhow!(changes.render(action)).into()),
            Some(id) if IdKind::of(id) == Some(IdKind::File) && action != Action::Delete => {
                Err(Failure::usage(format!(
                    "{id} is a file, which can only be deleted: name its batch"
                )))
            }
            Some(id) => Err(not_found(id)),
            None => Ok(changes),
        }
    }

    /// Returns the first operation for each kind.
    async fn plan(self, action: Action, id: Option<&str>, conditions: &Conditions) -> Result<Vec<Operation>> {
        if let (Self::Cluster(cluster), Some(pipeline)) = (self, &conditions.pipeline) {
            check_scope(cluster, pipeline).await?;
        }
        let filter = Filter {
            id: id.map(Into::into),
            pipeline: conditions.pipeline.clone(),
            route: conditions.route.clone(),
            state: conditions.state,
            error: conditions.error.clone(),
            older_than_ms: conditions.older_than.map(to_millis),
        };
        let wanted = conditions.kind.or(id.and_then(IdKind::of));
        let kinds = IdKind::ALL
            .into_iter()
            .filter(|kind| wanted.is_none_or(|wanted| wanted == *kind));
        Ok(kinds
            .map(|kind| Operation {
                action,
                kind,
                filter: filter.clone(),
                after: None,
                limit: 0,
            })
            .collect())
    }

    /// Returns whether it has stopped early, after `limit` items.
    async fn run(self, mut operation: Operation, limit: usize, mut add: impl FnMut(Answer)) -> Result<bool> {
        operation.limit = limit;
        loop {
            let mut answer = self.step(&operation).await?;
            operation.limit = operation.limit.saturating_sub(answer.items.len());
            operation.after = answer.next.take();
            add(answer);
            if operation.after.is_none() || operation.limit == 0 {
                return Ok(operation.after.is_some());
            }
        }
    }

    async fn step(self, operation: &Operation) -> Result<Answer> {
        let client = match self {
            Self::Store(store) => return Ok(store.operate(operation, &UserLimits::default()).await?),
            Self::Cluster(cluster) => &cluster.client,
        };
        let json = serde_json::to_string(operation)?;
        let response = client
            .operate_jobs(json, operation.action.is_change())
            .await
            .map_err(new_call_failure)?;
        match response.error {
            Some(error) => Err(anyhow!(error).into()),
            None => Ok(serde_json::from_str(&response.answer).context(VERSION_MISMATCH)?),
        }
    }
}

/// Returns the number of jobs that have failed and will run again.
///
/// A job that has just failed for the last time is still among them in the last report of its gateway. If the caller
/// `has_failures` to show, this therefore waits for newer reports.
async fn count_repeating(cluster: &Cluster, conditions: &Conditions, has_failures: bool) -> Result<u64> {
    let Conditions { pipeline, route, .. } = conditions;
    let began = Instant::now();
    loop {
        let waited = began.elapsed();
        let status = cluster.client.status().await?;
        let selected = status
            .deployments
            .iter()
            .flat_map(|it| &it.backlogs)
            .filter(|it| {
                pipeline.as_ref().is_none_or(|name| name.as_str() == it.pipeline)
                    && route.as_ref().is_none_or(|path| *path == it.path)
            });
        let count = selected.map(|it| it.repeating).sum();
        let mut reachable = status.gateways.iter().filter(|it| !it.is_unreachable);
        let is_current = reachable.all(|it| Duration::from_millis(it.last_contact_ms) + BACKLOG_AGE < waited);
        if count == 0 || !has_failures || is_current || waited > MAX_REPORT_WAIT {
            return Ok(count);
        }
        tokio::time::sleep(STATUS_PAUSE).await;
    }
}

fn not_found(id: &str) -> Failure {
    Failure::not_found(format!("cannot find {id}"))
        .hint("it may have been deleted: `mosectl jobs list` shows the stored work")
}
