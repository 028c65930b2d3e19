//! A sequential model of the control plane, which the checker compares with histories of the real one.
//!
//! The model is a second, much smaller implementation of the replicated state, based on the documented guarantees
//! instead of the real code. Each write that creates a revision contains a unique mark, which reads return with the
//! revision. If the response to a write was lost, a later read can thus show which revision the write created.

mod identity;
mod secrets;

use std::collections::BTreeMap;

pub use self::identity::{Certificate, Identity};
pub use self::secrets::{SECRET_USER, Secret};
use crate::checker::{Call, Sequential, Verdict, check};

/// Number of revisions that are kept for each pipeline.
const MAX_REVISIONS: usize = mosec_scheduler::state::model::revision_log::MAX_RECORDS;
/// Initial share of a canary, in percent of the requests.
pub const CANARY_WEIGHT: u32 = 10;
/// Step limit of the search. A valid history with a few hundred calls needs a few thousand steps.
const STEPS: u64 = 200_000;

/// A request of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Deploy {
        pipeline: String,
        mark: u64,
    },
    /// Roll back to a revision that a client has seen.
    Rollback {
        pipeline: String,
        to: u64,
        mark: u64,
        /// Whether to skip the canary phase.
        skip_canary: bool,
    },
    /// Deploy the serving revision again.
    Restart {
        pipeline: String,
        mark: u64,
    },
    SetSecret {
        mark: u64,
    },
    DeleteSecret,
    /// Replace a certificate with one for a new key.
    Renew {
        from: Certificate,
        key: u64,
    },
    Revoke {
        now: u64,
    },
    SetAuthority {
        mark: u64,
    },
    Delete {
        pipeline: String,
    },
    /// Turn a starting revision, as seen at version `based_on`, into a canary.
    Canary {
        pipeline: String,
        revision: u64,
        based_on: u64,
    },
    /// Let the revision of a rollout replace the serving one.
    Serve {
        pipeline: String,
        revision: u64,
    },
    /// Set the share of a pipeline's canary, in percent.
    SetTraffic {
        pipeline: String,
        weight: u32,
    },
    Register {
        node: String,
        incarnation: u64,
    },
    Read,
}

impl Action {
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Deploy { .. } => "deploy",
            Self::Rollback { .. } => "rollback",
            Self::Restart { .. } => "restart",
            Self::SetSecret { .. } => "set secret",
            Self::DeleteSecret => "delete secret",
            Self::Renew { .. } => "renew",
            Self::Revoke { .. } => "revoke",
            Self::SetAuthority { .. } => "set authority",
            Self::Delete { .. } => "delete",
            Self::Canary { .. } => "canary",
            Self::Serve { .. } => "serve",
            Self::SetTraffic { .. } => "set weight",
            Self::Register { .. } => "register",
            Self::Read => "read",
        }
    }
}

/// The response to a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Deployed(u64),
    /// The version that contains the change, if the response includes it.
    Done(Option<u64>),
    Rejected(Rejection),
    /// The change was not made, because the state had changed since the version it was based on.
    Unchanged,
    View(View),
    /// No response, or one that does not say whether the change was made.
    Unknown,
}

impl Outcome {
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Deployed(_) | Self::Done(_) | Self::View(_) => "ok",
            Self::Rejected(_) | Self::Unchanged => "rejected",
            Self::Unknown => "unknown",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    UnknownPipeline,
    NotInHistory,
    AlreadyActive,
    /// The revision is not being rolled out, or no longer exists.
    RevisionNotRollingOut,
    /// The pipeline has no rollout.
    NoRollout,
    /// The revision of the rollout is not a canary.
    NotCanary,
    StaleIncarnation,
    RolloutInProgress,
    NoSecret,
    SecretInUse,
    Revoked,
    KeyReplaced,
    /// An error that the model never returns.
    Other,
}

/// The state that a read returns.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct View {
    pub version: u64,
    /// Revision and mark of the kept revisions of each pipeline, oldest first.
    pub pipelines: BTreeMap<String, Vec<(u64, u64)>>,
    /// Percentage of the requests for the serving revision and the canary of each pipeline, by mark.
    pub shares: BTreeMap<String, BTreeMap<u64, u32>>,
    pub nodes: BTreeMap<String, u64>,
    pub secret: Secret,
    pub identity: Identity,
}

/// A request and its outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op {
    pub client: u64,
    pub action: Action,
    pub outcome: Outcome,
    /// Virtual or real time of start and end, for error messages.
    pub at_ms: (u64, u64),
}

