//! Client calls for backups of the control plane.

use std::time::Duration;

use bytes::Bytes;
use tonic::Streaming;

use crate::call::streaming_client;
use crate::client::{ControlClient, ControlError};
use crate::generated::proto;

/// Time limit for one attempt to open the stream. The member may first have to wait for other transfers and for the
/// responses of a majority.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for all attempts to open the stream.
const OPEN_CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for the next bytes. The member may have to fetch a bundle from another member first.
const NEXT_TIMEOUT: Duration = Duration::from_secs(200);

/// A stream with the content of a backup.
pub struct BackupStream {
    chunks: Streaming<proto::BackupChunk>,
}

impl ControlClient {
    /// Requests a backup from the leader.
    ///
    /// The backup is complete if the stream ends without an error and the checksums in the file match.
    pub async fn backup(&self) -> Result<BackupStream, ControlError> {
        let limits = (OPEN_TIMEOUT, OPEN_CALL_TIMEOUT);
        let open = |channel, request| async { streaming_client(channel).backup(request).await };
        let chunks = self.call_with(limits, proto::BackupRequest {}, open).await?;
        Ok(BackupStream { chunks })
    }
}

impl BackupStream {
    /// Returns the next bytes of the backup file, or `None` at its end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ControlError> {
        let to_error = |status| ControlError::rejected(&status);
        match tokio::time::timeout(NEXT_TIMEOUT, self.chunks.message()).await {
            Ok(chunk) => Ok(chunk.map_err(to_error)?.map(|chunk| chunk.data)),
            Err(_) => Err(to_error(tonic::Status::deadline_exceeded(format!(
                "received no backup data for {NEXT_TIMEOUT:?}"
            )))),
        }
    }
}
