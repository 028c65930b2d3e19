//! Follows a revision until it serves or has failed, and shows its progress.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use mosec_api::ControlError;
use mosec_api::proto::{RevisionRecord, StatusResponse};
use mosec_cli::failure::{Failure, Result, VERSION_MISMATCH};
use mosec_cli::format::indent;
use mosec_cli::options::Output;
use mosec_cli::terminal;
use mosec_cli::terminal::Progress;
use mosec_types::rollout::MIN_STEP_TIMEOUT;
use mosec_types::{PipelineName, Revision};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use crate::connect::{Cluster, OUTAGE_TIMEOUT, fetch_report};
use crate::deploy::rollout_deadline::{RolloutDeadline, WaitDecision};
use crate::deploy::{gateways, print_warnings};
use crate::report::status::{ReplicaReport, Report, RevisionReport, StageReport, warnings};

/// Interval between status requests. Short enough for a live display, and negligible load for the leader.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CTRL_C_EXIT_CODE: u8 = 130;
const MISSING_PACKAGE_HINT: &str = "if the nodes lack a package, add it to `requirements` in the script or manifest, or install it in the Python of each node";

/// State in which the wait for a rollout has ended.
#[derive(Debug)]
pub(crate) struct Ending {
    pub(crate) report: EndingReport,
    /// Text for the user, or an error if the revision has failed, is removed, or is still in progress at the deadline.
    pub(crate) message: Result<String>,
    /// The status after the gateways have applied the outcome. Empty if it is unknown.
    pub(crate) status: StatusResponse,
}

/// Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Serialize)]
pub(crate) struct EndingReport {
    pipeline: PipelineName,
    revision: u64,
    /// False if `deploy --if-changed` has found this revision instead of creating it.
    pub(crate) changed: bool,
    /// `serving`, `canary`, `failed`, `removed` or `unfinished`.
    outcome: &'static str,
    /// Revision that served until this one replaced it.
    replaced: Option<u64>,
    /// Reason for the failure.
    reason: Option<String>,
    routes: Vec<String>,
    models: Vec<String>,
    /// Warnings of the leader about the effects of a deployment, and those of the replicas.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

impl Ending {
    /// Prints the result, and returns the error of the rollout. JSON is printed in both cases.
    pub(crate) async fn print(mut self, cluster: &Cluster, output: Output) -> Result {
        let report = &mut self.report;
        if matches!(output, Output::Json) && report.outcome == "serving" {
            report.read_history(cluster.client.history(&report.pipeline).await);
        }
        output.print(report, self.message.as_deref().unwrap_or_default())?;
        self.message.map(drop)
    }
}

impl EndingReport {
    fn new(pipeline: &PipelineName, revision: Revision, outcome: &Outcome, seen: &Seen) -> Self {
        let (name, found, reason) = match outcome {
            Outcome::Serving(found) => ("serving", Some(found), None),
            Outcome::WaitingForPromotion(found) | Outcome::WaitingForRequests(found) => {
                ("canary", Some(found), None)
            }
            Outcome::Failed { reason, .. } => ("failed", None, Some(reason.clone())),
            Outcome::Removed => ("removed", None, None),
            Outcome::InProgress(found) => ("unfinished", Some(found), None),
        };
        Self {
            pipeline: pipeline.clone(),
            revision: revision.0,
            changed: true,
            outcome: name,
            replaced: seen.serving.filter(|_| matches!(outcome, Outcome::Serving(_))),
            reason,
            routes: found.map(|found| found.routes.clone()).unwrap_or_default(),
            models: found.map(|found| found.models.clone()).unwrap_or_default(),
            warnings: Vec::new(),
        }
    }

