//! `mosectl jobs`: lists, shows, cancels, retries and deletes jobs and batches.

mod place;

use std::num::NonZeroUsize;

use mosec_cli::failure::Result;
use mosec_cli::options::Output;
use mosec_jobs::operate::Action;

use self::place::Place;
use crate::fetch::jobs::{Conditions, DEFAULT_ERROR_LIMIT, parse_id};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List the newest jobs, batches and uploaded files, and show the size of the store.
    #[command(after_long_help = "\
Examples:
  mosectl jobs list --route /transcribe --state failed
  mosectl jobs list --script server.py")]
    List {
        #[command(flatten)]
        conditions: Conditions,
        /// Maximum number of each kind.
        #[arg(long, default_value = "20")]
        limit: NonZeroUsize,
        #[command(flatten)]
        common: Common,
    },
    /// Show one job, batch or file with its errors.
    #[command(after_long_help = "\
Examples:
  mosectl jobs show job_5f0c1d2e8a7b4c3d9e6f0a1b2c3d4e5f")]
    Show {
        /// ID of the job, batch or file.
        #[arg(value_parser = parse_id)]
        id: String,
        #[command(flatten)]
        common: Common,
    },
    /// Count the failed jobs and lines by their error.
    #[command(after_long_help = "\
Examples:
  mosectl jobs errors --pipeline speech")]
    Errors {
        #[command(flatten)]
        conditions: Conditions,
        /// Number of the newest failed jobs to count. One batch is read for each 100 of them [default: 1000].
        #[arg(long)]
        limit: Option<NonZeroUsize>,
        #[command(flatten)]
        common: Common,
    },
    /// Cancel unfinished jobs and batches. They cannot be retried.
    #[command(after_long_help = "\
Examples:
  mosectl jobs cancel --route /transcribe")]
    Cancel(Change),
    /// Run failed jobs again, and the failed lines of batches.
    #[command(after_long_help = "\
Examples:
  mosectl jobs retry --pipeline speech
  mosectl jobs retry --error expired")]
    Retry(Change),
    /// Delete finished jobs and batches with their results, and uploaded files.
    #[command(after_long_help = "\
Examples:
  mosectl jobs delete --state succeeded --older-than 2h")]
    Delete(Change),
}

#[derive(Debug, clap::Args)]
struct Change {
    /// ID of one job, batch or file. Without it, the flags select the work.
    #[arg(value_parser = parse_id)]
    id: Option<String>,
    #[command(flatten)]
    conditions: Conditions,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, clap::Args)]
struct Common {
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    place: Place,
}

pub(crate) async fn run(Args { command }: Args) -> Result {
    let (Command::List { common, .. }
    | Command::Show { common, .. }
    | Command::Errors { common, .. }
    | Command::Cancel(Change { common, .. })
    | Command::Retry(Change { common, .. })
    | Command::Delete(Change { common, .. })) = &command;
    let opened = common.place.open().await?;
    let (source, output) = (opened.source(), common.output);
    let (action, Change { id, conditions, .. }) = match &command {
        Command::List {
            conditions, limit, ..
        } => {
            let list = source.list(conditions, limit.get()).await?;
            return output.print(&list, &list.render());
        }
        Command::Show { id, .. } => {
            let details = source.show(id).await?;
            return output.print(&details, &details.render());
        }
        Command::Errors {
            conditions, limit, ..
        } => {
            let limit = limit.map_or(DEFAULT_ERROR_LIMIT, NonZeroUsize::get);
            let errors = source.errors(None, conditions, limit).await?;
            return output.print(&errors, &errors.render());
        }
        Command::Cancel(change) => (Action::Cancel, change),
        Command::Retry(change) => (Action::Retry, change),
        Command::Delete(change) => (Action::Delete, change),
    };
    let changes = source.change(action, id.as_deref(), conditions).await?;
    output.print(&changes, &(changes.render(action) + "\n"))
}
