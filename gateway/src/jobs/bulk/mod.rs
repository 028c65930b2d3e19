//! OpenAI's `/v1/files` and `/v1/batches`. [`handle`] serves them, and [`run`] does the work of the batches.

mod batches;
mod call;
mod create;
mod files;
mod list;
mod size;
mod tasks;
mod upload;

use std::sync::Arc;

use mosec_jobs::Store;

use self::call::{BulkError, BulkRequest, BulkResult};
pub(super) use self::size::refuse_large_line;
pub(super) use self::tasks::run;
use super::caller::JobClient;
use crate::http::response::HttpResponse;
use crate::request::inbound::Inbound;
use crate::shared::Shared;

enum Resource<'a> {
    Files,
    File(&'a str),
    Content(&'a str),
    Batches,
    Batch(&'a str),
    Cancel(&'a str),
}

impl<'a> Resource<'a> {
    fn of(path: &'a str) -> Option<Self> {
        let mut segments = path.strip_prefix("/v1/")?.trim_end_matches('/').splitn(3, '/');
        Some(match (segments.next()?, segments.next(), segments.next()) {
            ("files", None, _) => Self::Files,
            ("files", Some(id), None) => Self::File(id),
            ("files", Some(id), Some("content")) => Self::Content(id),
            ("batches", None, _) => Self::Batches,
            ("batches", Some(id), None) => Self::Batch(id),
            ("batches", Some(id), Some("cancel")) => Self::Cancel(id),
            _ => return None,
        })
    }
}

pub(super) fn owns(path: &str) -> bool {
    Resource::of(path).is_some()
}

pub(super) async fn handle(shared: &Arc<Shared>, store: &Store, request: &mut Inbound) -> HttpResponse {
    let caller = JobClient::of(shared, &request.head.headers);
    let call = BulkRequest {
        shared,
        store,
        owner: caller.owner(),
        caller,
    };
    let reply = serve(&call, request).await;
    request.discard_body().await;
    reply.unwrap_or_else(|refusal| call.blame_key(refusal).into_response(shared))
}

async fn serve(call: &BulkRequest<'_>, request: &mut Inbound) -> BulkResult {
    let uri = request.head.uri.clone();
    let method = request.head.method.clone();
    let query = uri.query().unwrap_or_default();
    let resource = Resource::of(uri.path()).ok_or(mosec_types::ErrorCode::UnknownRoute)?;
    match (resource, method.as_str()) {
        (Resource::Files, "POST") => upload::receive(call, request).await,
        (Resource::Files, "GET" | "HEAD") => list::files(call, query).await,
        (Resource::File(id), "GET" | "HEAD") => files::retrieve(call, id).await,
        (Resource::File(id), "DELETE") => files::delete(call, id).await,
        (Resource::Content(id), "GET" | "HEAD") => files::download(call, id).await,
        (Resource::Batches, "POST") => create::create(call, request).await,
        (Resource::Batches, "GET" | "HEAD") => list::batches(call, query).await,
        (Resource::Batch(id), "GET" | "HEAD") => batches::retrieve(call, id).await,
        (Resource::Cancel(id), "POST") => batches::cancel(call, id).await,
        (Resource::Files | Resource::Batches, _) => Err(BulkError::Method("GET,HEAD,POST")),
        (Resource::File(_), _) => Err(BulkError::Method("GET,HEAD,DELETE")),
        (Resource::Content(_) | Resource::Batch(_), _) => Err(BulkError::Method("GET,HEAD")),
        (Resource::Cancel(_), _) => Err(BulkError::Method("POST")),
    }
}