    /// Looks up the replaced revision, which a fast rollout does not show. An error does not undo the success.
    fn read_history(&mut self, history: Result<Vec<RevisionRecord>, ControlError>) {
        let is_replaced = |record: &&RevisionRecord| {
            record.outcome == "replaced" && record.replaced_by == Some(self.revision)
        };
        match history {
            Ok(history) => self.replaced = history.iter().find(is_replaced).map(|record| record.revision),
            Err(error) if self.replaced.is_none() => {
                let error = terminal::sanitize(&error.to_string());
                terminal::print_to_stderr(&format!("warning: the replaced revision is unknown: {error}\n"));
            }
            Err(_) => {}
        }
    }
}

/// Facts from the last status in which the rollout was in progress.
#[derive(Debug, Default)]
struct Seen {
    /// Revision that was serving.
    serving: Option<u64>,
    /// Setting with the time limit that a start was approaching.
    close_limit: Option<&'static str>,
}

/// Like [`wait_for_ending`], for a rollout that this command has started or promoted.
pub(crate) async fn wait_until_serving(
    cluster: &Cluster,
    pipeline: &PipelineName,
    revision: Revision,
    timeout: Option<Duration>,
) -> Result<Ending> {
    let notice = format!("{pipeline} revision {revision} is accepted");
    wait_for_ending(cluster, pipeline, revision, timeout, Some(&notice)).await
}

/// Prints `notice`, and waits until the revision serves, or until its canary needs more requests or a manual promotion.
/// Without a `timeout`, each step may take as long as the revision's stages allow for their start.
///
/// # Errors
///
/// Returns an error if the user interrupts the command, or the state of the revision is unknown.
pub(crate) async fn wait_for_ending(
    cluster: &Cluster,
    pipeline: &PipelineName,
    revision: Revision,
    timeout: Option<Duration>,
    notice: Option<&str>,
) -> Result<Ending> {
    let mut progress = Progress::new();
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot handle Ctrl-C")?;
    if let Some(notice) = notice {
        progress.print_line(notice);
    }
    let (mut seen, mut status) = (Seen::default(), StatusResponse::default());
    let wait = async {
        let outcome = wait_for_outcome(cluster, revision, &mut progress, &mut seen, timeout).await?;
        progress.clear();
        // A failed revision also changes the routes, if it had a share of the requests.
        if !matches!(outcome, Outcome::InProgress(_) | Outcome::Removed) {
            status = gateways::wait_until_applied(cluster).await;
        }
        Ok::<_, Failure>(outcome)
    };
    let outcome = tokio::select! {
        outcome = wait => outcome?,
        _ = interrupt.recv() => {
            progress.clear();
            terminal::print_to_stderr(&interrupted_message(pipeline));
            return Err(Failure::interrupted(CTRL_C_EXIT_CODE));
        }
    };
    let mut report = EndingReport::new(pipeline, revision, &outcome, &seen);
    report.warnings = outcome.warnings();
    print_warnings(&report.warnings);
    let message = match outcome {
        Outcome::Serving(found) => {
            for warning in &found.gpu_warnings {
                terminal::print_to_stderr(&format!("warning: {warning}\n"));
            }
            Ok(serving_message(pipeline, &found, cluster.gateway.as_deref()))
        }
        Outcome::Failed { reason, serving } => {
            let serving_note = match serving {
                None => String::new(),
                Some(other) if other.is_serving() => format!("\nrevision {} keeps serving", other.revision),
                Some(other) => format!(
                    "\nrevision {} serves again when its replicas are ready",
                    other.revision
                ),
            };
            let error = anyhow!(
                "{pipeline} revision {revision} failed:\n{}{serving_note}",
                indent(&reason)
            );
            let failure = Failure::from(error);
            Err(if reason.contains("ModuleNotFoundError") {
                failure.hint(MISSING_PACKAGE_HINT)
            } else if reason.contains("max_error_rate") {
                failure.hint(format!(
                    "to see the errors, run `mosectl logs {pipeline} --revision {revision}`"
                ))
            } else if let Some(setting) = seen.close_limit {
                failure.hint(format!("if the start needs more time, raise `{setting}`"))
            } else {
                failure
            })
        }
        Outcome::WaitingForPromotion(found) => Ok(canary_message(pipeline, &found)),
        Outcome::Removed => {
            let message = anyhow!("{} revision {revision} no longer exists", pipeline);
            Err(Failure::from(message).hint("it was deleted, or replaced by a newer one"))
        }
        Outcome::WaitingForRequests(found) => Ok(waiting_for_requests_message(pipeline, &found)),
        Outcome::InProgress(found) => {
            let error = anyhow!(timeout_message(
                pipeline,
                &found,
                timeout.unwrap_or(found.step_timeout)
            ));
            let hint =
                format!("the rollout continues: follow it with `mosectl rollout status {pipeline} --watch`");
            Err(Failure::from(error).hint(hint))
        }
    };
    Ok(Ending {
        report,
        message,
        status,
    })
}

/// Returns the setting that limits a step, if replicas start without errors and have used much of its time.
fn close_limit(found: &RevisionReport, timeout: Option<Duration>, elapsed: Duration) -> Option<&'static str> {
    let (setting, limit) = match (found.rollout.progress_deadline, timeout) {
        (Some(limit), _) => ("rollout.progress_deadline", limit),
        (None, Some(limit)) => ("--timeout", limit),
        (None, None) => ("start_timeout", found.step_timeout),
    };
    let is_starting = found.replicas.iter().any(|replica| replica.state == "starting");
    let has_failures = found.replicas.iter().any(|replica| replica.failed_starts > 0);
    // The clock of the leader starts earlier, and the last status precedes the failure.
    (is_starting && !has_failures && found.unplaced.is_empty() && elapsed >= limit / 2).then_some(setting)
}

