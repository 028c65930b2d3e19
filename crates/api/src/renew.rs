//! Renews certificates before they expire, when the certificate authority is replaced, and if they are out of date.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use mosec_tls::{ClusterCa, Identity, LiveIdentity, OutOfDate, PendingKey, Renewal, TlsError, Validity};
use mosec_types::text::with_causes;
use rand::RngExt as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::client::{ControlClient, ControlError};
use crate::generated::proto;
use crate::join::{JoinError, JoinTarget, rejoin};

/// Minimum pause after a failed attempt.
const MIN_PAUSE: Duration = Duration::from_millis(500);
/// Maximum pause after a failed attempt.
const MAX_PAUSE: Duration = Duration::from_secs(60 * 60);
/// The pause after a failed attempt is the lifetime of the certificate divided by this number. Renewals start when a
/// third of the lifetime is left, which is enough for ten attempts.
const PAUSES_PER_LIFETIME: u32 = 30;
/// Time between reports while the certificate authority is replaced, and between failed attempts to follow it.
const AUTHORITY_REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after an attempt to replace a certificate that is out of date. It is short, because the process may not serve.
const RECOVERY_PAUSE: Duration = Duration::from_secs(10);
/// Once less than a sixth of its lifetime is left, a certificate is replaced even by one that seems to be out of date.
const LATE_RENEWAL_DIVISOR: u32 = 6;

/// The directory of an identity, and the means to replace a certificate that is out of date.
#[derive(Clone)]
pub struct IdentitySource {
    pub dir: PathBuf,
    /// A join token, or `@` and the path of a file that contains one.
    pub token: Option<String>,
    /// Directory with the key of the certificate authority.
    pub ca_dir: Option<PathBuf>,
}

impl IdentitySource {
    /// Renews the stored identity if it is out of date, and `ca_dir` has the key of its authority. Blocks.
    pub fn renew_offline(&self, now: SystemTime) -> Result<(), TlsError> {
        let (Some(ca_dir), Ok(old)) = (&self.ca_dir, Identity::load(&self.dir)) else {
            return Ok(());
        };
        let Err(problem) = old.validity().check(now) else {
            return Ok(());
        };
        match ClusterCa::renew_with(ca_dir, &old, now) {
            Err(TlsError::OtherIssuer(_)) => return Ok(()),
            renewed => renewed?.save(&self.dir)?,
        }
        tracing::warn!(identity = %old.peer(), "the certificate {problem}; renewed it with the key of the authority");
        Ok(())
    }
}

impl std::fmt::Debug for IdentitySource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("IdentitySource").field(&self.dir).finish() // keeps the token out of logs
    }
}

