//! An HTTP client with persistent connections.

use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{HeaderMap, Method, Request};
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use crate::{Load, RunningLoad, TIMEOUT, eventually};

/// Maximum time for a response or an event. The timeouts of the test services are shorter.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Sends requests to one gateway. Clones share the connections.
#[derive(Clone)]
pub struct Client {
    inner: legacy::Client<HttpConnector, Full<Bytes>>,
    base_url: String,
}

/// The response to a request.
#[derive(Debug, Clone)]
pub struct Response {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Client {
    /// `address`: host and port of a gateway.
    pub fn new(address: &str) -> Self {
        let inner = legacy::Client::builder(TokioExecutor::new()).build_http();
        Self {
            inner,
            base_url: format!("http://{address}"),
        }
    }

    pub async fn post(&self, path: &str, body: impl Into<Bytes>) -> anyhow::Result<Response> {
        self.send(Method::POST, path, &[], body.into()).await
    }

    pub async fn get(&self, path: &str) -> anyhow::Result<Response> {
        self.send(Method::GET, path, &[], Bytes::new()).await
    }

    /// Starts a paced [`Load`] that runs until the test stops it.
    pub fn start_load(&self, path: &str, concurrency: usize) -> RunningLoad {
        let load = Load {
            concurrency,
            ..Load::new(self.clone(), path)
        };
        load.start()
    }

    /// Runs a [`Load`] of `count` requests to its end, and checks that all of them succeed.
    pub async fn expect_success(&self, path: &str, concurrency: usize, count: u64) {
        let mut load = Load::new(self.clone(), path);
        (load.concurrency, load.max_requests, load.is_paced) = (concurrency, count, false);
        let report = load.start().finish().await;
        let counts = (report.succeeded, report.error_count);
        assert_eq!(counts, (count, 0), "{report}, first errors: {:#?}", report.errors);
    }

    /// Posts `body` until the response has this status. Returns that response.
    pub async fn post_until(
        &self,
        status: u16,
        path: &str,
        body: &str,
        timeout: Duration,
    ) -> anyhow::Result<Response> {
        eventually(&format!("{path} responds with {status}"), timeout, || async {
            let response = self.post(path, body.to_owned()).await.ok()?;
            (response.status == status).then_some(response)
        })
        .await
    }

    /// Waits until `/metrics` contains all of the parts. Returns that page.
    pub async fn wait_for_metrics(&self, parts: &[&str]) -> anyhow::Result<String> {
        eventually(&format!("the metrics contain {parts:?}"), TIMEOUT, || async {
            let page = self.get("/metrics").await.ok()?.text();
            parts.iter().all(|part| page.contains(part)).then_some(page)
        })
        .await
    }

    /// Like [`post`](Self::post), but pauses after each part of the response that it reads.
    pub async fn post_slowly(
        &self,
        path: &str,
        body: impl Into<Bytes>,
        pause: Duration,
    ) -> anyhow::Result<Response> {
        let request = Request::post(format!("{}{path}", self.base_url)).body(Full::new(body.into()))?;
        let exchange = async {
            let (parts, mut body) = self.inner.request(request).await?.into_parts();
            let mut received = Vec::new();
            while let Some(frame) = body.frame().await {
                received.extend_from_slice(frame?.data_ref().context("expected a data frame")?);
                tokio::time::sleep(pause).await;
            }
            anyhow::Ok(Response {
                status: parts.status.as_u16(),
                headers: parts.headers,
                body: received.into(),
            })
        };
        tokio::time::timeout(REQUEST_TIMEOUT, exchange)
            .await
            .context("timed out waiting for a response")?
    }

    /// Sends a request with only the first `sent_bytes` bytes of its body, on a new connection. Dropping the result
    /// disconnects.
    pub async fn post_partially(
        &self,
        path: &str,
        body: &[u8],
        sent_bytes: usize,
    ) -> anyhow::Result<TcpStream> {
        let address = self.base_url.trim_start_matches("http://");
        let mut connection = TcpStream::connect(address).await?;
        let length = body.len();
        let head = format!("POST {path} HTTP/1.1\r\nhost: {address}\r\ncontent-length: {length}\r\n\r\n");
        connection.write_all(head.as_bytes()).await?;
        connection.write_all(&body[..sent_bytes]).await?;
        Ok(connection)
    }

    /// Sends a request whose response is a stream of events.
    pub async fn stream(&self, path: &str, body: impl Into<Bytes>) -> anyhow::Result<EventReader> {
        let request = Request::builder()
            .method(Method::POST)
            .uri(format!("{}{path}", self.base_url));
        let response = self.inner.request(request.body(Full::new(body.into()))?);
        let response = tokio::time::timeout(REQUEST_TIMEOUT, response)
            .await
            .context("timed out waiting for a response")??;
        anyhow::ensure!(
            response.status() == 200,
            "expected status 200, got {}",
            response.status()
        );
        Ok(EventReader {
            body: response.into_body(),
            unread: Vec::new(),
        })
    }

    pub async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> anyhow::Result<Response> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.base_url));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Full::new(body))?;
        let exchange = async {
            let response = self.inner.request(request).await?;
            let (parts, body) = response.into_parts();
            let body = body.collect().await?.to_bytes();
            anyhow::Ok(Response {
                status: parts.status.as_u16(),
                headers: parts.headers,
                body,
            })
        };
        tokio::time::timeout(REQUEST_TIMEOUT, exchange)
            .await
            .context("timed out waiting for a response")?
    }
}

/// Reads a stream of events. Dropping it closes the connection.
pub struct EventReader {
    body: Incoming,
    unread: Vec<u8>,
}

impl EventReader {
    /// Returns the next event without the empty line at its end, or `None` at the end of the stream.
    pub async fn next(&mut self) -> anyhow::Result<Option<String>> {
        loop {
            let end = self.unread.windows(2).position(|bytes| bytes == b"\n\n");
            if let Some(end) = end {
                let event = String::from_utf8(self.unread.drain(..end + 2).collect())?;
                // Skip keep-alive comments.
                if event != ":\n\n" {
                    return Ok(Some(event.trim_end().to_owned()));
                }
                continue;
            }
            let frame = tokio::time::timeout(REQUEST_TIMEOUT, self.body.frame()).await;
            match frame.context("timed out waiting for an event")? {
                Some(frame) => self
                    .unread
                    .extend(frame?.into_data().ok().context("expected a data frame")?),
                None => return Ok(None),
            }
        }
    }
}

impl Response {
    pub fn json(&self) -> anyhow::Result<serde_json::Value> {
        serde_json::from_slice(&self.body)
            .with_context(|| format!("status {}, body is not JSON: {:?}", self.status, self.body))
    }

    /// Checks the status and the body.
    #[track_caller]
    pub fn assert_is(&self, status: u16, text: &str) {
        assert_eq!((self.status, self.text().as_str()), (status, text));
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}
