//! `mosectl batch`. It is an ordinary HTTP client, and needs no identity.
//!
//! `input` divides the file into parts, and `transfer` runs a few of them at a time as batches of the `api`. `results`
//! appends each finished part to the `journal`, which finally becomes the output.

mod api;
mod bar;
mod input;
mod journal;
mod results;
mod transfer;

use std::path::Path;

use anyhow::{Context as _, anyhow};
use serde_json::json;

pub(crate) use self::api::Api;
use self::api::ApiError;
use self::bar::Bar;
use self::input::Input;
use self::journal::{Journal, Written};
use self::transfer::Transfer;
use crate::failure::{Exit, Failure, Result};
use crate::options::Output;
use crate::terminal::sanitize;

pub(crate) async fn run(api: &Api, path: &Path, output: &Path, format: Output) -> Result {
    journal::ensure_absent(output)?;
    let input = Input::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut journal = open_journal(api, output)?;
    let sent = journal.state.parts.iter().map(|part| &part.hash);
    if !input.hashes.iter().take(sent.len()).eq(sent) {
        let problem = anyhow!("{} has changed since the command was interrupted", path.display());
        return Err(Failure::from(problem)
            .hint("restore it to continue. To start again, first run the command with --cancel"));
    }
    check_server(api).await?;
    let mut bar = Bar::new();
    if let Some(warning) = input.warning {
        bar.note(&format!("warning: {warning}"));
    }
    bar.note(&match journal.state.parts.is_empty() {
        true => format!(
            "sending {}; after an interruption, the same command continues",
            lines(input.requests)
        ),
        false => format!("continuing from {}", journal.dir.display()),
    });
    Transfer::new(api, &mut journal, input, bar).run().await?;
    report(journal.publish(output)?, output, format)
}

pub(crate) async fn cancel(api: &Api, output: &Path, format: Output) -> Result {
    let mut journal = open_journal(api, output)?;
    if journal.state.parts.is_empty() {
        return Err(anyhow!(
            "there is nothing to cancel: no interrupted command has the output {}",
            output.display()
        )
        .into());
    }
    check_server(api).await?;
    transfer::withdraw(api, &mut journal).await?;
    journal.state.parts.clear();
    format.print(
        &json!({"cancelled": true}),
        &format!("cancelled the work for {}\n", sanitize(&output.to_string_lossy())),
    )
}

fn open_journal(api: &Api, output: &Path) -> Result<Journal> {
    let mut journal = Journal::open(output)?;
    let previous = std::mem::replace(&mut journal.state.url, api.url.to_string());
    if !journal.state.parts.is_empty() && previous != journal.state.url {
        let problem = anyhow!(
            "{} has the progress of a command for {previous}",
            journal.dir.display()
        );
        return Err(Failure::from(problem)
            .hint("use that URL to continue or to --cancel, or choose another name for the output"));
    }
    Ok(journal)
}

/// Finds a wrong address or key before the first upload. From then on, the command waits for a server that is down.
async fn check_server(api: &Api) -> Result {
    let Some(error) = api
        .batch("none")
        .await
        .err()
        .filter(|error| !error.is_unknown_id())
    else {
        return Ok(());
    };
    let (exit, hint) = match error {
        ApiError::Connection(_) => (
            Exit::Unreachable,
            "check that the service is running, and the scheme and port of the URL",
        ),
        _ if error.is_temporary() => return Ok(()),
        ApiError::Rejected {
            status: 401 | 403, ..
        } => (
            Exit::Failed,
            "send a valid key with -H \"Authorization: Bearer KEY\"",
        ),
        _ => (
            Exit::Failed,
            "the server has no /v1/batches: give the route `jobs=True` in its script, or `jobs: true` in its manifest",
        ),
    };
    Err(Failure::new(exit, error).hint(hint))
}

fn report(written: Written, output: &Path, format: Output) -> Result {
    let (total, output) = (lines(written.lines), sanitize(&output.to_string_lossy()));
    let counts = json!({"lines": written.lines, "failed": written.failed});
    format.print(&counts, &format!("wrote {total} to {output}\n"))?;
    let Some(first) = written.first_failure else {
        return Ok(());
    };
    let problem = anyhow!("{} of {total} failed, first {first}", written.failed);
    Err(Failure::new(Exit::FailedLines, problem)
        .hint(format!("their lines in {output} have the field \"error\"")))
}

fn lines(count: u64) -> String {
    format!("{count} line{}", if count == 1 { "" } else { "s" })
}