/// Error when renewing a certificate.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("the control plane did not issue a new certificate")]
    Control(#[from] ControlError),
    #[error("cannot store the new identity")]
    Tls(#[from] TlsError),
    #[error("saving the new identity was interrupted")]
    Interrupted(#[from] tokio::task::JoinError),
    #[error("the new certificate {0}: correct the clock of this host or of the members")]
    Clock(OutOfDate),
    #[error(transparent)]
    Join(#[from] JoinError),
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
/// Saves each new certificate in its directory before new connections use it. Existing connections are not affected.
pub fn renew_periodically(
    client: ControlClient,
    identity: LiveIdentity,
    source: IdentitySource,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let renewer = Renewer {
            saved_ca_pem: None,
            jitter: rand::rng().random(),
            renewal_pause: Pause::begin(Duration::ZERO),
            next_recovery: Instant::now(),
            next_token_use: Instant::now(),
            client,
            identity,
            source,
        };
        cancel.run_until_cancelled(renewer.run()).await;
    })
}

/// Keeps an identity and its directory up to date.
struct Renewer {
    client: ControlClient,
    identity: LiveIdentity,
    source: IdentitySource,
    /// The content of `ca.pem`, if it is known.
    saved_ca_pem: Option<String>,
    jitter: f64,
    renewal_pause: Pause,
    /// The earliest time for the next attempt. It does not depend on the wall clock, which may be the problem.
    next_recovery: Instant,
    /// The earliest time at which such an attempt presents the join token.
    next_token_use: Instant,
}

/// Ends when either clock has advanced by its length. The wall clock may be set back, and the monotonic one stands still
/// while a host is suspended.
struct Pause {
    monotonic_end: Instant,
    wall_end: SystemTime,
}

impl Pause {
    fn begin(length: Duration) -> Self {
        Self {
            monotonic_end: Instant::now() + length,
            wall_end: SystemTime::now() + length,
        }
    }

    fn left(&self) -> Duration {
        let by_wall = self
            .wall_end
            .duration_since(SystemTime::now())
            .unwrap_or_default();
        by_wall.min(self.monotonic_end.saturating_duration_since(Instant::now()))
    }
}

impl Renewer {
    async fn run(mut self) {
        let mut changes = self.identity.changes();
        loop {
            self.recover_if_out_of_date().await;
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

    async fn recover_if_out_of_date(&mut self) {
        let current = self.identity.current();
        let Err(problem) = current.validity().check(SystemTime::now()) else {
            (self.next_recovery, self.next_token_use) = (Instant::now(), Instant::now());
            return;
        };
        if Instant::now() < self.next_recovery {
            return;
        }
        let pause = match self.recover(&current, problem).await {
            Ok(()) => {
                (self.renewal_pause, self.saved_ca_pem) = (Pause::begin(Duration::ZERO), None);
                match self.identity.current().validity().check(SystemTime::now()) {
                    Ok(()) => Duration::ZERO,
                    // A clock is wrong, and more joins would only use up the token. Attempts without it continue, because
                    // it may be a member's clock, and because they keep this process in the status.
                    Err(_) => {
                        self.next_token_use = Instant::now() + MAX_PAUSE;
                        RECOVERY_PAUSE
                    }
                }
            }
            Err(error) => {
                let (peer, error) = (current.peer(), with_causes(&error));
                tracing::error!(%peer, error, "cannot replace the certificate; trying again");
                RECOVERY_PAUSE
            }
        };
        self.next_recovery = Instant::now() + pause;
    }

    async fn recover(&self, current: &Identity, problem: OutOfDate) -> Result<(), RenewError> {
        let source = self.source.clone();
        let load = move || {
            source.renew_offline(SystemTime::now())?;
            Identity::load(&source.dir)
        };
        let mut next = mosec_tasks::spawn_blocking(load).await??;
        if next.validity().check(SystemTime::now()).is_err() {
            let target = JoinTarget {
                dir: &self.source.dir,
                control_plane: &self.client.member_addresses().all(),
                roles: &[current.role()],
                name: Some(current.name()),
                fallback_name: None,
            };
            let token = self.source.token.as_deref();
            let token = token.filter(|_| self.next_token_use <= Instant::now());
            next = rejoin(&target, token, &next, problem).await?;
        }
        Ok(self.identity.replace(next)?)
    }

    /// Returns the time until the next check.
    async fn renew_if_due(&mut self) -> Duration {
        let current = self.identity.current();
        let validity = current.validity();
        match validity.renewal(SystemTime::now(), self.jitter) {
            _ if self.identity.needs_new_authority() => {}
            Renewal::Later(pause) => return pause,
            Renewal::Now if self.renewal_pause.left().is_zero() => {}
            Renewal::Now => return self.renewal_pause.left().min(RECOVERY_PAUSE),
            Renewal::Expired => return RECOVERY_PAUSE,
        }
        let peer = current.peer();
        if let Err(error) = try_renew(&self.client, &self.identity, &self.source.dir).await {
            tracing::warn!(%peer, error = with_causes(&error), "cannot renew the certificate; trying again later");
            let pause = (validity.lifetime() / PAUSES_PER_LIFETIME).clamp(MIN_PAUSE, MAX_PAUSE);
            self.renewal_pause = Pause::begin(pause);
            return pause.min(RECOVERY_PAUSE);
        }
        (self.jitter, self.saved_ca_pem) = (rand::rng().random(), None);
        // On a host whose clock is far ahead, each new certificate seems to be due at once.
        self.renewal_pause =
            Pause::begin(self.identity.current().validity().lifetime() / PAUSES_PER_LIFETIME);
        // A member that is behind may have signed with the old authority.
        if self.identity.needs_new_authority() {
            tokio::time::sleep(MIN_PAUSE).await;
        }
        Duration::ZERO
    }

    async fn save_authorities(&mut self) -> Result<(), RenewError> {
        let (current, dir) = (self.identity.current(), self.source.dir.clone());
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
    check_dates(identity.current().validity(), next.validity(), SystemTime::now())
        .map_err(RenewError::Clock)?;
    let (saved, dir) = (next.clone(), dir.to_owned());
    mosec_tasks::spawn_blocking(move || saved.save(&dir)).await??;
    let expiry = next.validity().not_after;
    let left = expiry.duration_since(SystemTime::now()).unwrap_or_default();
    tracing::info!(identity = %next.peer(), valid_for_s = left.as_secs(), "certificate renewed");
    identity.replace(next)?;
    Ok(())
}

/// Returns an error if a valid certificate would be given up for one that a member with a wrong clock may have dated.
/// The wrong clock may also be that of this host, so a certificate that is about to expire is always replaced.
fn check_dates(current: Validity, next: Validity, now: SystemTime) -> Result<(), OutOfDate> {
    let soon = now + current.lifetime() / LATE_RENEWAL_DIVISOR;
    match current.check(now).and(current.check(soon)) {
        Ok(()) => next.check(now),
        Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_valid_certificate_is_not_given_up_for_one_with_wrong_dates() {
        let day = |days: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(days * 24 * 60 * 60);
        let issued = |on| Validity::issued_at(day(on), Duration::from_secs(90 * 24 * 60 * 60));
        for (now, clock_of_member, is_accepted) in [
            (1062, 1062, true),
            (1062, 1063, true),
            (1062, 1070, false),
            (1062, 900, false),
            (1080, 1088, true),
            (990, 1062, true),
        ] {
            let result = check_dates(issued(1000), issued(clock_of_member), day(now));
            assert_eq!(result.is_ok(), is_accepted, "{now} {clock_of_member}");
        }
    }
}
