//! Accepts connections, checks the token, and serves the page.

use std::convert::Infallible;
use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use flate2::read::GzDecoder;
use hyper::body::Incoming;
use hyper::header::{ACCEPT_ENCODING, AUTHORIZATION, CONTENT_ENCODING, HeaderValue, WWW_AUTHENTICATE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Method, Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::api::reply::{self, ApiError, Reply, Response};
use super::{Console, api};

const PAGE: &[u8] = include_bytes!("../../assets/console.html.gz");
/// Enough for 80 browsers, and half of the usual limit of open files. Further connections are closed.
const MAX_CONNECTIONS: usize = 512;
/// Time for other connections to close if the process has no free file descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Headers of each response. A second policy in the page allows only its own script, by its hash.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; img-src data:; font-src data:; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
    // Otherwise, nginx delays the lines of logs.
    ("x-accel-buffering", "no"),
];

pub(super) async fn serve(listener: TcpListener, console: &Arc<Console>) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((stream, _)) if connections.len() < MAX_CONNECTIONS => {
                connections.spawn(serve_connection(stream, console.clone()));
            }
            Ok(_) => {}
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

async fn serve_connection(stream: TcpStream, console: Arc<Console>) {
    let service = service_fn(move |request| respond(console.clone(), request));
    // With a timer, hyper closes connections that send no request for 30 s.
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .serve_connection(TokioIo::new(stream), service);
    // An error only means that the client has left or does not speak HTTP.
    connection.await.ok();
}

async fn respond(console: Arc<Console>, request: Request<Incoming>) -> Result<Response, Infallible> {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let authorization = request.headers().get(AUTHORIZATION);
    let has_token = authorization.is_some_and(|header| console.token.authorizes(header.as_bytes()));
    let reply = match request.uri().path() {
        "/" if is_read => page(request.headers()),
        "/healthz" if is_read => Ok(reply::content("text/plain", "ok\n")),
        _ if has_token => api::respond(&console, request).await,
        _ => ask_for_token(&console),
    };
    let mut response = reply.unwrap_or_else(ApiError::into_response);
    for (name, value) in HEADERS {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    Ok(response)
}

fn page(headers: &HeaderMap) -> Reply {
    const HTML: &str = "text/html; charset=utf-8";
    let codings = headers.get(ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
    if codings.is_some_and(|codings| codings.split(',').any(|coding| coding.trim() == "gzip")) {
        let mut response = reply::content(HTML, PAGE);
        response
            .headers_mut()
            .insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        return Ok(response);
    }
    let mut plain = Vec::new();
    GzDecoder::new(PAGE).read_to_end(&mut plain)?;
    Ok(reply::content(HTML, plain))
}

fn ask_for_token(console: &Console) -> Reply {
    let error = "the token is missing or wrong: open the link of this console";
    let mut response = reply::json(&json!({"error": error, "command": console.link_command}))?;
    *response.status_mut() = StatusCode::UNAUTHORIZED;
    response
        .headers_mut()
        .insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    Ok(response)
}
