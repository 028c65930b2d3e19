//! Keeps one template for each stage and revision of a node, and publishes their status.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, WeakShared, ready};
use mosec_types::worker::TemplateStatus;
use mosec_types::{StageKey, Topology};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use super::eviction::{self, Unused};
use super::load::{LoadError, LoadState, load};
use crate::config::Config;
use crate::supervisor::fork::Template;
use crate::supervisor::inputs::Inputs;
use crate::supervisor::replica::Replica;

/// Each heartbeat repeats the reason for a refusal.
const MAX_REASON_CHARS: usize = 500;
/// Time without a template after its first failure, which may have had another cause, such as a server that was down.
const FIRST_PAUSE: Duration = Duration::from_secs(5);
/// The pause grows quickly, because each further failure delays a start or fails a batch.
const PAUSE_FACTOR: u32 = 8;
const MAX_PAUSE: Duration = Duration::from_secs(24 * 3600);

type Loading = BoxFuture<'static, Result<Arc<Template>, LoadError>>;

/// The templates of a node.
pub(crate) struct Templates {
    entries: Mutex<BTreeMap<StageKey, TemplateEntry>>,
    tasks: TaskTracker,
    status: watch::Sender<Vec<TemplateStatus>>,
}

#[derive(Default)]
struct TemplateEntry {
    state: TemplateState,
    /// `None` while the stage has a replica on this node.
    unused_since: Option<Instant>,
    /// Duration of the last refusal after a failure.
    pause: Duration,
}

#[derive(Default)]
enum TemplateState {
    #[default]
    Absent,
    Loading(WeakShared<Loading>, watch::Receiver<LoadState>),
    Ready(Arc<Template>),
    /// Has the reason, and the time from which a start may try a new template.
    Refused(String, Option<Instant>),
}

impl Templates {
    pub(crate) fn new(status: watch::Sender<Vec<TemplateStatus>>) -> Self {
        Self {
            entries: Mutex::default(),
            tasks: TaskTracker::new(),
            status,
        }
    }

    /// Returns the template of a stage if it is ready.
    pub(super) fn get(&self, key: StageKey) -> Option<Arc<Template>> {
        self.entries.lock().get(&key)?.template().cloned()
    }

    /// Returns a future that loads the template of a stage if necessary.
    ///
    /// Concurrent callers share the work, which is cancelled if all of them stop waiting.
    pub(super) fn load(
        self: &Arc<Self>,
        replica: &Replica,
        inputs: &Arc<Inputs>,
    ) -> (Shared<Loading>, watch::Receiver<LoadState>) {
        let mut entries = self.entries.lock();
        let state = &mut entries.entry(replica.pool.stage).or_default().state;
        if let TemplateState::Loading(work, progress) = state
            && let Some(work) = work.upgrade()
        {
            return (work, progress.clone());
        }
        let (sender, progress) = watch::channel(LoadState::default());
        let work = match state {
            TemplateState::Ready(template) if !template.has_ended() => {
                ready(Ok(template.clone())).boxed().shared()
            }
            TemplateState::Refused(reason, until) if until.is_none_or(|until| Instant::now() < until) => {
                ready(Err(LoadError::Refused(reason.clone()))).boxed().shared()
            }
            _ => {
                let work = load_and_record(self.clone(), replica.clone(), inputs.clone(), sender)
                    .boxed()
                    .shared();
                *state = work.downgrade().map_or(TemplateState::Absent, |work| {
                    TemplateState::Loading(work, progress.clone())
                });
                work
            }
        };
        (work, progress)
    }

    /// Refuses the template of the replica's stage after a failure, for a longer time after each one.
    pub(super) fn refuse_for_now(&self, replica: &Replica, reason: &str) {
        let pause = self
            .entries
            .lock()
            .entry(replica.pool.stage)
            .or_default()
            .next_pause();
        self.refuse(replica, reason, Some(Instant::now() + pause));
    }

    /// Makes further workers of the replica's stage start without a template.
    fn refuse(&self, replica: &Replica, reason: &str, until: Option<Instant>) {
        let reason: String = reason.replace('\n', " ").chars().take(MAX_REASON_CHARS).collect();
        let pipeline = &replica.pool.spec.name;
        let stage = replica.pool.stage;
        let name = &replica.stage.name;
        if self.set_state(stage, TemplateState::Refused(reason.clone(), until)) {
            tracing::warn!(%pipeline, %stage, name, reason, "the stage starts without `preload`");
            replica.add_message(&format!("the stage starts without `preload`: {reason}"));
        }
    }

