//! Keeps one template for each stage and revision of a node, and publishes their status.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, WeakShared, ready};
use mosec_types::{StageKey, Topology};
use mosec_wire::control::proto::TemplateStatus;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use super::eviction::{self, Unused};
use super::load::{LoadError, Progress, load};
use super::serve::Template;
use crate::config::Config;
use crate::supervisor::inputs::Inputs;
use crate::supervisor::replica::Replica;

/// Each heartbeat repeats the reason for a refusal.
const MAX_REASON_CHARS: usize = 500;

type Loading = BoxFuture<'static, Result<Arc<Template>, LoadError>>;

/// The templates of a node.
pub(crate) struct Templates {
    entries: Mutex<BTreeMap<StageKey, Entry>>,
    pub(super) tasks: TaskTracker,
    status: watch::Sender<Vec<TemplateStatus>>,
}

#[derive(Default)]
struct Entry {
    state: State,
    /// `None` while the stage has a replica on this node.
    unused_since: Option<Instant>,
}

#[derive(Default)]
enum State {
    #[default]
    Absent,
    Loading(WeakShared<Loading>, watch::Receiver<Progress>),
    Ready(Arc<Template>),
    Refused(String),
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
        &self,
        replica: &Replica,
        inputs: &Arc<Inputs>,
    ) -> (Shared<Loading>, watch::Receiver<Progress>) {
        let mut entries = self.entries.lock();
        let state = &mut entries.entry(replica.pool.stage).or_default().state;
        if let State::Loading(work, progress) = state
            && let Some(work) = work.upgrade()
        {
            return (work, progress.clone());
        }
        let (sender, progress) = watch::channel(Progress::default());
        let work = match state {
            State::Ready(template) if !template.has_ended() => ready(Ok(template.clone())).boxed().shared(),
            State::Refused(reason) => ready(Err(LoadError::Refused(reason.clone()))).boxed().shared(),
            _ => {
                let work = load_and_record(replica.clone(), inputs.clone(), sender)
                    .boxed()
                    .shared();
                *state = work
                    .downgrade()
                    .map_or(State::Absent, |work| State::Loading(work, progress.clone()));
                work
            }
        };
        (work, progress)
    }

    /// Makes all further workers of the replica's stage start without a template.
    pub(super) fn refuse(&self, replica: &Replica, reason: &str) {
        let reason: String = reason.replace('\n', " ").chars().take(MAX_REASON_CHARS).collect();
        let (pipeline, stage, name) = (&replica.pool.spec.name, replica.pool.stage, &replica.stage.name);
        if self.set_state(stage, State::Refused(reason.clone())) {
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
    pub(super) fn remove_ended(&self) {
        self.change(|entries| {
            for entry in entries.values_mut() {
                if matches!(&entry.state, State::Ready(template) if template.has_ended()) {
                    entry.state = State::Absent;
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

    /// Returns false if the template was refused before, which is final.
    fn set_state(&self, key: StageKey, state: State) -> bool {
        self.change(|entries| {
            let entry = entries.entry(key).or_default();
            let may_change = !matches!(entry.state, State::Refused(_));
            if may_change {
                entry.state = state;
            }
            may_change
        })
    }

    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<StageKey, Entry>) -> T) -> T {
        let mut entries = self.entries.lock();
        let result = change(&mut entries);
        let status = entries.iter().filter_map(|(&key, entry)| entry.status(key));
        self.status.send_replace(status.collect());
        result
    }
}

impl Entry {
    fn template(&self) -> Option<&Arc<Template>> {
        match &self.state {
            State::Ready(template) if !template.has_ended() => Some(template),
            _ => None,
        }
    }

    fn status(&self, key: StageKey) -> Option<TemplateStatus> {
        let (template, refusal) = match &self.state {
            State::Refused(reason) => (None, Some(reason.clone())),
            _ => (Some(self.template()?), None),
        };
        Some(TemplateStatus {
            stage: Some(key.into()),
            pid: template.map(|it| it.pid),
            memory_bytes: template.map(|it| it.bytes),
            refusal,
        })
    }
}

async fn load_and_record(
    replica: Replica,
    inputs: Arc<Inputs>,
    progress: watch::Sender<Progress>,
) -> Result<Arc<Template>, LoadError> {
    let result = load(&replica, inputs.clone(), &progress).await;
    let templates = &replica.shared.templates;
    if let Err(LoadError::Refused(reason)) = &result {
        templates.refuse(&replica, &inputs.secrets.mask.text(reason.clone()));
    } else {
        templates.set_state(
            replica.pool.stage,
            result.clone().map_or(State::Absent, State::Ready),
        );
    }
    result
}
