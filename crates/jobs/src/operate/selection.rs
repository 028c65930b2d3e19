//! Decides which items an operation concerns. Pure.

use mosec_types::{PipelineName, Scope};

use super::ids::shorten;
use super::messages::{Action, Filter, ListedItem, Operation, UserLimits};
use crate::Status;
use crate::tables::PAGE_ROWS;
use crate::tables::kept::BEFORE_JOBS;

pub(super) struct Selection<'a> {
    pub(super) action: Action,
    pub(super) filter: &'a Filter,
    pub(super) after: Option<&'a str>,
    pub(super) limit: usize,
    pub(super) created_until: i64,
    scope: Option<&'a Scope>,
}

impl<'a> Selection<'a> {
    pub(super) fn new(operation: &'a Operation, access: &'a UserLimits, now: i64) -> Self {
        Self {
            action: operation.action,
            filter: &operation.filter,
            after: operation.after.as_deref(),
            limit: operation.limit.clamp(1, PAGE_ROWS),
            created_until: operation
                .filter
                .older_than_ms
                .map_or(i64::MAX, |age| now.saturating_sub_unsigned(age)),
            scope: access.scope.as_ref(),
        }
    }

    /// Returns the exclusive bounds for IDs. They are made of short IDs, so that no search can find the hidden digits.
    pub(super) fn id_range(&self) -> (String, String) {
        match (&self.filter.id, self.after) {
            (Some(id), None) => (shorten(id), shorten(id) + "g"),
            (_, after) => (String::new(), after.map_or(BEFORE_JOBS.into(), shorten)),
        }
    }

    /// Unless the user has named an item or a state, a change leaves out the states in which it is impossible.
    pub(super) fn has_state(&self, state: Status) -> bool {
        match self.filter.state {
            Some(wanted) => state == wanted,
            None => self.filter.id.is_some() || self.refusal(state, true).is_none(),
        }
    }

    /// Returns the reason why the action is impossible. `may_repeat` is false for `at_most_once`.
    pub(super) fn refusal(&self, state: Status, may_repeat: bool) -> Option<&'static str> {
        match self.action {
            Action::Cancel if state.is_final() => Some("it has already ended"),
            Action::Delete if !state.is_final() => Some("it has not ended: cancel it first"),
            Action::Retry if state != Status::Failed => Some("it has not failed"),
            Action::Retry if !may_repeat && self.filter.id.is_none() => {
                Some("its route has at_most_once: name its ID if it may run twice")
            }
            _ => None,
        }
    }

    /// A batch that also has lines for other pipelines is not selected, because a change would affect them.
    pub(super) fn has_route(&self, pipelines: &[PipelineName], route: Option<&str>) -> bool {
        let all = |test: &dyn Fn(&PipelineName) -> bool| !pipelines.is_empty() && pipelines.iter().all(test);
        self.scope.is_none_or(|scope| all(&|name| scope.contains(name)))
            && self
                .filter
                .pipeline
                .as_ref()
                .is_none_or(|wanted| all(&|name| name == wanted))
            && self
                .filter
                .route
                .as_deref()
                .is_none_or(|wanted| route == Some(wanted))
    }

    pub(super) fn contains(&self, item: &ListedItem) -> bool {
        let Filter { id, state, error, .. } = self.filter;
        id.as_ref()
            .is_none_or(|id| *id == item.id || *id == shorten(&item.id))
            && item.state.map_or(state.is_none(), |state| self.has_state(state))
            && error
                .as_ref()
                .is_none_or(|part| item.error.as_ref().is_some_and(|text| text.contains(part)))
            && item.created_unix_ms <= self.created_until
            && self.has_route(&item.pipelines, item.route.as_deref())
    }
}

/// Returns the pipeline and the path in the name of a queue.
pub(super) fn parse_queue(name: &str) -> Option<(PipelineName, String)> {
    let (pipeline, path, _model): (_, _, String) = serde_json::from_str(name).ok()?;
    Some((pipeline, path))
}
