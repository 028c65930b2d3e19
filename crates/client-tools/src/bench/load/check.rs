//! Sends the samples one by one before the measurement. This starts and warms up the pipeline, and finds mistakes early.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use hyper::Method;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::format::count;
use mosec_cli::terminal::{Progress, print_to_stderr};

use super::exchange::exchange;
use crate::bench::input::{Sample, Target};
use crate::bench::results::outcome::{Cause, Fault, Success, millis};
use crate::bench::results::plan::Plan;
use crate::bench::results::words::time;

/// Time after which the user is told why a response may take long.
const PATIENCE: Duration = Duration::from_secs(2);
const JOBS_WARNING: &str = "warning: each request becomes a job, so this test measures only submissions, and its jobs \
    stay queued: to measure the model, remove the headers Prefer and Mosec-Webhook\n";

/// Checks the first sample, and as many others as the duration of a level permits.
pub(crate) async fn check_samples(target: &Target, plan: &Plan, progress: &mut Progress) -> Result {
    let first = send_first(target, plan.first_timeout(), progress).await?;
    if first
        .headers
        .get("preference-applied")
        .is_some_and(|value| value == "respond-async")
    {
        progress.clear();
        print_to_stderr(JOBS_WARNING);
    }
    let (started, total) = (Instant::now(), target.samples.len());
    let samples = count(total as u64, "sample");
    let mut checked = 1;
    while checked < total && started.elapsed() < plan.duration {
        progress.show(&format!("checking {samples}"));
        let sample = target.next_sample();
        match exchange(target, sample, plan.timeout(), false).await {
            Ok(_) => checked += 1,
            // The sample is not the cause. The first level reports the limit.
            Err(fault) if fault.cause.is_rejection() => break,
            Err(fault) => return Err(explain(target, sample, &fault)),
        }
    }
    let took = time(millis(first.latency));
    progress.print_line(&format!(
        "checked {checked} of {samples}; the first response took {took}"
    ));
    Ok(())
}

pub(crate) async fn send_first(
    target: &Target,
    timeout: Duration,
    progress: &mut Progress,
) -> Result<Success> {
    let sample = target.next_sample();
    let mut response = std::pin::pin!(exchange(target, sample, timeout, false));
    let result = match tokio::time::timeout(PATIENCE, &mut response).await {
        Ok(result) => result,
        Err(_) => {
            progress.show(&format!(
                "waiting up to {timeout:?} for the first response: the pipeline may have to start"
            ));
            response.await
        }
    };
    result.map_err(|fault| explain(target, sample, &fault))
}

pub(crate) fn explain(target: &Target, sample: &Sample, fault: &Fault) -> Failure {
    let failure = Failure::from(match (fault.cause, target.url.authority()) {
        (Cause::Connect, Some(address)) => anyhow!("cannot connect to {address}: {}", fault.detail),
        _ => anyhow!(fault.describe(&sample.name)),
    });
    match hint(target, sample, fault) {
        Some(hint) => failure.hint(hint),
        None => failure,
    }
}

fn hint(target: &Target, sample: &Sample, fault: &Fault) -> Option<&'static str> {
    let is_path = || str::from_utf8(&sample.body).is_ok_and(|text| Path::new(text).exists());
    Some(match fault.cause {
        Cause::Connect if fault.detail.contains("certificate") => {
            "use the host name in the certificate, and name its authority with --cacert FILE"
        }
        Cause::Connect => "check that the service is running, and the scheme and port of the URL",
        Cause::Timeout => "if requests take this long, raise --timeout",
        Cause::Status(status) => match status.as_u16() {
            300..400 => "redirects are not followed: use the final URL",
            401 => "send a valid key with -H \"Authorization: Bearer KEY\"",
            404 => "the URL needs the path of a route: /openapi/playground/ lists them",
            405 if target.method == Method::GET => {
                "name a sample request with -d BODY, -d @FILE or -F NAME=@FILE"
            }
            _ if is_path() => "to send a file instead of its name, write @ before the name",
            400 | 422 | 500 if sample.body.starts_with(b"[") => {
                "an array is one request: if it is a list of requests, convert it with `jq -c '.[]'`"
            }
            _ => return None,
        },
        Cause::Disconnect | Cause::Stream => return None,
    })
}
