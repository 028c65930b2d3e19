//! Uploads and downloads of code bundles, and of the parts of model files, which are stored in the same way.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use mosec_types::BundleId;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::call::streaming_client;
use crate::client::{ControlClient, ControlError};
use crate::generated::proto;

/// Size of the bundle data in one message. Large enough for a good throughput, and far below the maximum size of a
/// message.
const CHUNK_BYTES: usize = 256 * 1024;
/// Time limit for one attempt to transfer a bundle. Enough for 64 MiB, the default maximum, at 6 Mbit/s.
pub const BUNDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Time limit for all attempts to transfer a bundle. Enough for two attempts at members that do not respond, and for a
/// short attempt at a third member.
pub const BUNDLE_CALL_TIMEOUT: Duration = Duration::from_secs(200);

impl ControlClient {
    /// Stores a bundle on a majority of the members. Does not send the bundle if it is already stored.
    pub async fn put_bundle(&self, id: BundleId, bytes: Bytes) -> Result<(), ControlError> {
        if self.has_bundle(&id).await? {
            return Ok(());
        }
        self.send_bundle(id, bytes).await
    }

    /// Like [`Self::put_bundle`], for a bundle that is known to be missing.
    pub async fn send_bundle(&self, id: BundleId, bytes: Bytes) -> Result<(), ControlError> {
        let limits = (BUNDLE_TIMEOUT, BUNDLE_CALL_TIMEOUT);
        let put = self.call_with(limits, (id, bytes), |channel, request| async move {
            let (id, bytes) = request.into_inner();
            streaming_client(channel)
                .put_bundle(stream::iter(bundle_chunks(&id, &bytes)))
                .await
        });
        put.await.map(drop)
    }

    /// Returns whether a majority of the members has a bundle.
    pub async fn has_bundle(&self, id: &BundleId) -> Result<bool, ControlError> {
        let request = proto::HasBundleRequest {
            id: id.to_string(),
            ..Default::default()
        };
        Ok(self.call(request).await?.majority)
    }

    /// Returns the `parts` that this client must upload before it can deploy them. Delays the deletion of the others.
    pub async fn missing_parts(&self, parts: &[BundleId]) -> Result<Vec<BundleId>, ControlError> {
        let request = proto::HasBundleRequest {
            parts: parts.iter().map(BundleId::to_string).collect(),
            ..Default::default()
        };
        let mut stored = self.call(request).await?.stored_parts.into_iter();
        Ok(parts
            .iter()
            .copied()
            .filter(|_| stored.next() != Some(true))
            .collect())
    }

    /// Downloads a bundle of at most `max_bytes`. Does not verify its hash.
    pub async fn get_bundle(&self, id: &BundleId, max_bytes: u64) -> Result<Bytes, ControlError> {
        let limits = (BUNDLE_TIMEOUT, BUNDLE_CALL_TIMEOUT);
        let request = proto::GetBundleRequest { id: id.to_string() };
        self.call_with(limits, request, |channel, request: Request<_>| async move {
            let chunks = streaming_client(channel).get_bundle(request).await?.into_inner();
            collect_bundle(chunks, BytesMut::new(), max_bytes)
                .await
                .map(Response::new)
        })
        .await
    }
}

/// Splits a bundle into messages. The first one contains the bundle's ID.
pub fn bundle_chunks(
    id: &BundleId,
    bytes: &Bytes,
) -> impl Iterator<Item = proto::BundleChunk> + Send + use<> {
    let (id, bytes) = (id.to_string(), bytes.clone());
    let starts = (0..bytes.len().max(1)).step_by(CHUNK_BYTES);
    starts.map(move |start| proto::BundleChunk {
        id: if start == 0 { id.clone() } else { String::new() },
        data: bytes.slice(start..bytes.len().min(start + CHUNK_BYTES)),
    })
}

/// Receives the remaining chunks of a bundle and returns the whole bundle. `received` contains the bytes so far.
///
/// # Errors
///
/// Returns an error if the stream fails or the bundle is larger than `max_bytes`.
pub async fn collect_bundle(
    mut chunks: Streaming<proto::BundleChunk>,
    received: BytesMut,
    max_bytes: u64,
) -> Result<Bytes, Status> {
    let mut bytes = received;
    loop {
        if bytes.len() as u64 > max_bytes {
            let message =
                format!("the bundle is larger than {max_bytes} bytes, the maximum that this process accepts");
            return Err(Status::new(Code::ResourceExhausted, message));
        }
        match chunks.message().await? {
            Some(chunk) => bytes.extend_from_slice(&chunk.data),
            None => return Ok(bytes.freeze()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundles_are_split_into_chunks() {
        let id = BundleId::from_digest([1; 32]);
        for length in [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES] {
            let bytes = Bytes::from(vec![7; length]);
            let chunks: Vec<_> = bundle_chunks(&id, &bytes).collect();
            assert_eq!(chunks[0].id, id.to_string());
            assert!(chunks[1..].iter().all(|chunk| chunk.id.is_empty()));
            let joined: Vec<u8> = chunks.iter().flat_map(|chunk| chunk.data.to_vec()).collect();
            assert_eq!(joined, bytes, "{length}");
        }
    }
}
