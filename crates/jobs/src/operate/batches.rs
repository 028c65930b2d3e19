//! Operations on batches.

use std::collections::BTreeSet;

use super::batch_errors::group_errors;
use super::errors::one_line;
use super::ids::{IdKind, shorten};
use super::messages::{Action, Answer, Lines, ListedItem};
use super::selection::{Selection, parse_queue};
use crate::bulk::{BulkBatch, Ending, Listed, Routes};
use crate::{Result, Status, Store};

const PAGE: usize = 100;
/// The limit for actions that need statements for each batch.
const SMALL_PAGE: usize = 4;

pub(super) async fn run(store: &Store, selection: &Selection<'_>) -> Result<Answer> {
    let page = store.batches_between(selection.id_range(), PAGE).await?;
    let mut left = selection.limit.min(if selection.action == Action::List {
        PAGE
    } else {
        SMALL_PAGE
    });
    let mut answer = Answer {
        next: page.get(PAGE - 1).map(|last| shorten(&last.batch.id)),
        ..Answer::default()
    };
    for listed in &page {
        let batch = &listed.batch;
        let item = describe(listed);
        let has_errors = batch.failed > 0 && listed.routes.mended_by.is_none();
        if !selection.contains(&item) || (selection.action == Action::Errors && !has_errors) {
            continue;
        }
        if selection.action == Action::Errors {
            answer.errors.extend(group_errors(store, listed, &item).await?);
        }
        if selection.action.is_change() {
            change(store, selection, listed, &mut answer).await?
        } else {
            answer.items.push(item)
        }
        left -= 1;
        if left == 0 {
            answer.next = Some(shorten(&batch.id));
            break;
        }
    }
    Ok(answer)
}

/// Unlike in OpenAI's API, a batch has failed if one of its lines has, because it needs attention.
fn state(batch: &BulkBatch, routes: &Routes) -> Status {
    match (&batch.ending, batch.started, batch.finished) {
        (Some(Ending::Cancelled), ..) => Status::Cancelled,
        (_, None, None) => Status::Queued,
        (_, _, None) => Status::Running,
        (None, ..) if batch.failed == 0 => Status::Succeeded,
        _ if routes.mended_by.is_some() => Status::Succeeded,
        _ => Status::Failed,
    }
}

fn describe(Listed { batch, routes, bytes }: &Listed) -> ListedItem {
    let (pipelines, mut paths): (BTreeSet<_>, BTreeSet<_>) = routes
        .targets()
        .filter_map(|target| parse_queue(&target.route))
        .unzip();
    ListedItem {
        id: batch.id.clone(),
        kind: IdKind::Batch,
        state: Some(state(batch, routes)),
        pipelines: Vec::from_iter(pipelines),
        route: paths
            .pop_first()
            .or_else(|| batch.request.endpoint.split('?').next().map(one_line)),
        bytes: *bytes,
        lines: Some(Lines {
            total: batch.total(),
            succeeded: batch.succeeded,
            failed: batch.failed,
        }),
        error: match &batch.ending {
            _ if routes.mended_by.is_some() => None,
            Some(Ending::Failed(problems)) => problems.first().map(|problem| one_line(&problem.message)),
            Some(Ending::Expired) => Some("the completion window has ended".into()),
            _ => None,
        },
        created_unix_ms: batch.created,
        started_unix_ms: batch.started,
        finished_unix_ms: batch.finished,
        expires_unix_ms: batch
            .finished
            .map_or(batch.expires, |end| end.saturating_add(batch.request.keep_ms)),
        ..ListedItem::default()
    }
}

async fn change(
    store: &Store,
    selection: &Selection<'_>,
    listed: &Listed,
    answer: &mut Answer,
) -> Result<()> {
    let Listed { batch, routes, .. } = listed;
    if let (Action::Retry, Some(id)) = (selection.action, &routes.mended_by) {
        answer.skip(
            &format!("the batch was already retried as {id}, which has succeeded"),
            1,
        );
        return Ok(());
    }
    let may_repeat = routes.targets().all(|target| target.max_attempts > 1);
    let result = match (
        selection.refusal(state(batch, routes), may_repeat),
        selection.action,
    ) {
        (Some(reason), _) => Err(reason.to_owned()),
        (_, Action::Cancel) => store
            .stop_batch(&batch.id, &batch.owner, &Ending::Cancelled)
            .await
            .map(|_| Ok(()))?,
        (_, Action::Delete) => store.discard_batch(batch).await.map(Ok)?,
        _ if batch.failed == 0 => {
            Err("the batch has no failed lines: check its file, and submit it again".into())
        }
        _ if routes.is_empty() => {
            Err("a gateway older than 0.4 has not kept the headers of the batch".into())
        }
        _ => store
            .retry_batch(batch, routes)
            .await?
            .map(|id| answer.new_batches.push(id)),
    };
    match result {
        Ok(()) => answer.changed += 1,
        Err(reason) => answer.skip(&reason, 1),
    }
    Ok(())
}