/// State of a revision during or after its rollout.
#[derive(Debug, PartialEq)]
enum Outcome {
    Serving(RevisionReport),
    Failed {
        reason: String,
        /// Revision that serves the pipeline's requests instead.
        serving: Option<RevisionReport>,
    },
    /// The revision receives some requests, and waits until a user promotes it.
    WaitingForPromotion(RevisionReport),
    /// The revision receives some requests, but too few to be promoted automatically.
    WaitingForRequests(RevisionReport),
    /// The revision was deleted or replaced.
    Removed,
    InProgress(RevisionReport),
}

impl Outcome {
    /// Returns the warnings of the revision's replicas.
    fn warnings(&self) -> Vec<String> {
        match self {
            Self::Serving(found)
            | Self::WaitingForPromotion(found)
            | Self::WaitingForRequests(found)
            | Self::InProgress(found) => warnings::of_replicas(found),
            Self::Failed { .. } | Self::Removed => Vec::new(),
        }
    }
}

fn rollout_outcome(report: &Report, revision: Revision) -> Outcome {
    match report.revision(revision.0) {
        None => Outcome::Removed,
        Some(found) if found.phase == "serving" => Outcome::Serving(found.clone()),
        Some(RevisionReport {
            reason: Some(reason),
            name,
            ..
        }) => Outcome::Failed {
            reason: reason.clone(),
            serving: report.serving(name).cloned(),
        },
        Some(found) if found.waits_for_promotion => Outcome::WaitingForPromotion(found.clone()),
        Some(found) => Outcome::InProgress(found.clone()),
    }
}

