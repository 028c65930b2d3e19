//! Replaces damaged files before a worker starts.
//!
//! If that is impossible, the worker starts with the files that it has. It may not need the damaged one.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mosec_files::durable;
use mosec_types::BundleId;

use super::cache::CachePin;
use super::environment::Recipe;
use super::integrity::{CheckedDir, DirUse, FRESH_DIR, Finding, Restored, Start, Trial, remove_durably};
use super::{CodeError, CodeStore, disk};

/// Time limit for a download that a start may not need, because the control plane may be unavailable.
const OPTIONAL_FETCH_TIME: Duration = Duration::from_secs(10);

/// A bundle or an environment that is ready for a start.
pub(super) struct Provided {
    /// The name in its cache.
    pub(super) name: String,
    pub(super) path: PathBuf,
    pub(super) pin: CachePin,
    /// `None` if the directory is only prepared in advance.
    pub(super) dir_use: Option<DirUse>,
    /// A message for the log of the replica.
    pub(super) warning: Option<String>,
    /// Describes a file that has changed, and stays so.
    pub(super) change: Option<String>,
}

impl CodeStore {
    /// Provides a bundle. Replaces only single files, because the program may have added others.
    pub(super) async fn provide_bundle(&self, id: BundleId) -> Result<Provided, CodeError> {
        let pin = self.with_space(|_| self.ensure_bundle(id)).await?;
        let name = self.bundle_entry(id);
        let dir = self.0.checked.get(&self.0.bundles, &name);
        let mut provided = Provided::new(name, dir.path(), pin);
        let Some(start) = self.2 else { return Ok(provided) };
        let _turn = dir.repair.lock().await;
        let (finding, mut trial) = (dir.check(start).await, None);
        if let Finding::Changed(name) = &finding {
            provided.change = Some(describe_change(&dir, name));
        } else if finding != Finding::Intact {
            match self.restore_bundle(id, &dir, start, &finding).await {
                Ok(restored) => {
                    let damaged = restored.damaged.clone().map(Finding::Damaged);
                    let found = damaged.or(restored.doubtful().map(|name| Finding::Doubtful(name.into())));
                    provided.warning =
                        found.and_then(|it| describe_repair(&dir, &it, "fetched the code again"));
                    match restored.doubtful() {
                        Some(_) => trial = Some(Trial::Files(restored)),
                        None => disk::spawn(move || drop(restored)),
                    }
                }
                Err(error) => provided.warning = describe_failure(&dir, &finding, &error),
            }
        }
        provided.dir_use = Some(DirUse::begin(&dir, start.stage, trial).await);
        Ok(provided)
    }

    async fn restore_bundle(
        &self,
        id: BundleId,
        dir: &Arc<CheckedDir>,
        start: Start,
        finding: &Finding,
    ) -> Result<Restored, CodeError> {
        let limit = match (start.failed_starts, finding) {
            (0, _) | (..=2, Finding::Doubtful(_) | Finding::Unknown | Finding::Shortened(_)) => {
                OPTIONAL_FETCH_TIME
            }
            _ => Duration::MAX,
        };
        let create = |dir: &Path| tempfile::tempdir_in(durable::parent(dir));
        let temporary = disk::run(dir.path(), create).await?;
        self.download(id, temporary.path().join(FRESH_DIR), limit).await?;
        dir.restore_from(temporary, start).await
    }

    /// Provides an environment. A damaged one gets a replacement beside it, so that running processes keep their files.
    pub(super) async fn provide_environment(
        &self,
        name: &str,
        recipe: &Recipe,
    ) -> Result<Provided, CodeError> {
        let environments = &self.0.environments;
        let (current, next) = environments.current_and_next(name);
        let pin = self.ensure_environment(&current, recipe, true).await?;
        let mut dir = self.0.checked.get(environments, &current);
        let mut provided = Provided::new(current, dir.path(), pin);
        let Some(start) = self.2 else { return Ok(provided) };
        let (finding, mut trial) = (dir.check(start).await, None);
        // Only another installation could show whether a file was cut off.
        if let Finding::Changed(name) | Finding::Shortened(name) = &finding {
            provided.change = Some(describe_change(&dir, name));
        } else if finding != Finding::Intact {
            let replacement = self.replace_environment(&next, recipe, &finding);
            match dir.unless_paused(replacement).await {
                Ok((pin, new_trial)) => {
                    let warning = describe_repair(&dir, &finding, "installed the packages again");
                    (dir, trial) = (self.0.checked.get(environments, &next), new_trial);
                    provided = Provided::new(next, dir.path(), pin);
                    provided.warning = warning;
                }
                Err(error) => provided.warning = describe_failure(&dir, &finding, &error),
            }
        }
        provided.dir_use = Some(DirUse::begin(&dir, start.stage, trial).await);
        Ok(provided)
    }

    /// Installs the replacement `name`, unless an earlier trial has left it.
    async fn replace_environment(
        &self,
        name: &str,
        recipe: &Recipe,
        finding: &Finding,
    ) -> Result<(CachePin, Option<Trial>), CodeError> {
        let marker = self.0.environments.trial_marker(name);
        if !self.0.environments.is_complete(name) {
            disk::run(&marker, |marker| File::create(marker)).await?;
        }
        // The node may give its installers a cache that the agent does not check.
        let pin = self.ensure_environment(name, recipe, false).await?;
        if !matches!(finding, Finding::Damaged(_)) {
            return Ok((pin, Some(Trial::Replacement(marker))));
        }
        disk::run(&marker, remove_durably).await?;
        Ok((pin, None))
    }
}

impl Provided {
    fn new(name: String, path: &Path, pin: CachePin) -> Self {
        Self {
            name,
            path: path.to_owned(),
            pin,
            dir_use: None,
            warning: None,
            change: None,
        }
    }
}

fn describe_repair(dir: &CheckedDir, finding: &Finding, action: &str) -> Option<String> {
    let text = match finding {
        Finding::Intact | Finding::Changed(_) | Finding::Shortened(_) => return None,
        Finding::Damaged(name) => format!("{action}, because {name:?} was damaged on this node"),
        Finding::Doubtful(name) => {
            format!("{action} for a trial, because starts fail and {name:?} has changed")
        }
        Finding::Unknown => format!("{action} for a trial, because starts fail"),
    };
    tracing::warn!(path = %dir.path().display(), "{text}");
    Some(text)
}

fn describe_change(dir: &CheckedDir, name: &str) -> String {
    format!(
        "finds that {name:?} has changed on this node, and stays so: if the program has not changed it, stop the agent and remove {:?}",
        dir.path()
    )
}

fn describe_failure(dir: &CheckedDir, finding: &Finding, error: &CodeError) -> Option<String> {
    let Finding::Damaged(name) = finding else {
        return None;
    };
    let path = dir.path().join(name);
    tracing::warn!(path = %path.display(), %error, "cannot repair a damaged file");
    Some(format!(
        "{path:?} is damaged on this node, and is not repaired yet: {error}"
    ))
}
