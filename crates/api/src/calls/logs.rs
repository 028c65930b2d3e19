//! Worker logs: agents send them to a control-plane member, which forwards them to the client.

use futures_util::Stream;
use tonic::{Request, Status, Streaming};

use crate::call::streaming_client;
use crate::client::{ControlClient, ControlError, with_cause};
use crate::generated::proto;

/// Maximum size of one chunk. Large enough for a good throughput, and far below the maximum size of a message.
pub const MAX_CHUNK_BYTES: usize = 128 * 1024;
/// Maximum number of [`LogsPosition`](proto::LogsPosition)s in a request: twice the maximum number of replicas of a
/// pipeline.
pub const MAX_POSITIONS: usize = 8192;

/// A member's request for worker logs of a node.
#[derive(Debug, Clone, PartialEq)]
pub struct LogRequest {
    /// Address of the member that sent the request and receives the logs.
    pub member: String,
    pub wanted: proto::LogsWanted,
}

impl ControlClient {
    /// Opens a stream of a pipeline's worker logs. If it fails, the caller can continue from the last received positions
    /// with a new stream.
    pub async fn logs(
        &self,
        request: proto::LogsRequest,
    ) -> Result<Streaming<proto::LogsReply>, ControlError> {
        let open = |channel, request| async { streaming_client(channel).logs(request).await };
        self.call_with(self.default_limits(), request, open).await
    }

    /// Sends a node's worker logs to the member at `address` that requested them. Returns when `chunks` ends
    /// or the member closes the stream.
    pub async fn send_logs(
        &self,
        address: &str,
        chunks: impl Stream<Item = proto::LogsChunk> + Send + 'static,
    ) -> Result<(), Status> {
        let mut service = self.service(address);
        let sent = service.send_logs(Request::new(chunks)).await;
        sent.map(drop).map_err(with_cause)
    }
}
