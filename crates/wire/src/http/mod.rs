//! HTTP client for URLs that users name, such as the target of a load test or a receiver of traces.

mod trust;

use std::io;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_rustls::HttpsConnector;
pub use hyper_util::client::legacy::Error as SendError;
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioTimer};

pub use self::trust::Trust;

/// Boxed, so that hyper's generic code is compiled once, and with the optimizations of this crate (ADR 30).
pub type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Incoming>, SendError>> + Send>>;

/// Client for `http://` and `https://` with HTTP/1.1. Its clones share a pool of connections.
///
/// It follows no redirects and uses no proxy, so requests and their keys reach only the host in the URL. Callers limit
/// the time of a request and the size of its response.
#[derive(Debug, Clone)]
pub struct Client(Arc<legacy::Client<HttpsConnector<HttpConnector>, Full<Bytes>>>);

impl Client {
    /// Creates a client. Blocks while it reads certificates.
    ///
    /// # Errors
    ///
    /// Returns an error if the file of [`Trust::File`] is unreadable or has no valid certificate.
    pub fn new(trust: &Trust) -> io::Result<Self> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let connector = HttpsConnector::from((tcp, trust.client_config()?));
        let client = legacy::Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .build(connector);
        Ok(Self(Arc::new(client)))
    }

    /// Sends a request with an absolute URL, and returns the response when its head has arrived. Dropping the future
    /// or the body cancels the request.
    pub fn send(&self, request: Request<Bytes>) -> ResponseFuture {
        Box::pin(self.0.request(request.map(Full::new)))
    }
}
