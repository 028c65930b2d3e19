//! Renews certificates before they expire.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mosec_types::text::with_causes;
use rand::Rng as _;
use tokio_util::sync::CancellationToken;

use super::client::{ControlClient, ControlError};
use super::proto;
use crate::tls::{Identity, LiveIdentity, PendingKey, Renewal, TlsError};

/// Minimum pause after a failed attempt.
const MIN_PAUSE: Duration = Duration::from_millis(500);
/// Maximum pause after a failed attempt.
const MAX_PAUSE: Duration = Duration::from_secs(60 * 60);
/// The pause after a failed attempt is the lifetime of the certificate divided by this number. Renewals start when a
/// third of the lifetime is left, which is enough for ten attempts.
const PAUSES_PER_LIFETIME: u32 = 30;

/// Error when renewing a certificate.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("the control plane did not issue a new certificate")]
    Control(#[from] ControlError),
    #[error("cannot use the new certificate")]
    Tls(#[from] TlsError),
    #[error("saving the new certificate was interrupted")]
    Interrupted(#[from] tokio::task::JoinError),
}

impl ControlClient {
    /// Requests a certificate with the same role and name for a new key.
    async fn renew(&self, key: PendingKey) -> Result<Identity, RenewError> {
        let request = proto::RenewRequest {
            signing_request: key.request()?,
            peer: String::new(),
        };
        let issued = self.call(request).await?;
        Ok(key.into_identity(&issued.ca_pem, &issued.cert_pem)?)
    }

    /// Renews `identity` immediately and saves it in `dir`.
    pub async fn renew_now(&self, identity: &LiveIdentity, dir: &Path) -> Result<(), ControlError> {
        let renewed = try_renew(self, identity, dir).await;
        renewed.map_err(|error| match error {
            RenewError::Control(error) => error,
            error => ControlError::Rejected {
                code: tonic::Code::Internal,
                message: error.to_string(),
            },
        })
    }
}

/// Renews `identity` each time two thirds of its certificate's lifetime have passed. Runs until `cancel` is cancelled.
///
/// Saves each new certificate in `dir` before new connections use it. Existing connections are not affected.
pub async fn renew_periodically(
    client: ControlClient,
    identity: LiveIdentity,
    dir: PathBuf,
    cancel: CancellationToken,
) {
    tokio::select! {
        () = renew_forever(&client, &identity, &dir) => {}
        () = cancel.cancelled() => {}
    }
}

async fn renew_forever(client: &ControlClient, identity: &LiveIdentity, dir: &Path) {
    let mut jitter = rand::rng().random();
    loop {
        let current = identity.current();
        let validity = current.validity();
        let renewal = validity.renewal(SystemTime::now(), jitter);
        if let Renewal::Later(pause) = renewal {
            tokio::time::sleep(pause).await;
            continue;
        }
        match try_renew(client, identity, dir).await {
            Ok(()) => jitter = rand::rng().random(),
            Err(error) => {
                let (peer, error) = (current.peer(), with_causes(&error));
                if renewal == Renewal::Expired {
                    tracing::error!(%peer, error, "the certificate has expired: restart this process with a new join token");
                } else {
                    tracing::warn!(%peer, error, "cannot renew the certificate; trying again later");
                }
                let pause = validity.lifetime() / PAUSES_PER_LIFETIME;
                tokio::time::sleep(pause.clamp(MIN_PAUSE, MAX_PAUSE)).await;
            }
        }
    }
}

async fn try_renew(client: &ControlClient, identity: &LiveIdentity, dir: &Path) -> Result<(), RenewError> {
    let next = client.renew(PendingKey::generate()?).await?;
    let (saved, dir) = (next.clone(), dir.to_owned());
    tokio::task::spawn_blocking(move || saved.save(&dir)).await??;
    let expiry = next.validity().not_after;
    let left = expiry.duration_since(SystemTime::now()).unwrap_or_default();
    tracing::info!(identity = %next.peer(), valid_for_s = left.as_secs(), "certificate renewed");
    identity.replace(next)?;
    Ok(())
}
