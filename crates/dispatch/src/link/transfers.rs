//! The upstream's end of the tunnels for [`large`] payloads. The agent reports it if a tunnel breaks.

use std::io;
use std::path::Path;
use std::sync::Arc;

use mosec_link::transport::{IncomingTunnel, LinkTunnel};
use mosec_link::{Item, Payload};
use mosec_types::ErrorCode;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{Link, OpenItem};
use crate::large::{self, Pieces, REQUEST_TUNNEL, RESULT_TUNNEL, Spool};
use crate::request::Request;
use crate::target::BatchOwner;

/// The number of a batch, and the position of a request in it.
type RequestPosition = (u64, u32);

impl Link {
    /// Replaces a payload above the threshold with a placeholder, if a tunnel can carry it.
    #[cold]
    pub(super) fn withhold(item: &mut Item, owner: &dyn BatchOwner) {
        let is_allowed = matches!(item.payload, Payload::File(_)) || owner.has_large_payloads();
        if is_allowed && item.payload.len() <= large::MAX_BYTES {
            large::to_placeholder(item);
        }
    }

    /// `dir`: the place for large results.
    pub(super) async fn transfer(self: Arc<Self>, tunnel: IncomingTunnel, dir: Option<Arc<Path>>) {
        let place = (tunnel.batch, tunnel.item & !(REQUEST_TUNNEL | RESULT_TUNNEL));
        let result = match tunnel.item & REQUEST_TUNNEL {
            0 => self.receive_result(place, tunnel.stream, dir).await,
            _ => self.send_request(place, tunnel.stream).await,
        };
        if let Err(error) = result {
            tracing::debug!(node = %self.node, %error, "the transfer of a large payload has ended early");
        }
    }

    async fn send_request(&self, place: RequestPosition, mut stream: LinkTunnel) -> io::Result<()> {
        stream.writer().set_priority(large::PRIORITY)?;
        let mut pieces = Pieces::new(self.inspect(place, |request| request.payload.clone())?);
        let unreadable = |error| {
            self.fail(
                place,
                ErrorCode::BodyMemory,
                format!("cannot read the body: {error}"),
            )
        };
        while let Some(piece) = pieces.next().await.map_err(unreadable)? {
            self.inspect(place, |_| ())?;
            stream.write_all(&piece).await?;
        }
        Ok(())
    }

    async fn receive_result(
        &self,
        place: RequestPosition,
        mut stream: LinkTunnel,
        dir: Option<Arc<Path>>,
    ) -> io::Result<()> {
        let size = usize::try_from(stream.read_u64_le().await?).ok();
        let size = size
            .filter(|&size| size <= large::MAX_BYTES)
            .ok_or(io::ErrorKind::FileTooLarge)?;
        let takes_files = self.inspect(place, |request| request.responder.takes_files())?;
        let spool_dir = if takes_files { dir.as_deref() } else { None };
        let mut spool = Spool::new(spool_dir, size);
        let unwritable = |code: ErrorCode| self.fail(place, code, code.text().into());
        while spool.size() < size {
            let piece = large::read_piece(&mut stream, size - spool.size()).await?;
            self.inspect(place, |_| ())?;
            spool.write(&piece).await.map_err(unwritable)?;
        }
        let result = spool.finish().await.map_err(unwritable)?;
        if let Some(batch) = self.batches.lock().open.get_mut(&place.0) {
            batch.large_results.insert(place.1, result);
        }
        stream.write_u8(1).await
    }

    /// Returns an error if the request no longer waits for this node.
    fn inspect<T>(&self, (batch, item): RequestPosition, look: impl FnOnce(&Request) -> T) -> io::Result<T> {
        let batches = self.batches.lock();
        match batches
            .open
            .get(&batch)
            .and_then(|batch| batch.items.get(item as usize))
        {
            Some(OpenItem::Waiting(request)) => Ok(look(request)),
            _ => Err(io::Error::other("the request was cancelled")),
        }
    }

    /// Ends a request because of this process, and returns the error for its transfer.
    fn fail(&self, (batch, item): RequestPosition, code: ErrorCode, text: String) -> io::Error {
        let mut batches = self.batches.lock();
        if let Some(batch) = batches.open.get_mut(&batch)
            && let Some(item @ OpenItem::Waiting(_)) = batch.items.get_mut(item as usize)
            && let OpenItem::Waiting(request) = std::mem::replace(item, OpenItem::Cancelled)
        {
            drop(batches);
            request.respond(code, Payload::Bytes(text.clone().into()));
        }
        io::Error::other(text)
    }
}
