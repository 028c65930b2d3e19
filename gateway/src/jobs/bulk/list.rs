//! Lists the files and batches of a key, in pages.

use mosec_jobs::bulk::Page;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::call::{BulkError, BulkRequest, BulkResult, respond};
use crate::http::response::HttpResponse;

/// A larger `limit` gets this many items, and `has_more`.
const MAX_ITEMS: usize = 100;
const DEFAULT_BATCHES: usize = 20;

pub(super) async fn files(call: &BulkRequest<'_>, query: &str) -> BulkResult {
    let page = read_page(call, query, MAX_ITEMS)?;
    let files = call
        .store
        .files(&call.owner, parameter(query, "purpose").as_deref(), &page)
        .await?;
    Ok(list(files.iter().map(super::files::describe).collect(), &page))
}

pub(super) async fn batches(call: &BulkRequest<'_>, query: &str) -> BulkResult {
    let page = read_page(call, query, DEFAULT_BATCHES)?;
    let batches = call.store.batches(&call.owner, &page).await?;
    Ok(list(
        batches.iter().map(super::batches::describe).collect(),
        &page,
    ))
}

/// Returns a page with one more item than requested, which shows whether another page follows.
fn read_page(call: &BulkRequest<'_>, query: &str, default_limit: usize) -> Result<Page, BulkError> {
    // Clients without a key share one owner, and only the secrecy of their IDs separates them.
    call.caller.require_key().map_err(|_| BulkError::ListWithoutKey)?;
    let limit = match parameter(query, "limit") {
        None => default_limit,
        Some(text) => text
            .parse()
            .ok()
            .filter(|&limit| limit > 0)
            .ok_or_else(|| BulkError::Invalid(format!("limit is {text:?}: use a number above 0")))?,
    };
    let is_ascending = match parameter(query, "order").as_deref() {
        Some("asc") => true,
        Some("desc") | None => false,
        Some(other) => return Err(BulkError::Invalid(format!("order is {other:?}: use asc or desc"))),
    };
    Ok(Page {
        after: parameter(query, "after"),
        is_ascending,
        limit: limit.min(MAX_ITEMS) + 1,
    })
}

fn parameter(query: &str, name: &str) -> Option<String> {
    let value = query
        .split('&')
        .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
    (!value.is_empty()).then(|| percent_decode_str(value).decode_utf8_lossy().into())
}

fn list(mut items: Vec<Value>, page: &Page) -> HttpResponse {
    let has_more = items.len() == page.limit;
    items.truncate(page.limit - 1);
    let [first, last] = [items.first(), items.last()].map(|item| item.map(|item| &item["id"]));
    respond(
        &json!({"object": "list", "data": items, "first_id": first, "last_id": last, "has_more": has_more}),
    )
}
