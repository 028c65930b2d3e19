//! Flags for jobs.

use std::convert::Infallible;
use std::time::Duration;

use clap::{ArgAction, Args};
use mosec_jobs::Location;
use mosec_types::units::{parse_bool, parse_duration, parse_mebibytes};

use super::webhooks::AllowedWebhooks;

// A doc comment would replace the description of the command.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct JobOptions {
    /// Path of a SQLite file, or URL of a PostgreSQL database, for the jobs of all gateways. It is opened when a route
    /// has `jobs`. Only `mosectl up` and scripts have a default.
    #[arg(long, env = "MOSEC_JOB_STORE", hide_env_values = true, value_name = "PATH|URL", value_parser = parse_store)]
    pub(crate) job_store: Option<ParsedStore>,
    /// Maximum size of stored jobs, results and files, in MiB or with a unit. One API key may use half of it. Defaults
    /// to 10240.
    #[arg(long = "job-store-mib", env = "MOSEC_JOB_STORE_MIB", value_name = "SIZE", value_parser = parse_mebibytes)]
    pub(crate) job_store_bytes: Option<u64>,
    /// URLs that a job may name in the header mosec-webhook, separated by commas. Each also allows the paths below it.
    #[arg(long, env = "MOSEC_WEBHOOKS", hide_env_values = true, value_name = "URLS")]
    pub(crate) webhooks: Vec<AllowedWebhooks>,
    /// Time that a shutdown waits for running jobs, such as 10m. The others start again later. Defaults to 60s, and to
    /// a few seconds in `mosectl up` and scripts.
    #[arg(long, env = "MOSEC_JOB_DRAIN", value_name = "TIME", value_parser = parse_duration)]
    pub(crate) job_drain: Option<Duration>,
    /// With false, accept jobs and serve their results, but let other gateways run them.
    #[arg(long, env = "MOSEC_RUN_JOBS", value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1, default_missing_value = "true", value_parser = parse_bool)]
    run_jobs: Option<bool>,
    /// Time after which other gateways take over the jobs of a silent one. Only meant for tests.
    #[arg(long, env = "MOSEC_JOB_LEASE", hide = true, value_name = "TIME", value_parser = parse_duration)]
    pub(crate) job_lease: Option<Duration>,
}

impl JobOptions {
    pub(crate) fn runs_jobs(&self) -> bool {
        self.run_jobs.unwrap_or(true)
    }
}

/// A value of `--job-store`, or `None` if it is empty. Clap must not get the error, because it would print the password.
type ParsedStore = Result<Option<Location>, mosec_jobs::Error>;

fn parse_store(text: &str) -> Result<ParsedStore, Infallible> {
    // Secrets that were created from a file end with a line break.
    let text = text.trim();
    Ok((!text.is_empty()).then(|| text.parse()).transpose())
}
