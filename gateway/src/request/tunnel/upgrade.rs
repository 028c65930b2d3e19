//! Connects a client and an engine whose connections have become a WebSocket.

use std::io;
use std::sync::Arc;

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};

use super::activity::TunnelActivity;
use super::exchange::Exchange;
use crate::http::response_body::BodyError;

pub(super) const BUFFER_BYTES: usize = 16 * 1024;

/// Copies data between a client and an engine that have changed the protocol of their connections.
pub(super) async fn connect_upgraded(
    client: OnUpgrade,
    engine: OnUpgrade,
    activity: &Arc<TunnelActivity>,
    exchange: &mut Exchange,
) -> Result<(), BodyError> {
    let (client, engine) = tokio::try_join!(client, engine)?;
    let (from_client, to_client) = split(TokioIo::new(client));
    let (from_engine, to_engine) = split(TokioIo::new(engine));
    let record_part = || {
        activity.record();
        exchange.record_part();
    };
    tokio::select! {
        // A closed direction ends both, because engines treat it as a disconnect, too.
        result = copy(from_client, to_engine, || activity.record()) => result?,
        result = copy(from_engine, to_client, record_part) => result?,
        () = activity.clone().wait_until_silent() => {}
    }
    Ok(())
}

pub(super) async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut on_data: impl FnMut(),
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let count = from.read(&mut buffer).await?;
        if count == 0 {
            return to.shutdown().await;
        }
        on_data();
        to.write_all(&buffer[..count]).await?;
        to.flush().await?;
    }
}
