//! The calls of `mosectl jobs`. The query has its ID and its flags.

use std::sync::Arc;

use mosec_cli::failure::Result;
use mosec_jobs::operate::Action;
use serde_json::json;

use super::input::Query;
use super::reply::{self, Reply};
use super::unknown_path;
use crate::console::Console;
use crate::fetch::jobs::{
    Conditions, DEFAULT_ERROR_LIMIT, Source, parse_id, parse_kind, parse_route, parse_state,
};

const LIST_LIMIT: usize = 200;

pub(super) async fn read(console: &Console, command: &str, query: Query<'_>) -> Reply {
    let (source, conditions) = (Source::Cluster(&console.cluster), conditions(query)?);
    let id = query.get("id", parse_id)?;
    match (command, id) {
        ("list", None) => reply::json(&source.list(&conditions, LIST_LIMIT).await?),
        ("errors", None) => reply::json(&source.errors(None, &conditions, DEFAULT_ERROR_LIMIT).await?),
        ("show", Some(id)) => reply::json(&source.show(&id).await?),
        _ => Err(unknown_path().into()),
    }
}

pub(super) async fn change(console: Arc<Console>, command: &str, query: Query<'_>) -> Reply {
    let action = match command {
        "cancel" => Action::Cancel,
        "retry" => Action::Retry,
        "delete" => Action::Delete,
        _ => return Err(unknown_path().into()),
    };
    let (id, conditions) = (query.get("id", parse_id)?, conditions(query)?);
    // In a task, so that a change of many jobs does not end halfway if the page stops waiting.
    let task = tokio::spawn(async move {
        Source::Cluster(&console.cluster)
            .change(action, id.as_deref(), &conditions)
            .await
    });
    let message = task.await??.render(action);
    reply::json(&json!({"message": message}))
}

fn conditions(query: Query<'_>) -> Result<Conditions> {
    Ok(Conditions {
        pipeline: query.get("pipeline", str::parse)?,
        route: query.get("route", parse_route)?,
        state: query.get("state", parse_state)?,
        kind: query.get("kind", parse_kind)?,
        error: query.get("error", str::parse)?,
        older_than: None,
    })
}
