//! API call that creates a backup.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use mosec_api::proto;
use mosec_scheduler::state::Model;
use mosec_scheduler::state::format::BUILD;
use mosec_telemetry::now_unix_ms;
use mosec_types::BundleId;
use openraft::ServerState;
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Request, Response, Status};

use crate::access;
use crate::api::read_timeout::with_read_timeout;
use crate::api::{Api, ReplyStream, forward};
use crate::backup::{Encoder, Header, MAX_REASON_BYTES, SectionKind};
use crate::raft::codec;

/// Size of one message, the same as for bundles.
const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum duration of a backup. Enough for 10 GiB of bundles at 25 Mbit/s.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(60 * 60);

pub(crate) async fn create(
    api: &Api,
    request: Request<proto::BackupRequest>,
) -> Result<Response<ReplyStream<proto::BackupChunk>>, Status> {
    // A backup counts as a bundle transfer, because it also holds one bundle in memory at a time.
    let permit = api.bundles.acquire_transfer().await?;
    // The client must connect to the leader, because forwarding a whole backup through another member has no benefit.
    let read_index = api.handle.read_index().await.map_err(forward::error_status)?;
    let model = api.model.borrow().clone();
    let (term, last_index) = {
        let metrics = api.handle.raft.metrics();
        let metrics = metrics.borrow();
        (metrics.current_term, metrics.last_log_index.unwrap_or(0))
    };
    let bundles = touch_bundles(api, &model).await;
    let header = Header {
        layout: Header::LAYOUT,
        cluster_id: api.cluster_id.clone(),
        build: BUILD.to_owned(),
        format: model.format.0,
        taken_at_unix_ms: now_unix_ms(),
        member: api.handle.member,
        members: api.handle.peers.voters(),
        term,
        index: read_index.map_or(0, |read_index| read_index.index),
        last_index,
        bundles,
    };
    let caller = access::caller(&request);
    tracing::info!(%caller, index = header.index, bundles = header.bundles.len(), "creating a backup");
    let backup = BackupStream::start(api.clone(), header, &model, permit).await?;
    let chunks = stream::try_unfold(backup, |mut backup| async {
        let chunk = backup.next().await?;
        Ok::<_, Status>(chunk.map(|data| (proto::BackupChunk { data }, backup)))
    });
    let expiry = access::until_certificate_expires(caller);
    let shutdown = api.shutdown.clone();
    let cancelled = async move {
        tokio::select! {
            () = shutdown.cancelled() => Status::unavailable("this member is shutting down"),
            () = expiry => Status::unauthenticated("backup cancelled: the certificate has expired"),
            () = tokio::time::sleep(BACKUP_TIMEOUT) => {
                Status::deadline_exceeded(format!("the client did not receive the backup within {BACKUP_TIMEOUT:?}"))
            }
        }
    };
    Ok(Response::new(with_read_timeout(chunks, cancelled)))
}

/// Resets the age of all bundles that the state references, so that they are not deleted during the backup.
/// Returns their IDs, starting with the bundles that this member lacks. The backup fetches these first, before
/// the other members delete them.
async fn touch_bundles(api: &Api, model: &Model) -> Vec<BundleId> {
    let (mut local, mut missing) = (Vec::new(), Vec::new());
    let parts = api.bundles.parts_of(&model.file_lists()).await;
    for id in &model.bundles() | &parts.ids {
        match api.bundles.touch(id).await {
            Ok(true) => local.push(id),
            // An unusable file counts as missing.
            Ok(false) | Err(_) => missing.push(id),
        }
    }
    missing.append(&mut local);
    missing
}

/// A backup in progress.
struct BackupStream {
    api: Api,
    term: u64,
    /// `None` once the end of the file is encoded.
    encoder: Option<Encoder>,
    /// Encoded data that has not been sent.
    parts: VecDeque<Bytes>,
    bundles: VecDeque<BundleId>,
    _permit: OwnedSemaphorePermit,
}

impl BackupStream {
    async fn start(
        api: Api,
        header: Header,
        model: &Arc<Model>,
        permit: OwnedSemaphorePermit,
    ) -> Result<Self, Status> {
        let internal = |error: &dyn std::fmt::Display| Status::internal(error.to_string());
        let (term, bundles) = (header.term, header.bundles.iter().copied().collect());
        let model = model.clone();
        let encode = move || {
            let state = codec::encode_as(model.format, &*model).map_err(|error| internal(&error))?;
            let header = serde_json::to_vec(&header).map_err(|error| internal(&error))?;
            let (mut encoder, magic) = Encoder::begin();
            let mut parts = VecDeque::from([magic]);
            parts.extend(encoder.section(SectionKind::Header, header.into()));
            parts.extend(encoder.section(SectionKind::State, state.into()));
            Ok::<_, Status>((encoder, parts))
        };
        let encoded = mosec_tasks::spawn_blocking(encode).await;
        let (encoder, parts) = encoded.map_err(|error| internal(&error))??;
        Ok(Self {
            api,
            term,
            encoder: Some(encoder),
            parts,
            bundles,
            _permit: permit,
        })
    }

    /// Returns the next bytes of the file, or `None` at its end.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        self.check_leadership()?;
        loop {
            while let Some(part) = self.parts.front_mut() {
                let chunk = part.split_to(part.len().min(CHUNK_BYTES));
                if part.is_empty() {
                    self.parts.pop_front();
                }
                if !chunk.is_empty() {
                    return Ok(Some(chunk));
                }
            }
            let Some(mut encoder) = self.encoder.take() else {
                return Ok(None);
            };
            match self.bundles.pop_front() {
                Some(id) => {
                    let (kind, bytes) = match self.api.bundles.get_or_fetch(id).await {
                        Ok(bytes) => (SectionKind::Bundle, Bytes::clone(&*bytes)),
                        // Continue, because a backup without this bundle is better than none.
                        Err(status) => {
                            tracing::warn!(bundle = %id.short(), error = status.message(), "bundle missing from the backup");
                            (SectionKind::Missing, missing_reason(&status))
                        }
                    };
                    let hash = move || {
                        let parts = encoder.section(kind, bytes);
                        (encoder, parts)
                    };
                    let hashed = mosec_tasks::spawn_blocking(hash).await;
                    let (encoder, parts) = hashed.map_err(|error| Status::internal(error.to_string()))?;
                    self.parts.extend(parts);
                    self.encoder = Some(encoder);
                }
                None => self.parts.extend(encoder.end()),
            }
        }
    }

    /// Returns an error if this member is shutting down or no longer leads. The backup would lack changes
    /// made by a new leader.
    fn check_leadership(&self) -> Result<(), Status> {
        if self.api.shutdown.is_cancelled() {
            return Err(Status::unavailable("this member is shutting down"));
        }
        let metrics = self.api.handle.raft.metrics();
        let metrics = metrics.borrow();
        if metrics.state == ServerState::Leader && metrics.current_term == self.term {
            return Ok(());
        }
        Err(Status::aborted(format!(
            "backup cancelled: member {} is no longer the leader",
            self.api.handle.member
        )))
    }
}

/// Returns the reason why a bundle is missing, truncated to the maximum length in a backup. Readers tolerate an
/// incomplete character at the end.
fn missing_reason(status: &Status) -> Bytes {
    let text = status.message().as_bytes();
    Bytes::copy_from_slice(&text[..text.len().min(MAX_REASON_BYTES)])
}
