//! Sends requests to the replica that has their state, if the engine has `sticky_responses` or `sessions` (ADR 22, 86).
//!
//! Responses get the [`Owner`] in an ID or a cookie, and later requests bring it back. Engines see only their own IDs.

use std::sync::Arc;

use hyper::header::{
    ACCEPT, ACCEPT_ENCODING, ACCESS_CONTROL_EXPOSE_HEADERS, CACHE_CONTROL, CONTENT_TYPE, HeaderName,
    HeaderValue, LOCATION, SET_COOKIE, USER_AGENT,
};
use hyper::{HeaderMap, Method, StatusCode, Uri};
use mosec_dispatch::AffinityKey;
use mosec_dispatch::json;
use mosec_dispatch::pin::{self, Owner};
use mosec_types::spec::Sessions;
use mosec_types::{ErrorCode, ReplicaId, RequestId};

use crate::http::edited_body;
use crate::http::reply::{Failure, Reply};
use crate::http::response::{self, HttpResponse};
use crate::request::body_work;
use crate::request::inbound::Inbound;
use crate::request::receive::{max_bytes, read_early};
use crate::request::response_id::{self, SEPARATOR};
use crate::request::session_id::{self, FieldEditor};
use crate::routing::route::Route;
use crate::shared::Shared;

/// Restores the engine's own IDs in a request, and returns their owner. If its revision still gets requests, changes
/// `route` to it. `is_stored`: whether the request is for the Responses API.
pub(super) async fn restore_ids(
    shared: &Shared,
    route: &mut Arc<Route>,
    request: &mut Inbound,
    is_stored: bool,
) -> Result<Option<Owner>, ErrorCode> {
    let mut revisions = shared.router.revisions_of(route);
    revisions.retain(|other| other.has_sticky_responses() || other.sessions().is_some());
    let mut owner = None;
    if is_stored && revisions.iter().any(|other| other.has_sticky_responses()) {
        owner = restore_response_id(shared, route, request).await?;
    }
    for other in &revisions {
        owner = owner.or(restore_session_id(shared, other, request).await?);
    }
    Ok(owner.filter(|owner| {
        let own = revisions.iter().find(|other| other.first_stage == owner.stage);
        if let Some(own) = own {
            route.clone_from(own);
        }
        own.is_some() || owner.process.is_some()
    }))
}

async fn restore_response_id(
    shared: &Shared,
    route: &Route,
    request: &mut Inbound,
) -> Result<Option<Owner>, ErrorCode> {
    request.head.headers.remove(ACCEPT_ENCODING);
    let uri = &mut request.head.uri;
    if let Some((mut path, owner)) = response_id::split_path(uri.path()) {
        path.extend(uri.query().into_iter().flat_map(|query| ["?", query]));
        *uri = with_target(uri, path.as_bytes())?;
        return Ok(Some(owner));
    }
    if request.head.method == Method::POST {
        read_early(shared, request, max_bytes(route, false)).await?;
    }
    body_work::edit(shared, request, response_id::split_body).await
}

async fn restore_session_id(
    shared: &Shared,
    route: &Route,
    request: &mut Inbound,
) -> Result<Option<Owner>, ErrorCode> {
    let restore = |text: &[u8]| Some(json::apply(text, session_id::split(text)?.0));
    let head = &mut request.head;
    let owner = session_id::in_head(route, head);
    if let Some(own) = owner.and_then(|_| restore(head.uri.path_and_query()?.as_str().as_bytes())) {
        head.uri = with_target(&head.uri, &own)?;
    }
    match route.sessions() {
        Some(Sessions::Header(name)) => {
            if let Some(value) = head.headers.get_mut(name)
                && let Some(own) = restore(value.as_bytes())
            {
                *value = own.try_into().map_err(|_| ErrorCode::BadRequest)?;
            }
        }
        Some(Sessions::Field(_)) => {
            head.headers.remove(ACCEPT_ENCODING);
            // Uploads keep streaming, and keep their bytes.
            let is_text = is_json(&head.headers) || has_text(&head.headers, CONTENT_TYPE, "urlencoded");
            let limit = max_bytes(route, false);
            if is_text && request.body.length().is_none_or(|bytes| bytes <= limit as u64) {
                read_early(shared, request, limit).await?;
                return Ok(owner.or(body_work::edit_bytes(shared, request, session_id::split).await?));
            }
        }
        Some(Sessions::Cookie) | None => {}
    }
    Ok(owner)
}

fn with_target(uri: &Uri, target: &[u8]) -> Result<Uri, ErrorCode> {
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(target.try_into().map_err(|_| ErrorCode::BadRequest)?);
    Uri::from_parts(parts).map_err(|_| ErrorCode::BadRequest)
}

fn has_text(headers: &HeaderMap, name: HeaderName, part: &str) -> bool {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.is_some_and(|value| value.to_ascii_lowercase().contains(part))
}

/// Excludes streams of lines, such as `application/x-ndjson` and `application/jsonl`.
fn is_json(headers: &HeaderMap) -> bool {
    let mime = headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok()?.split(';').next());
    let format = mime.and_then(|mime| mime.trim().rsplit(['/', '+']).next());
    format.is_some_and(|format| format.eq_ignore_ascii_case("json"))
}

