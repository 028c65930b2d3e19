//! Ends links whose certificates are no longer trusted.

use std::time::Duration;

use mosec_tls::{Certificate, Distrust, LiveIdentity};
use rustls_pki_types::CertificateDer;
use tokio_util::sync::CancellationToken;

use super::close_code::{CloseCode, close_with_reason};

/// Time in which the requests of an outdated link may finish. Equal to the default `drain_timeout` of a pipeline.
const OUTDATED_LIMIT: Duration = Duration::from_secs(10 * 60);

/// The certificates of a link.
pub(super) struct LinkTrust {
    quic: quinn::Connection,
    identity: LiveIdentity,
    /// The certificate of this process from before the handshake.
    own: Certificate,
    pub(super) peer: Certificate,
}

impl LinkTrust {
    /// Returns `None` if the peer has no valid certificate.
    pub(super) fn new(quic: &quinn::Connection, identity: &LiveIdentity, own: Certificate) -> Option<Self> {
        let chain = quic.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>();
        Some(Self {
            quic: quic.clone(),
            identity: identity.clone(),
            own,
            peer: identity.inspect(&chain.ok()?).ok()?,
        })
    }

    /// Watches the certificates for as long as the returned future runs `writer`, the writer of the link.
    ///
    /// If the peer is revoked, closes the link. If the authority of either end is replaced, cancels `outdated`.
    pub(super) fn watch<W: Future<Output = ()>>(
        self,
        outdated: CancellationToken,
        writer: W,
    ) -> impl Future<Output = ()> + use<W> {
        let ended = CancellationToken::new();
        let end = ended.clone().drop_guard();
        // This is another task, so that the writer does not poll it for each frame.
        tokio::spawn(ended.run_until_cancelled_owned(self.enforce(outdated)));
        async move {
            writer.await;
            drop(end);
        }
    }

    async fn enforce(self, outdated: CancellationToken) {
        let reason = until_distrusted(&self.identity, &self.peer, &self.own, outdated).await;
        tracing::warn!(%reason, "closing a link");
        close_with_reason(&self.quic, CloseCode::Interrupted, &reason.to_string());
    }
}

/// Completes when a connection with these certificates must end. Cancels `outdated` if the authority of either is replaced.
pub(super) async fn until_distrusted(
    identity: &LiveIdentity,
    peer: &Certificate,
    own: &Certificate,
    outdated: CancellationToken,
) -> Distrust {
    let is_revoked = |reason: &Distrust| matches!(reason, Distrust::Revoked(_));
    let is_former = |reason: &Distrust| matches!(reason, Distrust::FormerAuthority(_));
    let replaced = async {
        let reason = tokio::select! {
            reason = identity.until_distrusted(peer, is_former) => reason,
            reason = identity.until_distrusted(own, is_former) => reason,
        };
        outdated.cancel();
        tokio::time::sleep(OUTDATED_LIMIT).await;
        reason
    };
    tokio::select! {
        reason = identity.until_distrusted(peer, is_revoked) => reason,
        reason = replaced => reason,
    }
}
