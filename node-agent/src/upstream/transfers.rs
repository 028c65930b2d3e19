//! The agent's end of the tunnels for [`large`] payloads. The upstream closes them if it cancels the request.

use std::io;
use std::sync::Arc;

use mosec_dispatch::large::{self, Pieces, REQUEST_TUNNEL, RESULT_TUNNEL};
use mosec_dispatch::retry::FailureCause;
use mosec_dispatch::{DispatchedBatch, Payload, Target as _};
use mosec_shm_ring::Arena;
use mosec_types::ErrorCode;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::batches::IncomingBatch;
use crate::pool::Pool;
use crate::pool::queue::PoolTarget;

/// Fetches the payloads with these positions and sizes, and then queues the batch.
pub(super) async fn complete(
    pool: Arc<Pool>,
    mut batch: DispatchedBatch,
    incoming: Arc<IncomingBatch>,
    missing: Vec<(u32, usize)>,
) {
    let Some(arena) = pool.arena.get() else {
        return batch
            .owner
            .return_requests(batch.requests, FailureCause::Rejected);
    };
    // From the end, so that the other requests keep their positions if one is removed.
    for (item, size) in missing.into_iter().rev() {
        let route = pool.spec.route(batch.requests[item as usize].route);
        let is_new = route.is_some_and(|route| route.first() == Some(batch.stage.stage));
        match fetch(arena, &incoming, item, size, is_new).await {
            Ok(payload) => batch.requests[item as usize].payload = payload,
            Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
                let request = batch.requests.remove(item as usize);
                request.respond(ErrorCode::ArenaFull, Payload::Bytes(error.to_string().into()));
            }
            Err(error) => {
                tracing::debug!(stage = %batch.stage, %error, "cannot fetch a large payload");
                let request = batch.requests.remove(item as usize);
                batch.owner.return_requests(vec![request], FailureCause::Rejected);
            }
        }
    }
    if !batch.requests.is_empty() {
        PoolTarget(pool).send(batch);
    }
}

async fn fetch(
    arena: &Arena,
    batch: &IncomingBatch,
    item: u32,
    size: usize,
    is_new: bool,
) -> io::Result<Payload> {
    let block = match arena.max_large_bytes() {
        // The request was accepted by an earlier revision.
        0 => arena.alloc(size).ok(),
        limit if size > limit => {
            let text = format!(
                "the request has {size} bytes, but the node has memory for {limit}: give its agent more memory"
            );
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
        }
        // A later stage must not wait for the memory that its own request has at an earlier one.
        _ => arena
            .alloc_large_request(size)
            .or_else(|| (!is_new).then(|| arena.alloc(size).ok())?),
    };
    let mut block = block.ok_or(io::ErrorKind::OutOfMemory)?;
    let mut tunnel = batch
        .sender
        .open_own_tunnel(batch.number, item | REQUEST_TUNNEL)
        .await?;
    let mut offset = 0;
    while offset < size {
        let piece = large::read_piece(&mut tunnel, size - offset).await?;
        block.write(offset, &piece).map_err(io::Error::other)?;
        offset += piece.len();
    }
    block
        .into_slice(0, size)
        .map(Payload::Slice)
        .map_err(io::Error::other)
}

/// Returns when the upstream has the whole result.
pub(super) async fn send_result(batch: &IncomingBatch, item: u32, result: Payload) -> io::Result<()> {
    let mut tunnel = batch
        .sender
        .open_own_tunnel(batch.number, item | RESULT_TUNNEL)
        .await?;
    tunnel.writer().set_priority(large::PRIORITY)?;
    tunnel.write_u64_le(result.len() as u64).await?;
    Pieces::new(result).write_to(&mut tunnel).await?;
    tunnel.read_u8().await.map(drop)
}