/// Returns whether a browser loads a page. This begins a new session if that of its cookie is lost.
pub(super) fn is_page_load(route: &Route, request: &Inbound) -> bool {
    route.sessions() == Some(&Sessions::Cookie)
        && request.head.method == Method::GET
        && has_text(&request.head.headers, ACCEPT, "text/html")
}

/// Returns a key that spreads new sessions evenly. Without one, they would gather at a node that looks idle.
pub(super) fn key_of_new_session(route: &Route, request: &Inbound, id: RequestId) -> Option<AffinityKey> {
    let headers = &request.head.headers;
    let text = match route.sessions()? {
        // A page from a browser's cache may send several requests before it has the cookie.
        Sessions::Cookie if has_text(headers, USER_AGENT, "mozilla/") && !is_page_load(route, request) => {
            let address = headers.get("x-forwarded-for").ok_or(request.sender.peer);
            format!("{address:?}{:?}", headers.get(USER_AGENT))
        }
        _ => id.to_hex(),
    };
    Some(AffinityKey::of(text.as_bytes()))
}

/// Removes the header in which the agent names the replica of a response.
pub(in crate::request::tunnel) fn take_owner(route: &Route, headers: &mut HeaderMap) -> Option<Owner> {
    let value = headers.remove(pin::RESPONSE_HEADER)?;
    let text = value.to_str().ok()?;
    Owner::parse(text).or_else(|| {
        Some(Owner {
            stage: route.first_stage,
            replica: ReplicaId(text.parse().ok()?),
            process: None,
        })
    })
}

/// Adds the owner to a response.
pub(in crate::request::tunnel) fn add_owner(
    route: &Route,
    request: &Inbound,
    is_stored: bool,
    owner: Owner,
    mut response: HttpResponse,
) -> HttpResponse {
    if is_stored && route.has_sticky_responses() {
        response = edited_body::edit(response, owner);
    }
    let has_json = is_json(response.headers()) || response::has_events(&response);
    let begins_task = matches!(response.status(), StatusCode::CREATED | StatusCode::ACCEPTED);
    let is_whole = response.status() != StatusCode::PARTIAL_CONTENT;
    let headers = response.headers_mut();
    match route.sessions() {
        Some(Sessions::Cookie) if session_id::in_head(route, &request.head) != Some(owner) => {
            set_cookie(route, &owner.to_string(), headers);
        }
        Some(Sessions::Header(name)) => {
            if let Some(value) = headers.get_mut(name)
                && let Ok(id) = HeaderValue::try_from(
                    [value.as_bytes(), format!("{SEPARATOR}{owner}").as_bytes()].concat(),
                )
                && let Ok(name) = HeaderValue::try_from(name)
            {
                *value = id;
                headers.append(ACCESS_CONTROL_EXPOSE_HEADERS, name);
            }
        }
        Some(Sessions::Field(name)) => {
            let name = name.clone();
            let links = own_links(route, request);
            let editor = FieldEditor { name, links, owner };
            if let Some(location) = headers.get_mut(LOCATION).filter(|_| begins_task) {
                editor.edit_location(location);
            }
            if has_json && is_whole {
                return edited_body::edit(response, editor);
            }
        }
        _ => {}
    }
    response
}

/// Returns the starts of the URLs that lead back to the route. An app may not know the prefix that `strip` removes.
fn own_links(route: &Route, request: &Inbound) -> Vec<String> {
    let head = &request.head;
    let path = &route.path;
    let host = head.uri.authority().map(|it| it.as_str());
    let host = host
        .or_else(|| head.headers.get("host")?.to_str().ok())
        .unwrap_or_default();
    let stripped = path.strip_prefix(&route.strip).filter(|it| !it.is_empty());
    vec![
        path.clone(),
        stripped.unwrap_or("/").into(),
        format!("http://{host}{path}"),
        format!("https://{host}{path}"),
    ]
}

/// Deletes the cookie if its session is lost or cannot even serve a page, so that the next request begins a new one.
pub(in crate::request::tunnel) fn forget_if_unusable(route: &Route, request: &Inbound, reply: &mut Reply) {
    let is_lost = matches!(
        reply.failure,
        Some(Failure::Error {
            code: ErrorCode::SessionLost,
            ..
        })
    );
    let is_broken = is_page_load(route, request) && matches!(reply.response.status().as_u16(), 408 | 500..);
    if route.sessions() == Some(&Sessions::Cookie) && (is_lost || is_broken) {
        set_cookie(route, "; Max-Age=0", reply.response.headers_mut());
    }
}

fn set_cookie(route: &Route, value: &str, headers: &mut HeaderMap) {
    let cookie = format!(
        "{}={value}; Path=/; HttpOnly; SameSite=Lax",
        session_id::cookie_name(route)
    );
    if let Ok(cookie) = HeaderValue::try_from(cookie) {
        headers.append(SET_COOKIE, cookie);
        // A shared cache would give the cookie to other clients.
        headers.append(CACHE_CONTROL, HeaderValue::from_static("private"));
    }
}

/// Returns the remedy if an engine may not have found a response because another replica has it.
pub(in crate::request::tunnel) fn hint(route: &Route, status: StatusCode) -> Option<&'static str> {
    let is_possible =
        status == StatusCode::NOT_FOUND && !route.has_sticky_responses() && route.nodes.len() > 1;
    is_possible
        .then_some("another replica may have stored this response: set `sticky_responses` for the engine")
}
