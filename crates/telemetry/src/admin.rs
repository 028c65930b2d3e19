//! The admin endpoint: serves `/metrics` and `/healthz` for processes whose main port is not HTTP, and `/targets` for members.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::CONTENT_TYPE;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::metrics::registry::MetricsRegistry;
use crate::metrics::render::{METRICS_TYPE, render};

/// Maximum number of connections. Further connections are closed immediately.
const MAX_CONNECTIONS: usize = 64;

/// Returns the reason in one line if the process is unhealthy.
type HealthCheck = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

/// Returns the processes of the cluster as JSON, or the reason in one line why they are unknown.
type ListTargets = Arc<dyn Fn() -> BoxFuture<'static, Result<String, String>> + Send + Sync>;

/// HTTP server for metrics and health checks.
pub struct Admin {
    listener: TcpListener,
    metrics: MetricsRegistry,
    check: HealthCheck,
    targets: Option<ListTargets>,
}

impl Admin {
    /// Listens on `address`. Port 0 selects any free port. Unless [`with_health`](Self::with_health) is used, the
    /// process is always reported as healthy.
    pub async fn bind(address: SocketAddr, metrics: MetricsRegistry) -> std::io::Result<Self> {
        Ok(Self {
            listener: TcpListener::bind(address).await?,
            metrics,
            check: Arc::new(|| Ok(())),
            targets: None,
        })
    }

    /// Makes `/healthz` respond with 503 while `check` returns an error.
    ///
    /// `check` runs for each request and must not block. The response body is its error, which must be one line.
    pub fn with_health(self, check: impl Fn() -> Result<(), String> + Send + Sync + 'static) -> Self {
        Self {
            check: Arc::new(check),
            ..self
        }
    }

    /// Serves the result of `list` at `/targets`, and its errors with 503.
    pub fn with_targets(
        self,
        list: impl Fn() -> BoxFuture<'static, Result<String, String>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            targets: Some(Arc::new(list)),
            ..self
        }
    }

    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves requests until `stop` is cancelled, then closes all connections.
    pub fn run(self, stop: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
            loop {
                let stream = tokio::select! {
                    () = stop.cancelled() => return,
                    accepted = self.listener.accept() => match accepted {
                        Ok((stream, _)) => stream,
                        Err(error) => {
                            // Usually the process has no free file descriptors. Waits for some to be closed.
                            tracing::warn!(%error, "admin endpoint cannot accept connections");
                            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                            continue;
                        }
                    },
                };
                let Ok(permit) = permits.clone().try_acquire_owned() else {
                    continue;
                };
                let (metrics, check) = (self.metrics.clone(), self.check.clone());
                let (targets, stop) = (self.targets.clone(), stop.clone());
                mosec_tasks::spawn(async move {
                    let service = service_fn(|request| respond(request, &metrics, &check, targets.as_ref()));
                    let connection = hyper::server::conn::http1::Builder::new()
                        .timer(TokioTimer::new())
                        .serve_connection(TokioIo::new(stream), service);
                    tokio::select! {
                        _ = connection => {}
                        () = stop.cancelled() => {}
                    }
                    drop(permit);
                });
            }
        })
    }
}

async fn respond(
    request: Request<Incoming>,
    metrics: &MetricsRegistry,
    check: &HealthCheck,
    targets: Option<&ListTargets>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let unavailable = |reason| {
        (
            StatusCode::SERVICE_UNAVAILABLE,
            METRICS_TYPE,
            format!("{reason}\n"),
        )
    };
    let (status, content_type, body) = match (request.uri().path(), targets) {
        ("/metrics", _) => (StatusCode::OK, METRICS_TYPE, render(&[metrics])),
        ("/healthz", _) => {
            check().map_or_else(unavailable, |()| (StatusCode::OK, METRICS_TYPE, "ok\n".into()))
        }
        ("/targets", Some(list)) => list()
            .await
            .map_or_else(unavailable, |json| (StatusCode::OK, "application/json", json)),
        _ => (StatusCode::NOT_FOUND, METRICS_TYPE, String::new()),
    };
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(
        CONTENT_TYPE,
        hyper::header::HeaderValue::from_static(content_type),
    );
    Ok(response)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    /// Sends a health check and returns the whole response.
    async fn check_health(mut stream: TcpStream) -> String {
        // Ignores errors, because the server may already have closed a rejected connection.
        let _ = stream
            .write_all(b"GET /healthz HTTP/1.1\r\nconnection: close\r\n\r\n")
            .await;
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
        String::from_utf8(response).unwrap()
    }

    #[tokio::test]
    async fn health_is_checked_for_each_request() {
        let admin = Admin::bind("127.0.0.1:0".parse().unwrap(), MetricsRegistry::default());
        let is_healthy = Arc::new(std::sync::atomic::AtomicBool::new(false));
        let health = is_healthy.clone();
        let admin = admin.await.unwrap().with_health(move || {
            let is_healthy = health.load(std::sync::atomic::Ordering::Relaxed);
            is_healthy.then_some(()).ok_or_else(|| "disk is full".to_owned())
        });
        let address = admin.local_addr().unwrap();
        let stop = CancellationToken::new();
        let running = tokio::spawn(admin.run(stop.clone()));
        let response = check_health(TcpStream::connect(address).await.unwrap()).await;
        assert!(
            response.starts_with("HTTP/1.1 503 Service Unavailable\r\n"),
            "{response}"
        );
        assert!(response.ends_with("\r\n\r\ndisk is full\n"), "{response}");
        is_healthy.store(true, std::sync::atomic::Ordering::Relaxed);
        let response = check_health(TcpStream::connect(address).await.unwrap()).await;
        assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
        stop.cancel();
        running.await.unwrap();
    }

    #[tokio::test]
    async fn the_number_of_connections_is_limited() {
        let admin = Admin::bind("127.0.0.1:0".parse().unwrap(), MetricsRegistry::default())
            .await
            .unwrap();
        let address = admin.local_addr().unwrap();
        let stop = CancellationToken::new();
        let running = tokio::spawn(admin.run(stop.clone()));
        let mut open = Vec::new();
        for _ in 0..MAX_CONNECTIONS {
            open.push(TcpStream::connect(address).await.unwrap());
        }
        assert_eq!(check_health(TcpStream::connect(address).await.unwrap()).await, "");
        let first = check_health(open.remove(0)).await;
        assert!(first.starts_with("HTTP/1.1 200 OK\r\n"), "{first}");
        assert!(first.ends_with("\r\n\r\nok\n"), "{first}");
        // The first connection is closed now, so another one is accepted as soon as the server notices this.
        while check_health(TcpStream::connect(address).await.unwrap())
            .await
            .is_empty()
        {
            tokio::task::yield_now().await;
        }
        stop.cancel();
        running.await.unwrap();
    }
}
