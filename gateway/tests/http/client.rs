//! An HTTP client with one connection, for HTTP/1.1 and HTTP/2.

use std::convert::Infallible;
use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt as _, Full, StreamBody, combinators::BoxBody};
use hyper::body::Frame;
use hyper::client::conn::{http1, http2};
use hyper::header::HeaderMap;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use crate::harness::within;

pub(crate) type Body = BoxBody<Bytes, Infallible>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    Http1,
    /// Without an upgrade from HTTP/1.1.
    Http2,
}

pub(crate) const HTTP_VERSIONS: [Version; 2] = [Version::Http1, Version::Http2];

/// A response with its complete body.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// Describes the request for panic messages.
    request: String,
}

impl Response {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    pub(crate) fn text(&self) -> &str {
        str::from_utf8(&self.body).unwrap()
    }

    #[track_caller]
    pub(crate) fn assert_text(&self, status: u16, text: &str) {
        let found = (self.status.as_u16(), self.text());
        assert_eq!(found, (status, text), "{}", self.request);
    }

    #[track_caller]
    pub(crate) fn assert_header(&self, name: &str, value: Option<&str>) {
        assert_eq!(self.header(name), value, "{name} of {}", self.request);
    }
}

enum Sender {
    Http1(http1::SendRequest<Body>),
    Http2(http2::SendRequest<Body>),
}

/// A client with one connection. Dropping it closes the connection, even if a request is in flight.
pub(crate) struct Client {
    sender: Sender,
    address: SocketAddr,
    connection: JoinHandle<()>,
}

impl Client {
    pub(crate) async fn connect(address: SocketAddr, version: Version) -> Self {
        Self::with_stream(TcpStream::connect(address).await.unwrap(), address, version).await
    }

    pub(crate) async fn with_stream(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        address: SocketAddr,
        version: Version,
    ) -> Self {
        let stream = TokioIo::new(stream);
        let (sender, connection) = match version {
            Version::Http1 => {
                let (sender, connection) = http1::handshake(stream).await.unwrap();
                // If the connection fails, its requests fail, too, so its own result is ignored.
                let task = tokio::spawn(async { drop(connection.await) });
                (Sender::Http1(sender), task)
            }
            Version::Http2 => {
                let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
                let task = tokio::spawn(async { drop(connection.await) });
                (Sender::Http2(sender), task)
            }
        };
        Self {
            sender,
            address,
            connection,
        }
    }

    pub(crate) async fn get(&mut self, path: &str) -> Response {
        self.get_with(path, &[]).await
    }

    pub(crate) async fn get_with(&mut self, path: &str, headers: &[(&str, &str)]) -> Response {
        self.request_with("GET", path, headers, body("")).await
    }

    pub(crate) async fn post(&mut self, path: &str, bytes: impl Into<Bytes>) -> Response {
        self.request("POST", path, body(bytes)).await
    }

    pub(crate) async fn request(&mut self, method: &str, path: &str, body: Body) -> Response {
        self.request_with(method, path, &[], body).await
    }

    pub(crate) async fn request_with(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Body,
    ) -> Response {
        let mut request = Request::builder().method(method);
        request = match self.sender {
            Sender::Http1(_) => request.uri(path).header("host", self.address.to_string()),
            Sender::Http2(_) => request.uri(format!("http://{}{path}", self.address)),
        };
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(body).unwrap();
        let response = async {
            let response = match &mut self.sender {
                Sender::Http1(sender) => {
                    sender.ready().await.unwrap();
                    sender.send_request(request).await.unwrap()
                }
                Sender::Http2(sender) => {
                    sender.ready().await.unwrap();
                    sender.send_request(request).await.unwrap()
                }
            };
            let (parts, body) = response.into_parts();
            Response {
                status: parts.status,
                headers: parts.headers,
                body: body.collect().await.unwrap().to_bytes(),
                request: format!("{method} {path} over {:?}", parts.version),
            }
        };
        within("response", response).await
    }

    /// Waits until the connection has ended.
    pub(crate) async fn wait_until_closed(&mut self) {
        // A connection that has failed has ended, too.
        let _ = (&mut self.connection).await;
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

/// Opens an HTTP/2 connection whose streams receive at most `window` unread bytes.
pub(crate) async fn connect_with_window(address: SocketAddr, window: u32) -> http2::SendRequest<Body> {
    let stream = TokioIo::new(TcpStream::connect(address).await.unwrap());
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .initial_stream_window_size(window)
        .initial_connection_window_size(1 << 20);
    let (sender, connection) = builder.handshake(stream).await.unwrap();
    tokio::spawn(connection);
    sender
}

/// Creates a body with a `content-length` header.
pub(crate) fn body(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).boxed()
}

/// Creates a body without a `content-length` header. Over HTTP/1.1, it is sent with chunked encoding.
pub(crate) fn chunked_body(chunks: impl IntoIterator<Item = Bytes>) -> Body {
    let frames: Vec<_> = chunks
        .into_iter()
        .map(|chunk| Ok::<_, Infallible>(Frame::data(chunk)))
        .collect();
    StreamBody::new(stream::iter(frames)).boxed()
}