pub type History = Vec<Call<Op>>;

/// The state of the model. Marks represent revisions.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct State {
    /// Version of the last change. All later changes have a higher version.
    version: u64,
    pipelines: BTreeMap<String, Pipeline>,
    nodes: BTreeMap<String, u64>,
    secret: Secret,
    identity: Identity,
}

/// State of a pipeline. The newest revision serves or is being rolled out.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
struct Pipeline {
    /// Marks of the kept revisions, oldest first.
    marks: Vec<u64>,
    /// Mark of the serving revision.
    serving: Option<u64>,
    /// Percentage of the requests that the newest revision gets as a canary. `None` if it is not a canary. If the
    /// control loop performs rollouts, this is already set while the revision starts.
    canary_weight: Option<u32>,
    /// Whether the newest revision is a rollback without a canary phase.
    skip_canary: bool,
}

impl Pipeline {
    fn newest(&self) -> Option<u64> {
        self.marks.last().copied()
    }

    /// Returns whether the newest revision is still being rolled out.
    fn is_rolling_out(&self) -> bool {
        self.newest() != self.serving
    }

    /// Adds a revision and starts its rollout, which replaces the current rollout. The serving revision continues.
    fn start_rollout(&mut self, mark: u64, skip_canary: bool, rollouts: Rollouts) {
        self.marks.push(mark);
        self.skip_canary = skip_canary;
        self.canary_weight = (rollouts == Rollouts::ByControlLoop && !skip_canary).then_some(CANARY_WEIGHT);
        // The serving revision is always kept. If the control loop performs rollouts, the model does not know
        // which one serves, so it keeps all.
        if self.marks.len() > MAX_REVISIONS && rollouts == Rollouts::ByClients {
            let oldest = self.marks.iter().position(|&mark| Some(mark) != self.serving);
            self.marks.remove(oldest.unwrap_or(0));
        }
    }

    /// Returns whether a read can show these revisions, oldest first, and these shares.
    fn matches(&self, marks: &[u64], shares: &BTreeMap<u64, u32>, rollouts: Rollouts) -> bool {
        match rollouts {
            Rollouts::ByClients => marks == self.marks && *shares == self.shares(),
            Rollouts::ByControlLoop => {
                let mut known = self.marks.iter();
                let in_order = marks.iter().all(|mark| known.any(|other| other == mark));
                in_order && marks.last() == self.marks.last() && self.can_have_shares(shares)
            }
        }
    }

    fn shares(&self) -> BTreeMap<u64, u32> {
        let canary = self.newest().zip(self.canary_weight);
        let serving = self
            .serving
            .map(|mark| (mark, 100 - self.canary_weight.unwrap_or(0)));
        serving.into_iter().chain(canary).collect()
    }

    /// Returns whether the control loop can have set these shares: at most one revision serves and gets all
    /// requests except those of a canary.
    fn can_have_shares(&self, shares: &BTreeMap<u64, u32>) -> bool {
        let mut serving = shares.clone();
        let canary = match (shares.len(), self.newest(), self.canary_weight) {
            (0 | 1, ..) => 0,
            (2, Some(newest), Some(weight)) if serving.remove(&newest) == Some(weight) => weight,
            _ => return false,
        };
        serving.values().all(|&weight| weight == 100 - canary)
    }
}

/// Model of the control plane. Decides which outcomes of a call are possible in a state.
struct Model {
    /// Revision of each mark that was seen in a response.
    revisions: BTreeMap<u64, u64>,
    rollouts: Rollouts,
}

/// The source of rollout steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rollouts {
    /// The clients, with calls in the history. Reads show all kept revisions.
    ByClients,
    /// The control loop, at any time. A revision may become a canary or start to serve between two calls.
    /// Reads show the newest revision and older ones that are not retired.
    ByControlLoop,
}

/// Checks that a history is linearizable. Returns a description of the problem if it is not, or if the search reaches
/// its step limit.
pub fn verify(history: &History, rollouts: Rollouts) -> Result<(), String> {
    let model = Model {
        revisions: revisions_by_mark(history)?,
        rollouts,
    };
    // Ignore reads without a response.
    let is_relevant =
        |call: &&Call<Op>| call.op.action != Action::Read || call.op.outcome != Outcome::Unknown;
    let calls: Vec<_> = history.iter().filter(is_relevant).cloned().collect();
    match check(&model, &calls, STEPS) {
        Verdict::Linearizable => Ok(()),
        Verdict::Undecided { longest } => Err(format!(
            "search stopped after {STEPS} steps; so far, {}",
            explain(&calls, &longest)
        )),
        Verdict::Violation { longest } => Err(explain(&calls, &longest)),
    }
}

