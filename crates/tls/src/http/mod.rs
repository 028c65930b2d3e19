//! HTTP client for URLs that users name, such as the target of a load test or a receiver of traces.

mod trust;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::stream::{self, BoxStream};
use http_body_util::{Either, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{CONTENT_LENGTH, EXPECT, HeaderValue};
use hyper::{Request, Response, StatusCode};
use hyper_rustls::HttpsConnector;
pub use hyper_util::client::legacy::Error as SendError;
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio_util::sync::CancellationToken;

pub use self::trust::Trust;

/// Some proxies never send `100 Continue`.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(2);

/// The pieces of a body. They are read when the connection has room for them.
pub type Chunks = Box<dyn Iterator<Item = io::Result<Bytes>> + Send>;
type Body = Either<Full<Bytes>, StreamBody<BoxStream<'static, io::Result<Frame<Bytes>>>>>;

/// Boxed, so that hyper's generic code is compiled once, and with the optimizations of this crate (ADR 30).
pub type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Incoming>, SendError>> + Send>>;

/// Client for `http://` and `https://` with HTTP/1.1. Its clones share a pool of connections.
///
/// It follows no redirects and uses no proxy, so requests and their keys reach only the host in the URL. Callers limit
/// the time of a request and the size of its response.
#[derive(Debug, Clone)]
pub struct Client(Arc<legacy::Client<HttpsConnector<HttpConnector>, Body>>);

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
        Box::pin(self.0.request(request.map(|body| Either::Left(Full::new(body)))))
    }

    /// Like [`Self::send`], but the body waits for `100 Continue`. A server that rejects a large body while it arrives
    /// closes the connection, and its response may be lost.
    pub fn send_large(&self, mut request: Request<Chunks>, length: u64) -> ResponseFuture {
        request.headers_mut().insert(CONTENT_LENGTH, length.into());
        request
            .headers_mut()
            .insert(EXPECT, HeaderValue::from_static("100-continue"));
        let wait = CancellationToken::new();
        let invited = wait.clone().cancelled_owned();
        hyper::ext::on_informational(&mut request, move |response| {
            if response.status() == StatusCode::CONTINUE {
                wait.cancel();
            }
        });
        let (head, chunks) = request.into_parts();
        let frames = stream::iter(chunks.map(|chunk| chunk.map(Frame::data)));
        let frames = async move {
            let _ = tokio::time::timeout(CONTINUE_TIMEOUT, invited).await;
            frames
        };
        let frames: BoxStream<'static, _> = Box::pin(frames.flatten_stream());
        Box::pin(
            self.0
                .request(Request::from_parts(head, Either::Right(StreamBody::new(frames)))),
        )
    }
}
