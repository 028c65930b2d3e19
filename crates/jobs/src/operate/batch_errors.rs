//! Groups the errors of a batch, also after its client has deleted the error file, as `mosectl batch` does.

use futures_util::future::BoxFuture;
use serde_json::Value;

use super::errors::{self, ErrorGroup, merge_errors};
use super::ids::IdKind;
use super::messages::ListedItem;
use crate::bulk::{BulkBatch, ERROR_BYTES, Listed};
use crate::{Result, Store};

const MAX_GROUPS: usize = 100;
/// Few groups outlast their file, because they do not count for the quota, and each list of batches reads them.
const KEPT_GROUPS: usize = 10;

impl Store {
    /// If this is the error file of a batch, keeps its most frequent errors for operators. Call it before the deletion.
    pub fn keep_errors<'a>(&'a self, file: &'a str, owner: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let Some(batch) = self.batch_of_error_file(file, owner).await? else {
                return Ok(());
            };
            let groups = read_groups(self, &batch, KEPT_GROUPS).await?;
            let kept = groups
                .into_iter()
                .map(|it| (it.error, it.count, it.example))
                .collect();
            self.set_kept_errors(&batch, kept).await
        })
    }
}

pub(super) async fn group_errors(
    store: &Store,
    Listed { batch, routes, .. }: &Listed,
    item: &ListedItem,
) -> Result<Vec<ErrorGroup>> {
    let is_deleted =
        batch.finished.is_some() && store.file(batch.files()[1].0, &batch.owner).await?.is_none();
    let kept = routes.kept_errors.iter();
    let mut groups = if is_deleted {
        Vec::from_iter(kept.map(|(error, count, example)| group(error.clone(), *count, example)))
    } else {
        read_groups(store, batch, MAX_GROUPS).await?
    };
    let rest = batch
        .failed
        .saturating_sub(groups.iter().map(|group| group.count).sum());
    if rest > 0 {
        let pipeline = match item.pipelines.as_slice() {
            [only] => only.as_str(),
            _ => "PIPELINE",
        };
        groups.push(group(
            format!(
                "not grouped: see the results, and for exceptions \
                `mosectl logs {pipeline} --tail all` or the script's log"
            ),
            rest,
            &batch.id,
        ));
    }
    Ok(groups)
}

async fn read_groups(store: &Store, batch: &BulkBatch, limit: usize) -> Result<Vec<ErrorGroup>> {
    let mut groups = Vec::new();
    let exceptions = store.exceptions(batch).await?;
    let add = |line: Value| {
        let id = line["id"].as_str().unwrap_or_default();
        let error = errors::of_line(&line, exceptions.get(id).map(String::as_str));
        groups.push(group(error, 1, id));
    };
    store.read_failed_lines(batch, ERROR_BYTES, add).await?;
    merge_errors(&mut groups);
    groups.truncate(limit);
    Ok(groups)
}

fn group(error: String, count: u64, example: &str) -> ErrorGroup {
    ErrorGroup {
        error,
        kind: IdKind::Batch,
        count,
        example: example.to_owned(),
    }
}