    /// Ends the templates that will get no further replica, or whose memory is needed. `used`: stages with a replica here.
    pub(crate) fn end_unneeded(&self, topology: &Topology, config: &Config, used: &BTreeSet<StageKey>) {
        let now = Instant::now();
        self.change(|entries| {
            entries.retain(|key, _| used.contains(key) || eviction::may_return(topology, &config.node, *key));
            let mut unused = Vec::new();
            for (&key, entry) in entries.iter_mut() {
                entry.unused_since = (!used.contains(&key)).then_some(entry.unused_since.unwrap_or(now));
                if let Some((since, template)) = entry.unused_since.zip(entry.template()) {
                    unused.push(Unused { key, since, bytes: template.bytes });
                }
            }
            if !unused.is_empty() {
                let budget = eviction::budget(topology, &config.node, config.template_bytes);
                for stage in eviction::select(unused, budget) {
                    tracing::info!(%stage, budget_bytes = budget, "ending an unused template to free its memory");
                    entries.remove(&stage);
                }
            }
        });
    }

    /// Releases the files of the templates that have failed.
    fn remove_ended(&self) {
        self.change(|entries| {
            for entry in entries.values_mut() {
                if matches!(&entry.state, TemplateState::Ready(template) if template.has_ended()) {
                    entry.state = TemplateState::Absent;
                }
            }
        });
    }

    /// Ends all templates and waits for that. Their forks must have ended.
    pub(crate) async fn end_all(&self) {
        self.change(BTreeMap::clear);
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Returns false if the template is refused. Only [`Templates::load`] ends that state.
    fn set_state(&self, key: StageKey, state: TemplateState) -> bool {
        self.change(|entries| {
            let entry = entries.entry(key).or_default();
            let may_change = !matches!(entry.state, TemplateState::Refused(..));
            if may_change {
                entry.state = state;
            }
            may_change
        })
    }

    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<StageKey, TemplateEntry>) -> T) -> T {
        let mut entries = self.entries.lock();
        let result = change(&mut entries);
        let status = entries.iter().filter_map(|(&key, entry)| entry.status(key));
        self.status.send_replace(status.collect());
        result
    }
}

impl TemplateEntry {
    /// The failures of several replicas with the same template count once.
    fn next_pause(&mut self) -> Duration {
        if !matches!(self.state, TemplateState::Refused(..)) {
            self.pause = (self.pause * PAUSE_FACTOR).clamp(FIRST_PAUSE, MAX_PAUSE);
        }
        self.pause
    }

    fn template(&self) -> Option<&Arc<Template>> {
        match &self.state {
            TemplateState::Ready(template) if !template.has_ended() => Some(template),
            _ => None,
        }
    }

    fn status(&self, key: StageKey) -> Option<TemplateStatus> {
        let (template, refusal) = match &self.state {
            TemplateState::Refused(reason, _) => (None, Some(reason.clone())),
            _ => (Some(self.template()?), None),
        };
        Some(TemplateStatus {
            stage: key,
            pid: template.map(|it| it.pid),
            memory_bytes: template.map(|it| it.bytes),
            refusal,
        })
    }
}

async fn load_and_record(
    templates: Arc<Templates>,
    replica: Replica,
    inputs: Arc<Inputs>,
    progress: watch::Sender<LoadState>,
) -> Result<Arc<Template>, LoadError> {
    let loaded = load(&replica, inputs.clone(), &progress).await;
    let registry = Arc::downgrade(&templates);
    let on_end = move || {
        if let Some(templates) = registry.upgrade() {
            templates.remove_ended();
        }
    };
    let result =
        loaded.map(|(process, directories)| process.serve(&replica, directories, &templates.tasks, on_end));
    if let Err(LoadError::Refused(reason)) = &result {
        templates.refuse(&replica, &inputs.secrets.mask.text(reason.clone()), None);
    } else {
        templates.set_state(
            replica.pool.stage,
            result.clone().map_or(TemplateState::Absent, TemplateState::Ready),
        );
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_once_for_each_template_that_fails() {
        let mut entry = TemplateEntry::default();
        for seconds in [5, 40, 320, 2560, 20_480, 86_400, 86_400] {
            for state in [TemplateState::Absent, TemplateState::Refused(String::new(), None)] {
                entry.state = state;
                assert_eq!(entry.next_pause().as_secs(), seconds);
            }
        }
    }
}