/// Returns the revision of each mark. Two revisions with the same mark mean that a write was executed twice.
fn revisions_by_mark(history: &History) -> Result<BTreeMap<u64, u64>, String> {
    let mut found = BTreeMap::new();
    let mut record = |mark: u64, revision: u64| match found.insert(mark, revision) {
        Some(other) if other != revision => Err(format!(
            "write {mark} made revision {other} and revision {revision}"
        )),
        _ => Ok(()),
    };
    for Call { op, .. } in history {
        match (&op.action, &op.outcome) {
            (
                Action::Deploy { mark, .. } | Action::Rollback { mark, .. } | Action::Restart { mark, .. },
                Outcome::Deployed(revision),
            ) => {
                record(*mark, *revision)?;
            }
            (_, Outcome::View(view)) => {
                for &(revision, mark) in view.pipelines.values().flatten() {
                    record(mark, revision)?;
                }
            }
            _ => {}
        }
    }
    Ok(found)
}

fn explain(calls: &[Call<Op>], longest: &[usize]) -> String {
    let mut text = format!(
        "no order explains the history; the best attempt ordered {} calls. Its last calls:",
        longest.len()
    );
    let line = |call: &Call<Op>| format!("\n  {:?}", call.op);
    let last = &longest[longest.len().saturating_sub(12)..];
    text.extend(last.iter().map(|&index| line(&calls[index])));
    text += "\nFirst calls that could not be ordered:";
    let mut others: Vec<_> = (0..calls.len())
        .filter(|index| !longest.contains(index) && calls[*index].ended.is_some())
        .collect();
    others.sort_by_key(|&index| calls[index].ended);
    text.extend(others.iter().take(6).map(|&index| line(&calls[index])));
    text
}

impl Model {
    /// Returns the state with another revision, or `None` if its number is not higher than all earlier versions.
    fn add_revision(&self, state: &State, pipeline: &str, mark: u64, skip_canary: bool) -> Option<State> {
        let mut state = state.clone();
        if let Some(&revision) = self.revisions.get(&mark) {
            state.advance(revision)?;
        }
        state
            .pipelines
            .entry(pipeline.to_owned())
            .or_default()
            .start_rollout(mark, skip_canary, self.rollouts);
        Some(state)
    }

    /// Returns an error if the rollback must be rejected.
    fn check_rollback(&self, state: &State, pipeline: &str, to: u64) -> Result<(), Rejection> {
        let pipeline = state.pipelines.get(pipeline).ok_or(Rejection::UnknownPipeline)?;
        let mut marks = pipeline.marks.iter().copied();
        match marks.find(|&mark| self.is_revision(mark, to)) {
            None => Err(Rejection::NotInHistory),
            mark if mark == pipeline.newest() || mark == pipeline.serving => Err(Rejection::AlreadyActive),
            // Any other revision can be restored, even if it was never healthy.
            Some(_) => Ok(()),
        }
    }

    fn is_revision(&self, mark: u64, revision: u64) -> bool {
        self.revisions.get(&mark) == Some(&revision)
    }

