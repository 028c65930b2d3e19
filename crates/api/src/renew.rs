//! Renews certificates before they expire, and when the certificate authority is replaced.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use mosec_tls::{Identity, LiveIdentity, PendingKey, Renewal, TlsError};
use mosec_types::text::with_causes;
use rand::Rng as _;
use tokio_util::sync::CancellationToken;

use crate::client::{ControlClient, ControlError};
use crate::generated::proto;

/// Minimum pause after a failed attempt.
const MIN_PAUSE: Duration = Duration::from_millis(500);
/// Maximum pause after a failed attempt.
const MAX_PAUSE: Duration = Duration::from_secs(60 * 60);
/// The pause after a failed attempt is the lifetime of the certificate divided by this number. Renewals start when a
/// third of the lifetime is left, which is enough for ten attempts.
const PAUSES_PER_LIFETIME: u32 = 30;
/// Time between reports while the certificate authority is replaced, and between failed attempts to follow it.
const AUTHORITY_REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Error when renewing a certificate.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("the control plane did not issue a new certificate")]
    Control(#[from] ControlError),
    #[error("cannot store the new identity")]
    Tls(#[from] TlsError),
    #[error("saving the new identity was interrupted")]
    Interrupted(#[from] tokio::task::JoinError),
}

impl ControlClient {
    /// Requests a certificate with the same role and name for a new key.
    async fn renew(&self, key: PendingKey) -> Result<Identity, RenewError> {
        let request = proto::RenewRequest {
            signing_request: key.request()?,
            ..Default::default()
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
                message: with_causes(&error),
            },
        })
    }
}

/// Renews `identity` each time two thirds of its certificate's lifetime have passed, and takes part in replacements of
/// the certificate authority. Runs until `cancel` is cancelled.
///
/// Saves each new certificate in `dir` before new connections use it. Existing connections are not affected.
pub fn renew_periodically(
    client: ControlClient,
    identity: LiveIdentity,
    dir: PathBuf,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let renewer = Renewer {
            saved_ca_pem: None,
            jitter: rand::rng().random(),
            client,
            identity,
            dir,
        };
        cancel.run_until_cancelled(renewer.run()).await;
    })
}

/// Keeps an identity and its directory up to date.
struct Renewer {
    client: ControlClient,
    identity: LiveIdentity,
    dir: PathBuf,
    /// The content of `ca.pem`, if it is known.
    saved_ca_pem: Option<String>,
    jitter: f64,
}

impl Renewer {
    async fn run(mut self) {
        let mut changes = self.identity.changes();
        loop {
            let mut pause = self.renew_if_due().await;
            let saved = self.save_authorities().await;
            if let Err(error) = &saved {
                let error = with_causes(error);
                tracing::warn!(error, "cannot save the certificate authorities of the cluster");
            }
            if self.identity.rotation().is_some() {
                pause = pause.min(AUTHORITY_REPORT_INTERVAL);
                if saved.is_ok()
                    && let Err(error) = self.client.report_authorities(&self.identity.current()).await
                {
                    tracing::debug!(%error, "cannot report the certificate authorities");
                }
            }
            let _ = tokio::time::timeout(pause, changes.next()).await;
        }
    }

    /// Returns the time until the next check.
    async fn renew_if_due(&mut self) -> Duration {
        let current = self.identity.current();
        let validity = current.validity();
        let renewal = validity.renewal(SystemTime::now(), self.jitter);
        if let Renewal::Later(pause) = renewal
            && !self.identity.needs_new_authority()
        {
            return pause;
        }
        let Err(error) = try_renew(&self.client, &self.identity, &self.dir).await else {
            (self.jitter, self.saved_ca_pem) = (rand::rng().random(), None);
            // A member that is behind may have signed with the old authority.
            if self.identity.needs_new_authority() {
                tokio::time::sleep(MIN_PAUSE).await;
            }
            return Duration::ZERO;
        };
        let (peer, error) = (current.peer(), with_causes(&error));
        if renewal == Renewal::Expired {
            tracing::error!(%peer, error, "the certificate has expired: restart this process with a new join token");
        } else {
            tracing::warn!(%peer, error, "cannot renew the certificate; trying again later");
        }
        (validity.lifetime() / PAUSES_PER_LIFETIME).clamp(MIN_PAUSE, MAX_PAUSE)
    }

    async fn save_authorities(&mut self) -> Result<(), RenewError> {
        let (current, dir) = (self.identity.current(), self.dir.clone());
        let ca_pem = Some(current.ca_pem().to_owned());
        if self.saved_ca_pem != ca_pem {
            mosec_tasks::spawn_blocking(move || current.save_authorities(&dir)).await??;
            self.saved_ca_pem = ca_pem;
        }
        Ok(())
    }
}

async fn try_renew(client: &ControlClient, identity: &LiveIdentity, dir: &Path) -> Result<(), RenewError> {
    // Processes that share the directory also share its renewals.
    let (current, shared_dir) = (identity.current(), dir.to_owned());
    if let Ok(stored) = mosec_tasks::spawn_blocking(move || Identity::load(&shared_dir)).await?
        && stored.certificate().claims.lineage > current.certificate().claims.lineage
    {
        return Ok(identity.replace(stored)?);
    }
    // Only the newest key may renew. If the response is lost, the next attempt must therefore ask for the same key.
    let (current, key_dir) = (identity.current(), dir.to_owned());
    let key = mosec_tasks::spawn_blocking(move || PendingKey::for_renewal(&key_dir, &current)).await??;
    let next = client.renew(key).await?;
    identity.current().check_successor(&next)?;
    let (saved, dir) = (next.clone(), dir.to_owned());
    mosec_tasks::spawn_blocking(move || saved.save(&dir)).await??;
    let expiry = next.validity().not_after;
    let left = expiry.duration_since(SystemTime::now()).unwrap_or_default();
    tracing::info!(identity = %next.peer(), valid_for_s = left.as_secs(), "certificate renewed");
    identity.replace(next)?;
    Ok(())
}
