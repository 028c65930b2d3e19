//! Operations on uploaded files. They belong to no pipeline.

use super::errors::one_line;
use super::ids::{IdKind, shorten};
use super::messages::{Action, Answer, ListedItem};
use super::selection::Selection;
use crate::sql::params;
use crate::{Result, Store};

/// Each deletion is a transaction.
const DELETIONS: usize = 8;

pub(super) async fn run(store: &Store, selection: &Selection<'_>) -> Result<Answer> {
    let mut answer = Answer::default();
    let filter = selection.filter;
    let limit = match selection.action {
        _ if !selection.has_route(&[], None) || filter.state.is_some() || filter.error.is_some() => {
            return Ok(answer);
        }
        Action::List => selection.limit,
        Action::Delete => selection.limit.min(DELETIONS),
        _ => return Ok(answer),
    };
    let (low, high) = selection.id_range();
    let sql = "SELECT id, owner, name, bytes, created, expires FROM mosec_files WHERE id > $1 AND id < $2
        AND is_visible = 1 AND purpose <> 'batch_output' AND created <= $3 ORDER BY id DESC LIMIT $4";
    let rows = store
        .db()
        .read(sql, params![low, high, selection.created_until, limit])
        .await?;
    answer.next = rows.get(limit - 1).map(|last| shorten(&last.text(0)));
    for row in rows {
        let item = ListedItem {
            id: row.text(0),
            kind: IdKind::File,
            name: Some(one_line(&row.text(2))),
            bytes: row.count(3),
            created_unix_ms: row.int(4),
            expires_unix_ms: row.int(5),
            ..ListedItem::default()
        };
        match selection.action {
            _ if !selection.contains(&item) => {}
            Action::Delete => answer.changed += u64::from(store.delete_file(&item.id, &row.text(1)).await?),
            _ => answer.items.push(item),
        }
    }
    Ok(answer)
}
