//! Lists and changes the jobs, batches and files of all owners, for `mosectl jobs` (ADR 83).
//!
//! An [`Operation`] does a bounded amount of work, and its [`Answer`] says where to continue. Both travel as JSON between
//! releases.

mod batch_errors;
mod batches;
mod errors;
mod files;
mod ids;
mod jobs;
mod messages;
mod selection;
#[cfg(test)]
mod tests;

use futures_util::future::BoxFuture;

pub use self::errors::{ErrorGroup, merge_errors, one_line};
pub use self::ids::{IdKind, request_id};
pub use self::messages::{Action, Answer, Filter, Lines, ListedItem, Operation, UserLimits};
use self::selection::Selection;
use crate::{Result, Store};

impl Store {
    /// The caller must check that its user may take the action.
    #[inline(never)] // compiles the future once, with the options of this crate (ADR 30)
    pub fn operate<'a>(
        &'a self,
        operation: &'a Operation,
        access: &'a UserLimits,
    ) -> BoxFuture<'a, Result<Answer>> {
        Box::pin(async move {
            let selection = Selection::new(operation, access, self.db().now().await?);
            let mut answer = match operation.kind {
                IdKind::Job => jobs::run(self, &selection).await?,
                IdKind::Batch => batches::run(self, &selection).await?,
                IdKind::File => files::run(self, &selection).await?,
            };
            if access.scope.is_none() {
                answer.bytes = Some(self.bytes(None).await?);
            }
            if access.shortens_ids {
                let examples = answer.errors.iter_mut().map(|group| &mut group.example);
                for id in answer.items.iter_mut().map(|item| &mut item.id).chain(examples) {
                    *id = ids::shorten(id);
                }
            }
            Ok(answer)
        })
    }
}
