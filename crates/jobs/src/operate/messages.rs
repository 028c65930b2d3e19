//! Operations and their answers.

use std::collections::BTreeMap;

use mosec_types::{PipelineName, Scope};
use serde::{Deserialize, Serialize};

use super::errors::ErrorGroup;
use super::ids::{IdKind, shorten};
use crate::Status;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    pub action: Action,
    pub kind: IdKind,
    pub filter: Filter,
    /// [`Answer::next`] of the previous operation.
    pub after: Option<String>,
    /// An answer may have fewer items, even none, although more follow.
    pub limit: usize,
}

impl Operation {
    /// Returns the text for the audit trail. Viewers read it, so an ID is short.
    pub fn describe(&self, access: &UserLimits) -> String {
        let Filter {
            id,
            pipeline,
            route,
            state,
            error,
            older_than_ms,
        } = &self.filter;
        let scope = access.scope.as_ref().map(Scope::to_string);
        let parts = [
            pipeline
                .as_ref()
                .map(ToString::to_string)
                .or(scope)
                .map(|it| format!(" of {it}")),
            id.as_ref().map(|it| format!(" {}", shorten(it))),
            route.as_ref().map(|it| format!(" --route {it}")),
            state.map(|it| format!(" --state {}", it.as_str())),
            older_than_ms.map(|it| format!(" --older-than {}s", it as f64 / 1000.0)),
            error.as_ref().map(|it| format!(" --error {it:?}")),
        ];
        let plural = if self.kind == IdKind::Batch { "es" } else { "s" };
        let start = format!("{:?} stored {:?}{plural}", self.action, self.kind).to_lowercase();
        start + &String::from_iter(parts.into_iter().flatten())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    List,
    /// Lists the items with failures, and groups their errors.
    Errors,
    Cancel,
    Retry,
    Delete,
}

impl Action {
    pub fn is_change(self) -> bool {
        !matches!(self, Self::List | Self::Errors)
    }
}

/// An unknown condition is an error, because a gateway that ignored it would delete too much.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Filter {
    pub id: Option<String>,
    pub pipeline: Option<PipelineName>,
    pub route: Option<String>,
    pub state: Option<Status>,
    /// A part of [`ListedItem::error`].
    pub error: Option<String>,
    pub older_than_ms: Option<u64>,
}

/// The limits of a user.
#[derive(Debug, Default)]
pub struct UserLimits {
    pub scope: Option<Scope>,
    pub shortens_ids: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Answer {
    /// The newest comes first. Empty for changes.
    pub items: Vec<ListedItem>,
    pub errors: Vec<ErrorGroup>,
    pub changed: u64,
    /// The number of selected items that were not changed, by reason.
    pub skipped: BTreeMap<String, u64>,
    pub new_batches: Vec<String>,
    /// `None` at the end.
    pub next: Option<String>,
    /// The size of the whole store, unless the user has a scope.
    pub bytes: Option<u64>,
    /// Only a gateway knows the limit.
    pub max_bytes: Option<u64>,
}

impl Answer {
    pub(super) fn skip(&mut self, reason: &str, count: usize) {
        if count > 0 {
            *self.skipped.entry(reason.to_owned()).or_default() += count as u64;
        }
    }
}

/// A job, batch or file. `mosectl jobs` prints these fields, so their names are public.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ListedItem {
    pub id: String,
    pub kind: IdKind,
    pub state: Option<Status>,
    /// The lines of a batch may go to several.
    pub pipelines: Vec<PipelineName>,
    pub route: Option<String>,
    /// The name of a file.
    pub name: Option<String>,
    pub bytes: u64,
    pub attempt: Option<u64>,
    pub progress: Option<f64>,
    pub lines: Option<Lines>,
    pub error: Option<String>,
    pub request_id: Option<String>,
    pub created_unix_ms: i64,
    pub started_unix_ms: Option<i64>,
    pub finished_unix_ms: Option<i64>,
    /// When unfinished work fails, or anything else is deleted.
    pub expires_unix_ms: i64,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Lines {
    pub total: u64,
    pub succeeded: u64,
    pub failed: u64,
}
