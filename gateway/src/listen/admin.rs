//! The admin port: serves metrics and health checks, independently of the limits of the port for clients.

use std::convert::Infallible;
use std::sync::Arc;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::accept::accept;
use crate::pages;
use crate::shared::Shared;

/// Maximum number of connections, as on the admin port of other processes. Further ones are closed immediately.
const MAX_CONNECTIONS: usize = 64;

/// Serves the port until the future is dropped, which closes its connections.
pub(crate) async fn serve(listener: &TcpListener, shared: &Arc<Shared>) {
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = accept(listener, &shared.config).await;
        while connections.try_join_next().is_some() {}
        if connections.len() >= MAX_CONNECTIONS {
            continue;
        }
        let shared = shared.clone();
        connections.spawn(async move {
            let shared = &shared;
            let service = service_fn(move |http: hyper::Request<_>| async move {
                let (head, _body) = http.into_parts();
                Ok::<_, Infallible>(pages::serve_admin(shared, &head).await)
            });
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(shared.config.head_timeout)
                .serve_connection(TokioIo::new(stream), service);
            if let Err(error) = connection.await {
                tracing::debug!(%error, "admin connection ended");
            }
        });
    }
}
