//! The steps of running installations, for the status of all replicas that wait for one.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mosec_types::text::first_bytes;
use parking_lot::Mutex;

/// Start of the lines with which `steps.py` reports a step.
const PREFIX: &str = "step: ";
/// A step must fit into a line of a terminal, even if many packages are built at once.
const MAX_STEP_BYTES: usize = 80;

/// The step of each environment that is being created, and when it began.
type Steps = Arc<Mutex<HashMap<PathBuf, (String, Instant)>>>;

/// The installations of a node, and the one for which a start waits. Clones share both.
#[derive(Clone, Default)]
pub(super) struct Progress {
    steps: Steps,
    awaited: Arc<Mutex<PathBuf>>,
}

impl Progress {
    /// Returns the same installations for another start.
    pub(super) fn for_start(&self) -> Self {
        Self {
            steps: self.steps.clone(),
            awaited: Arc::default(),
        }
    }

    /// Follows the installation of an environment, which another replica may have begun.
    pub(super) fn follow(&self, environment: PathBuf) {
        *self.awaited.lock() = environment;
    }

    /// Returns the step of the followed installation and its time, or an empty text if it does not run.
    pub(super) fn describe(&self, now: Instant) -> String {
        let awaited = self.awaited.lock().clone();
        match self.steps.lock().get(&awaited) {
            Some((step, began)) => with_time(step, now.saturating_duration_since(*began)),
            None => String::new(),
        }
    }

    pub(super) fn begin(&self, environment: &Path) -> StepReport {
        StepReport {
            steps: self.steps.clone(),
            environment: environment.to_owned(),
        }
    }
}

/// Publishes the steps of one installation, until it is dropped.
pub(super) struct StepReport {
    steps: Steps,
    environment: PathBuf,
}

impl StepReport {
    pub(super) fn set(&self, step: &str) {
        let step = first_bytes(step, MAX_STEP_BYTES);
        let mut steps = self.steps.lock();
        if steps.get(&self.environment).is_none_or(|(old, _)| old != step) {
            steps.insert(self.environment.clone(), (step.to_owned(), Instant::now()));
        }
    }

    /// Takes the last step in the end of the installer's standard output.
    pub(super) fn handle_output(&self, output: &[u8]) {
        let text = String::from_utf8_lossy(output);
        let mut lines = text.split_inclusive('\n').rev();
        if let Some(step) = lines.find_map(|line| line.strip_prefix(PREFIX)?.strip_suffix('\n')) {
            self.set(step);
        }
    }
}

impl Drop for StepReport {
    fn drop(&mut self) {
        self.steps.lock().remove(&self.environment);
    }
}

fn with_time(step: &str, time: Duration) -> String {
    let seconds = time.as_secs();
    format!("{step} ({}:{:02})", seconds / 60, seconds % 60)
}