/// Waits for the result of a rollout, and shows its progress.
async fn wait_for_outcome(
    cluster: &Cluster,
    revision: Revision,
    progress: &mut Progress,
    seen: &mut Seen,
    timeout: Option<Duration>,
) -> Result<Outcome> {
    let began = Instant::now();
    let mut last_response = began;
    let mut deadline = None;
    let mut has_stopped = false;
    loop {
        match cluster.client.status().await {
            Ok(response) => {
                last_response = Instant::now();
                let report = Report::try_from(response).context(VERSION_MISMATCH)?;
                match rollout_outcome(&report, revision) {
                    Outcome::InProgress(found) => {
                        seen.serving = report.serving(&found.name).map(|old| old.revision);
                        seen.close_limit = close_limit(&found, timeout, began.elapsed());
                        if let Some(old) = report.serving(&found.name).filter(|old| old.is_stopped())
                            && !std::mem::replace(&mut has_stopped, true)
                        {
                            progress.print_line(&format!(
                                "revision {} stops first: requests get 503 until revision {revision} is ready",
                                old.revision
                            ));
                        }
                        let (limit, now) = (timeout.unwrap_or(found.step_timeout), last_response.into_std());
                        let deadline = deadline.get_or_insert_with(|| RolloutDeadline::new(limit, now));
                        match deadline.check(&report, &found, now) {
                            WaitDecision::Wait => {
                                progress.show_with_details(&progress_line(&found), &found.problems())
                            }
                            WaitDecision::Stop if found.waits_for_requests => {
                                return Ok(Outcome::WaitingForRequests(found));
                            }
                            WaitDecision::Stop => return Ok(Outcome::InProgress(found)),
                        }
                    }
                    outcome => return Ok(outcome),
                }
            }
            // The control plane is unavailable during a leader change. The rollout continues meanwhile.
            Err(ControlError::Unavailable { .. })
                if deadline
                    .as_ref()
                    .is_none_or(|it| it.is_before_deadline(Instant::now().into_std()))
                    && last_response.elapsed() < OUTAGE_TIMEOUT =>
            {
                progress.show("the control plane does not respond");
            }
            Err(error) => {
                let hint = format!("revision {revision} is accepted: check it later with `mosectl status`");
                return Err(Failure::from(error).hint(hint));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the progress of a revision in one line.
fn progress_line(revision: &RevisionReport) -> String {
    let mut text = revision.progress();
    if revision.weight > 0 {
        text = format!("{} {}%  {text}", revision.phase, revision.weight);
    }
    let lacks_replicas = revision.stages.iter().any(|stage| stage.ready < stage.replicas);
    let lacks_room = revision.waits_for_gpus || !revision.unplaced.is_empty();
    match &revision.waits_for {
        // The line already contains the ready replicas.
        Some(waits_for) if lacks_room || !lacks_replicas => {
            format!("{text}  waits for {waits_for}")
        }
        _ => text,
    }
}

fn interrupted_message(pipeline: &PipelineName) -> String {
    format!(
        "the rollout of {pipeline} continues\n  \
         mosectl rollout status {pipeline} --watch   shows its progress\n  \
         mosectl rollout abort {pipeline}            ends it\n"
    )
}

fn warning_of_errors(canary: &RevisionReport) -> String {
    match (canary.traffic.errors, canary.traffic.requests) {
        (0, _) => String::new(),
        (errors, requests) => format!("\n  warning: it had errors in {errors} of {requests} requests"),
    }
}

fn canary_message(pipeline: &PipelineName, revision: &RevisionReport) -> String {
    let errors = warning_of_errors(revision);
    format!(
        "{pipeline} revision {} is a canary with {}% of the requests{errors}\n  \
         mosectl rollout promote {pipeline}   sends it all requests\n  \
         mosectl rollout abort {pipeline}     ends the rollout\n",
        revision.revision, revision.weight
    )
}

/// Returns the error for a revision that does not serve in time.
fn timeout_message(pipeline: &PipelineName, found: &RevisionReport, timeout: Duration) -> String {
    let revision = found.revision;
    match &found.problems()[..] {
        [] => format!(
            "{pipeline} revision {revision} is not serving after {timeout:?}:\n{}",
            indent(&progress_line(found))
        ),
        problems => format!(
            "{pipeline} revision {revision} is not ready after {timeout:?}:\n{}",
            indent(&problems.join("\n"))
        ),
    }
}

fn waiting_for_requests_message(pipeline: &PipelineName, found: &RevisionReport) -> String {
    let RevisionReport { revision, weight, .. } = found;
    let thresholds = &found.rollout.thresholds;
    let (received, required) = (found.traffic.requests, thresholds.min_requests);
    let mut conditions = Vec::new();
    if let Some(parts) = thresholds.max_errors {
        conditions.push(format!("at most {}% of them fail", f64::from(parts) / 100.0));
    }
    if let Some(time) = thresholds.max_p99 {
        conditions.push(format!("99% finish within {time:?}"));
    }
    let (conditions, errors) = (conditions.join(" and "), warning_of_errors(found));
    let healthy = if errors.is_empty() { "healthy " } else { "" };
    format!(
        "{pipeline} revision {revision} is a {healthy}canary with {weight}% of the requests{errors}\n  \
         it is promoted automatically after {required} requests ({received} so far), if {conditions}\n  \
         mosectl rollout status {pipeline} --watch   shows its progress\n  \
         mosectl rollout promote {pipeline}          promotes it now\n  \
         mosectl rollout abort {pipeline}            ends the rollout\n"
    )
}

/// Waits until the stages of the serving revision have the number of replicas in `replicas`, and all of them are ready.
/// Returns this revision, or `None` if none serves.
pub(crate) async fn wait_until_scaled(
    cluster: &Cluster,
    pipeline: &PipelineName,
    replicas: &BTreeMap<String, u32>,
    timeout: Option<Duration>,
) -> Result<Option<RevisionReport>> {
    let mut progress = Progress::new();
    let began = Instant::now();
    let mut limit = timeout.unwrap_or(MIN_STEP_TIMEOUT);
    loop {
        match fetch_report(cluster).await {
            Ok(report) => {
                let revisions = report.revisions_of(pipeline);
                let Some(serving) = revisions.iter().find(|revision| revision.phase == "serving") else {
                    return Ok(None);
                };
                let is_done = |stage: &StageReport| {
                    let wanted = replicas.get(&stage.name);
                    // A different goal means that another command has scaled the stage since.
                    wanted.is_none_or(|&wanted| {
                        stage.goal != wanted
                            || stage.ready
                                == if serving.awaits_start() || stage.size_reason.is_some() {
                                    stage.replicas
                                } else {
                                    wanted
                                }
                    })
                };
                // Do not wait during a rollout, because the number of replicas then depends on the new revision.
                let is_rolling_out = revisions
                    .iter()
                    .any(|revision| matches!(revision.phase, "canary" | "rolling"));
                // A new leader knows of no ready replica until the nodes have reported to it.
                let is_known = !serving.replicas.iter().any(ReplicaReport::is_unreported);
                if (is_rolling_out || serving.stages.iter().all(is_done))
                    && (is_known || began.elapsed() >= limit)
                {
                    return Ok(Some((*serving).clone()));
                }
                // Only a start that goes well gets more time.
                let has_failures = serving.replicas.iter().any(|replica| replica.failed_starts > 0);
                let is_starting = serving.unplaced.is_empty() && !has_failures;
                limit = timeout.unwrap_or(if is_starting {
                    serving.step_timeout
                } else {
                    MIN_STEP_TIMEOUT
                });
                if began.elapsed() >= limit {
                    progress.clear();
                    let problems = indent(&serving.problems().join("\n"));
                    return Err(anyhow!("{pipeline} is not scaled after {limit:?}:\n{problems}").into());
                }
                progress.show_with_details(&serving.progress(), &serving.problems());
            }
            Err(error) if began.elapsed() >= limit => return Err(error),
            // The control plane is unavailable during a leader change.
            Err(_) => progress.show("the control plane does not respond"),
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn serving_message(pipeline: &PipelineName, revision: &RevisionReport, gateway: Option<&str>) -> String {
    let mut text = format!("{pipeline} revision {} is serving\n", revision.revision);
    for address in &revision.routes {
        text.push_str(&format!("  {}\n", super::routes::url(gateway, address)));
    }
    if !revision.models.is_empty() {
        text.push_str(&format!("  models: {}\n", revision.models.join(", ")));
    }
    for found in &revision.unreachable {
        text.push_str(&format!("but {}\n", found.to_line()));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::status::tests::response;

    #[test]
    fn the_outcome_depends_on_the_phase() {
        let mut response = response();
        let report = Report::try_from(response.clone()).unwrap();
        let Outcome::InProgress(found) = rollout_outcome(&report, Revision(9)) else {
            panic!("{report:?}")
        };
        assert_eq!(found.problems().len(), 3);
        let Outcome::Failed {
            reason,
            serving: None,
        } = rollout_outcome(&report, Revision(5))
        else {
            panic!("{report:?}")
        };
        assert!(reason.contains("Traceback"));
        assert_eq!(rollout_outcome(&report, Revision(6)), Outcome::Removed);
        let serving = mosec_api::proto::Phase::Serving;
        response.deployments[0].deployment.as_mut().unwrap().phase = serving.into();
        assert!(matches!(
            rollout_outcome(&Report::try_from(response).unwrap(), Revision(9)),
            Outcome::Serving(found) if found.revision == 9
        ));
    }

    #[test]
    fn a_canary_with_too_few_requests_shows_what_promotion_requires() {
        let mut response = response();
        response.deployments[0].waits_for_requests = true;
        let report = Report::try_from(response).unwrap();
        let mut canary = report.revision(9).unwrap().clone();
        canary.weight = 10;
        (canary.traffic.requests, canary.traffic.errors) = (12, 0);
        canary.rollout.thresholds.max_errors = Some(50);
        canary.rollout.thresholds.max_p99 = Some(Duration::from_millis(250));
        let expected = "\
ocr revision 9 is a healthy canary with 10% of the requests
  it is promoted automatically after 50 requests (12 so far), if at most 0.5% of them fail and 99% finish within 250ms
  mosectl rollout status ocr --watch   shows its progress
  mosectl rollout promote ocr          promotes it now
  mosectl rollout abort ocr            ends the rollout
";
        let name = PipelineName::new("ocr").unwrap();
        assert_eq!(waiting_for_requests_message(&name, &canary), expected);
        canary.traffic.errors = 11;
        for message in [waiting_for_requests_message, canary_message] {
            assert!(message(&name, &canary).contains("\n  warning: it had errors in 11 of 12 requests\n"));
            assert!(!message(&name, &canary).contains("healthy"));
        }
    }

    #[test]
    fn the_timeout_error_shows_what_the_revision_waits_for() {
        let report = Report::try_from(response()).unwrap();
        let mut found = report.revision(9).unwrap().clone();
        let name = PipelineName::new("ocr").unwrap();
        let text = timeout_message(&name, &found, Duration::from_secs(5));
        assert!(
            text.starts_with("ocr revision 9 is not ready after 5s:\n    stage find replica 1 on node a"),
            "{text}"
        );
        (found.replicas, found.unplaced) = (Vec::new(), Vec::new());
        for stage in &mut found.stages {
            stage.ready = stage.replicas;
        }
        found.waits_for = Some("min_healthy_time: 4s of 10s".into());
        let text = timeout_message(&name, &found, Duration::from_secs(5));
        assert!(
            text.starts_with("ocr revision 9 is not serving after 5s:\n")
                && text.ends_with("waits for min_healthy_time: 4s of 10s"),
            "{text}"
        );
    }

    #[test]
    fn a_success_is_reported_without_the_history() {
        let found = Report::try_from(response()).unwrap().revision(9).unwrap().clone();
        let seen = Seen {
            serving: Some(3),
            close_limit: None,
        };
        let mut report = EndingReport::new(
            &"ocr".parse().unwrap(),
            Revision(9),
            &Outcome::Serving(found),
            &seen,
        );
        report.read_history(Err(ControlError::Rejected {
            code: tonic::Code::NotFound,
            message: "there is no pipeline ocr".into(),
        }));
        assert_eq!((report.outcome, report.replaced), ("serving", Some(3)));
    }

    #[test]
    fn only_a_slow_start_gets_the_hint_to_raise_its_limit() {
        let mut found = Report::try_from(response()).unwrap().revision(9).unwrap().clone();
        let limit = found.step_timeout;
        for replica in &mut found.replicas {
            (replica.state, replica.failed_starts) = ("starting", 0);
        }
        assert_eq!(close_limit(&found, None, limit), None, "a replica has no place");
        found.unplaced.clear();
        assert_eq!(close_limit(&found, None, limit / 10), None);
        assert_eq!(close_limit(&found, None, limit), Some("start_timeout"));
        assert_eq!(close_limit(&found, Some(limit), limit), Some("--timeout"));
        found.rollout.progress_deadline = Some(limit);
        assert_eq!(
            close_limit(&found, None, limit),
            Some("rollout.progress_deadline")
        );
    }
}
