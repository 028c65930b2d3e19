//! Opens the job store when it is first needed, and keeps its state for the control plane.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use mosec_jobs::{Error, Location, Store, StoreOptions};
use mosec_telemetry::Throttle;
use mosec_types::PipelineSpec;
use mosec_types::load::JobReport;
use mosec_types::text::with_causes;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::config::Config;
use crate::options::webhook_secrets::WebhookSecrets;

const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Longer than the time that the store waits for the end of another service.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct JobStore {
    pub(crate) location: Location,
    pub(crate) max_bytes: u64,
    pub(crate) lease: Duration,
    pub(crate) webhook_secrets: WebhookSecrets,
    store: OnceLock<Store>,
    /// Notified once, for the runner.
    pub(crate) opened: Notify,
    /// The result of the last [`Self::join`].
    joined: watch::Sender<Option<Result<(), Error>>>,
    pub(crate) report: Mutex<JobReport>,
    warnings: Throttle,
}

impl JobStore {
    /// Returns `None` if the gateway has no store.
    pub(crate) fn new(config: &Config) -> anyhow::Result<Option<Self>> {
        let flags = &config.http.jobs;
        let defaults = StoreOptions::default();
        let named = flags
            .job_store
            .clone()
            .transpose()
            .context("invalid --job-store")?;
        let location = named
            .flatten()
            .or_else(|| config.default_job_store.clone().map(Location::from));
        let webhook_secrets = WebhookSecrets::from_env(&flags.webhooks)?;
        Ok(location.map(|location| Self {
            webhook_secrets,
            location,
            max_bytes: flags.job_store_bytes.unwrap_or(defaults.max_bytes),
            lease: flags.job_lease.unwrap_or(defaults.lease),
            store: OnceLock::new(),
            opened: Notify::new(),
            joined: watch::Sender::new(None),
            report: Mutex::new(JobReport {
                runs_jobs: flags.runs_jobs(),
                ..JobReport::default()
            }),
            warnings: Throttle::new(WARNING_INTERVAL),
        }))
    }

    pub(crate) fn open(&self) -> &Store {
        self.store.get_or_init(|| {
            self.opened.notify_one();
            Store::new(
                self.location.clone(),
                StoreOptions {
                    max_bytes: self.max_bytes,
                    lease: self.lease,
                },
            )
        })
    }

    /// Checks that no other service uses the store, unless that is already known.
    pub(crate) async fn join(&self, service: &str) -> Result<(), Error> {
        if matches!(*self.joined.borrow(), Some(Ok(()))) {
            return Ok(());
        }
        let result = self.open().join(service).await;
        self.joined.send_replace(Some(result.clone()));
        result
    }

    /// Warns if this script is about to answer the jobs of another. It cannot leave them, because it may be the same
    /// service after a change (ADR 74).
    pub(crate) async fn take_over(&self, pipeline: &PipelineSpec) {
        let script = describe_script(pipeline);
        match self.open().take_over(&script).await {
            Ok(Some((previous, jobs))) => tracing::warn!(
                store = %self.location, jobs, previous, script,
                "this script will answer unfinished jobs of another: if it is another service, stop it and give it its own --job-store"
            ),
            // Clients must still be able to read and delete their results.
            Ok(None) | Err(Error::DiskFull { .. }) => {}
            Err(error) => self.log(&error),
        }
    }

    /// Returns the store for a request, after the background task has joined it.
    pub(crate) async fn get(&self) -> Result<&Store, Error> {
        let store = self.open();
        let mut joined = self.joined.subscribe();
        let waited = tokio::time::timeout(JOIN_TIMEOUT, joined.wait_for(Option::is_some)).await;
        let result = waited.map_err(|error| Error::Unavailable {
            source: Arc::new(error),
        })?;
        result.ok().and_then(|result| result.clone()).transpose()?;
        Ok(store)
    }

    /// Returns false if [`Self::open`] would create a file.
    pub(crate) fn exists(&self) -> bool {
        self.store.get().is_some() || self.location.path().is_none_or(Path::exists)
    }

    /// Logs an error with its causes, unless one was logged recently.
    pub(crate) fn log(&self, error: &Error) {
        if self.warnings.is_due(Instant::now()) {
            tracing::warn!(store = %self.location, error = with_causes(error), "the job store failed");
        }
    }
}

/// Returns a name that the copies of a script share if they serve the same model.
pub(crate) fn script_name(config: &Config, pipeline: &PipelineSpec) -> String {
    short_hash(&json!([config.port, models_of(pipeline)]))
}

/// Returns the file of a script, and a hash of its models.
fn describe_script(pipeline: &PipelineSpec) -> String {
    let source = &pipeline.source;
    let file = Path::new(&source.dir).join(source.main.as_deref().unwrap_or_default());
    format!("{} ({})", file.display(), short_hash(&models_of(pipeline)))
}

/// Returns the parts of a script that select its models. Store only a hash, because arguments may be secret.
fn models_of(pipeline: &PipelineSpec) -> Value {
    let stages = pipeline.stages.iter().map(|stage| {
        let command = stage.engine.as_ref().map(|it| &it.command);
        // Existing stores have the hashes of the shorter form. A tag that has moved is still the same service.
        match stage.image() {
            Some(image) => json!([stage.class, stage.args, command, image.name]),
            None => json!([stage.class, stage.args, command]),
        }
    });
    json!(Vec::from_iter(stages))
}

fn short_hash(value: &Value) -> String {
    hex::encode(&digest(&SHA256, value.to_string().as_bytes()).as_ref()[..8])
}

#[cfg(test)]
mod tests {
    use mosec_types::StageSpec;
    use mosec_types::spec::{EngineSpec, ImageSpec};

    use super::*;

    #[test]
    fn only_scripts_with_images_have_them_in_their_hash() {
        let models = |image: Option<&str>| {
            let engine = EngineSpec {
                image: image.map(ImageSpec::new),
                ..EngineSpec::new("serve".to_owned())
            };
            let stages = vec![StageSpec::with_engine("a", engine)];
            models_of(&PipelineSpec::new(
                "p".parse().unwrap(),
                Default::default(),
                stages,
            ))
            .to_string()
        };
        assert_eq!(models(None), r#"[["",null,"serve"]]"#);
        assert_ne!(models(Some("a")), models(Some("b")));
    }
}