    /// Returns the pipeline if `revision` is its newest one and is being rolled out.
    fn find_rolling_out<'a>(
        &self,
        state: &'a mut State,
        pipeline: &str,
        revision: u64,
    ) -> Result<&'a mut Pipeline, Rejection> {
        let pipeline = state
            .pipelines
            .get_mut(pipeline)
            .ok_or(Rejection::RevisionNotRollingOut)?;
        let is_newest = pipeline
            .newest()
            .is_some_and(|mark| self.is_revision(mark, revision));
        (is_newest && pipeline.is_rolling_out())
            .then_some(pipeline)
            .ok_or(Rejection::RevisionNotRollingOut)
    }

    fn make_canary(&self, state: &State, (pipeline, revision): (&str, u64), based_on: u64) -> Option<State> {
        let mut after = state.clone();
        // The change is valid only if nothing else changed after version `based_on`.
        if after.version > based_on {
            return None;
        }
        after.version = based_on;
        let pipeline = self.find_rolling_out(&mut after, pipeline, revision).ok()?;
        if pipeline.serving.is_none() || pipeline.canary_weight.is_some() || pipeline.skip_canary {
            return None;
        }
        pipeline.canary_weight = Some(CANARY_WEIGHT);
        Some(after)
    }

    fn serve(&self, state: &State, pipeline: &str, revision: u64) -> Result<State, Rejection> {
        let mut after = state.clone();
        let pipeline = self.find_rolling_out(&mut after, pipeline, revision)?;
        pipeline.serving = pipeline.newest();
        pipeline.canary_weight = None;
        Ok(after)
    }

    fn set_traffic(&self, state: &State, pipeline: &str, weight: u32) -> Result<State, Rejection> {
        let mut after = state.clone();
        let pipeline = after.pipelines.get_mut(pipeline).ok_or(Rejection::NoRollout)?;
        if !pipeline.is_rolling_out() {
            return Err(Rejection::NoRollout);
        }
        *pipeline.canary_weight.as_mut().ok_or(Rejection::NotCanary)? = weight;
        Ok(after)
    }

    fn matches_view(&self, state: &State, view: &View) -> bool {
        let is_same = |(name, pipeline): (&String, &Pipeline)| {
            let shown = view.pipelines.get(name).zip(view.shares.get(name));
            shown.is_some_and(|(revisions, shares)| {
                let marks: Vec<_> = revisions.iter().map(|&(_, mark)| mark).collect();
                pipeline.matches(&marks, shares, self.rollouts)
            })
        };
        view.nodes == state.nodes
            && view.secret == state.secret
            && view.identity == state.identity
            && view.pipelines.len() == state.pipelines.len()
            && state.pipelines.iter().all(is_same)
    }
}

impl State {
    /// Sets the version of a change. Returns `None` if it is not later than all previous ones.
    fn advance(&mut self, version: u64) -> Option<()> {
        let is_later = version > self.version;
        self.version = self.version.max(version);
        is_later.then_some(())
    }

    /// Applies the version from the response, if it has one.
    fn with_version_of(mut self, outcome: &Outcome) -> Option<Self> {
        if let Outcome::Done(Some(version)) = outcome {
            self.advance(*version)?;
        }
        Some(self)
    }
}

/// Returns the state after a call that should lead to `after`, or `None` if the call cannot have this
/// outcome.
fn state_after(state: &State, after: Result<State, Rejection>, outcome: &Outcome) -> Option<State> {
    match (after, outcome) {
        (Ok(after), outcome) if may_have_changed(outcome) => after.with_version_of(outcome),
        (Err(expected), Outcome::Rejected(found)) if expected == *found => Some(state.clone()),
        (Err(_), Outcome::Unknown) => Some(state.clone()),
        _ => None,
    }
}

/// Returns whether a call with this outcome may have changed the state.
fn may_have_changed(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Done(_) | Outcome::Unknown)
}

impl Sequential for Model {
    type State = State;
    type Op = Op;

    fn initial(&self) -> State {
        State::default()
    }

    fn is_read_only(&self, op: &Op) -> bool {
        matches!(op.outcome, Outcome::Rejected(_) | Outcome::Unchanged)
    }

    /// Orders calls by version. Reads come after the change with the same version. Registrations and weights have no
    /// fixed position, because a repeated call returns an older version.
    fn rank(&self, op: &Op) -> Option<u64> {
        match (&op.action, &op.outcome) {
            (Action::Register { .. } | Action::SetTraffic { .. }, _) => None,
            (_, Outcome::View(view)) => Some(view.version * 2 + 1),
            // Like reads, these calls return the current version.
            (
                Action::SetSecret { .. } | Action::DeleteSecret | Action::Renew { .. },
                Outcome::Done(Some(version)),
            ) => Some(version * 2 + 1),
            (_, Outcome::Deployed(version) | Outcome::Done(Some(version))) => Some(version * 2),
            (
                Action::Deploy { mark, .. } | Action::Rollback { mark, .. } | Action::Restart { mark, .. },
                Outcome::Unknown,
            ) => self.revisions.get(mark).map(|revision| revision * 2),
            _ => None,
        }
    }

    /// Calls that change nothing are tried first, and calls without a response last.
    fn priority(&self, op: &Op) -> u64 {
        match (self.rank(op), &op.outcome) {
            (Some(rank), _) => rank,
            (None, Outcome::Done(Some(version))) => version * 2,
            (None, Outcome::Unknown) => u64::MAX,
            (None, Outcome::Done(None)) => u64::MAX - 1,
            (None, _) => 0,
        }
    }

    fn step(&self, state: &State, op: &Op) -> Option<State> {
        let start = |check: Result<(), Rejection>, pipeline: &str, mark, skip_canary| match (
            check.and(state.check_secret(pipeline)),
            &op.outcome,
        ) {
            (Ok(()), Outcome::Deployed(_) | Outcome::Unknown) => {
                self.add_revision(state, pipeline, mark, skip_canary)
            }
            (Err(expected), Outcome::Rejected(found)) if expected == *found => Some(state.clone()),
            (Err(_), Outcome::Unknown) => Some(state.clone()),
            _ => None,
        };
        let mut after = match &op.action {
            Action::Deploy { pipeline, mark } => start(Ok(()), pipeline, *mark, false),
            Action::Rollback {
                pipeline,
                to,
                mark,
                skip_canary,
            } => start(
                self.check_rollback(state, pipeline, *to),
                pipeline,
                *mark,
                *skip_canary,
            ),
            Action::Restart { pipeline, mark } => {
                let check = match state.pipelines.get(pipeline) {
                    None => Err(Rejection::UnknownPipeline),
                    Some(found) if found.is_rolling_out() => Err(Rejection::RolloutInProgress),
                    Some(_) => Ok(()),
                };
                start(check, pipeline, *mark, false)
            }
            Action::SetSecret { mark } => state.change_secret(Some(*mark), &op.outcome),
            Action::DeleteSecret => state.change_secret(None, &op.outcome),
            Action::Renew { from, key } => state.renew(*from, *key, &op.outcome),
            Action::Revoke { now } => state.revoke(*now, &op.outcome),
            Action::SetAuthority { mark } => state.set_authority(*mark, &op.outcome),
            Action::Delete { pipeline } => {
                let mut after = state.clone();
                let removed = after.pipelines.remove(pipeline).ok_or(Rejection::UnknownPipeline);
                state_after(state, removed.map(|_| after), &op.outcome)
            }
            Action::Canary {
                pipeline,
                revision,
                based_on,
            } => match (
                self.make_canary(state, (pipeline, *revision), *based_on),
                &op.outcome,
            ) {
                (Some(after), outcome) if may_have_changed(outcome) => after.with_version_of(outcome),
                (_, Outcome::Unchanged) | (None, Outcome::Unknown) => Some(state.clone()),
                _ => None,
            },
            Action::Serve { pipeline, revision } => {
                state_after(state, self.serve(state, pipeline, *revision), &op.outcome)
            }
            Action::SetTraffic { pipeline, weight } => {
                let after = self.set_traffic(state, pipeline, *weight);
                match (&after, &op.outcome) {
                    // The control loop may not have started the canary yet, or may have completed the
                    // rollout.
                    (_, Outcome::Rejected(Rejection::NotCanary | Rejection::NoRollout))
                        if self.rollouts == Rollouts::ByControlLoop =>
                    {
                        Some(state.clone())
                    }
                    // The weight is unchanged, so the response contains the current version.
                    (Ok(same), Outcome::Done(Some(version))) if same == state => {
                        let mut after = state.clone();
                        after.version = *version;
                        (*version >= state.version).then_some(after)
                    }
                    (_, outcome) => state_after(state, after, outcome),
                }
            }
            Action::Register { node, incarnation } => {
                let mut after = state.clone();
                let current = state.nodes.get(node).copied().unwrap_or(0);
                match (incarnation.cmp(&current), &op.outcome) {
                    (
                        std::cmp::Ordering::Less,
                        Outcome::Rejected(Rejection::StaleIncarnation) | Outcome::Unknown,
                    ) => {}
                    // A repeated request gets the same response.
                    (std::cmp::Ordering::Equal, Outcome::Done(_) | Outcome::Unknown) => {}
                    (std::cmp::Ordering::Greater, Outcome::Done(Some(version))) => {
                        after.advance(*version)?;
                        after.nodes.insert(node.clone(), *incarnation);
                    }
                    (std::cmp::Ordering::Greater, Outcome::Done(None) | Outcome::Unknown) => {
                        after.nodes.insert(node.clone(), *incarnation);
                    }
                    _ => return None,
                }
                Some(after)
            }
            Action::Read => match &op.outcome {
                Outcome::View(view) if view.version >= state.version && self.matches_view(state, view) => {
                    let mut after = state.clone();
                    after.version = view.version;
                    Some(after)
                }
                _ => None,
            },
        }?;
        after.update_secret_users();
        Some(after)
    }
}

#[cfg(test)]
mod tests;
