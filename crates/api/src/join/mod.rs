//! Joins a cluster: exchanges a join token for a certificate when a process starts for the first time, or
//! returns with a certificate that is out of date (ADR 105).

mod clock_report;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use mosec_tls::{
    Authorities, Fingerprint, Identity, JoinToken, OutOfDate, PendingKey, Role, ServerDates, TlsError,
};
use mosec_types::text::with_causes;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Request, Status};

use self::clock_report::{keep_reporting_clock, report_clock};
use crate::client::{is_revoked, with_cause};
use crate::endpoint::{EndpointError, joining_channel};
use crate::generated::proto;
use crate::generated::proto::control_plane_client::ControlPlaneClient;

/// Time limit for one attempt at one member. The member may first have to record the use of the token in the Raft log
/// and to find another member that has the CA key.
pub const JOIN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for all attempts. Processes may start before the control plane is available.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause after all members were tried.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Time between checks whether a corrected clock or new files have made a join unnecessary.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Describes the process or user that needs a certificate, and the control plane that issues it.
#[derive(Debug, Clone)]
pub struct JoinTarget<'a> {
    /// Directory of the certificate and key.
    pub dir: &'a Path,
    /// Addresses (`host:port`) of control-plane members.
    pub control_plane: &'a [String],
    /// Roles that the certificate may have.
    pub roles: &'a [Role],
    /// Requested name. If `None`, the certificate has the name in the token.
    pub name: Option<&'a str>,
    /// Name to use if neither `name` nor the token contains one.
    pub fallback_name: Option<&'a str>,
}

/// Error when loading or requesting a certificate.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("{} contains no certificate: pass a join token to get one", .0.display())]
    NoToken(PathBuf),
    #[error(
        "the certificate in {} {problem}: if the clock is right, run `mosectl ca renew --dir CA_DIR` with the directory of the \
         certificate authority, or pass a new join token",
        dir.display()
    )]
    OutOfDate {
        dir: PathBuf,
        problem: OutOfDate,
        source: Box<JoinError>,
    },
    #[error("cannot use the certificate in {}", dir.display())]
    Unusable { dir: PathBuf, source: TlsError },
    #[error("the control plane rejected the request: {0}")]
    Rejected(String),
    #[error("the control plane rejected the request: {0}")]
    Revoked(String),
    /// No member responded.
    #[error("the control plane is unavailable ({attempts} attempts at {endpoints}): {reason}")]
    Unavailable {
        endpoints: String,
        attempts: u32,
        reason: String,
    },
    /// Members responded, but none could issue a certificate.
    #[error("the control plane issued no certificate within {timeout:?} ({attempts} attempts): {reason}")]
    NotIssued {
        timeout: Duration,
        attempts: u32,
        reason: String,
    },
    #[error("the control plane's certificate authority does not match the token")]
    CaMismatch,
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Loads the identity in the target's directory. If it does not exist or has expired, requests a new one and saves it.
///
/// `token` is a join token, or `@` and the path of a file that contains one. It is only read if it is needed.
///
/// The private key is generated here and never sent. It is saved before the token is used, so that an interrupted
/// start can be repeated: the control plane accepts a used token again if the key is the same.
pub fn load_or_join<'a>(
    target: &'a JoinTarget<'a>,
    token: Option<&'a str>,
) -> BoxFuture<'a, Result<Identity, JoinError>> {
    Box::pin(async move { load_or_join_with_progress(target, token, &mut |_| {}).await })
}

/// Like [`load_or_join`], but calls `report_progress` with messages for the user: first the addresses of the members,
/// and after each failed attempt the reason.
pub async fn load_or_join_with_progress(
    target: &JoinTarget<'_>,
    token: Option<&str>,
    report_progress: &mut (dyn FnMut(&str) + Send),
) -> Result<Identity, JoinError> {
    let JoinTarget { dir, roles, .. } = *target;
    if Identity::exists_in(dir) {
        let identity = load(dir, roles)?;
        // Clocks are often behind after a boot. A process therefore starts with a certificate that is not valid yet.
        return match identity.validity().check(SystemTime::now()) {
            Err(problem @ OutOfDate::Expired { .. }) => rejoin(target, token, &identity, problem).await,
            Ok(()) | Err(OutOfDate::Early { .. }) => Ok(identity),
        };
    }
    let token = token.ok_or_else(|| JoinError::NoToken(dir.to_owned()))?;
    let token = JoinToken::from_argument(token)?;
    let key = PendingKey::load_or_create(dir)?;
    let application = Application::new(target, &key, token.fingerprint())?;
    join(target, &[application.with_token(&token)], report_progress).await
}

/// Replaces the certificate of `old` with a new one. Ends early if the directory has a valid one again.
pub(crate) async fn rejoin(
    target: &JoinTarget<'_>,
    token: Option<&str>,
    old: &Identity,
    problem: OutOfDate,
) -> Result<Identity, JoinError> {
    let dir = target.dir;
    tracing::warn!(identity = %old.peer(), "the certificate {problem}; asking for a new one");
    let request_new = async { join(target, &applications(target, token, old)?, &mut |_| {}).await };
    report_clock(target.control_plane, old).await;
    tokio::select! {
        identity = until_valid(dir) => Ok(identity),
        never = keep_reporting_clock(target.control_plane, old) => match never {},
        result = request_new => result.map_err(|error| match error {
            JoinError::Revoked(_) => error,
            error => JoinError::OutOfDate {
                dir: dir.to_owned(),
                problem,
                source: Box::new(error),
            },
        }),
    }
}

async fn until_valid(dir: &Path) -> Identity {
    loop {
        sleep(RELOAD_INTERVAL).await;
        if let Ok(identity) = Identity::load(dir)
            && identity.validity().check(SystemTime::now()).is_ok()
        {
            return identity;
        }
    }
}

/// A request for a key, and the authority whose members may receive it.
struct Application {
    request: proto::JoinRequest,
    key_pem: String,
    authority: Fingerprint,
}

impl Application {
    fn new(target: &JoinTarget<'_>, key: &PendingKey, authority: Fingerprint) -> Result<Self, TlsError> {
        let request = proto::JoinRequest {
            roles: target.roles.iter().map(|role| role.name().to_owned()).collect(),
            name: target.name.unwrap_or_default().to_owned(),
            signing_request: key.request()?,
            fallback_name: target.fallback_name.unwrap_or_default().to_owned(),
            ..Default::default()
        };
        Ok(Self {
            request,
            key_pem: key.pem(),
            authority,
        })
    }

    fn with_token(mut self, token: &JoinToken) -> Self {
        (self.request.token, self.request.secret) = (token.id().to_owned(), token.secret());
        self
    }
}

/// Returns the ways in which a process can return. Its token may be older or newer than the authorities that it trusts,
/// and the cluster may know it by the key of a renewal whose certificate it has not stored.
fn applications(
    target: &JoinTarget<'_>,
    token: Option<&str>,
    old: &Identity,
) -> Result<Vec<Application>, TlsError> {
    let token = token.and_then(|token| {
        JoinToken::from_argument(token)
            .inspect_err(|error| tracing::warn!(error = with_causes(error), "cannot read the join token"))
            .ok()
    });
    let of_token = token.as_ref().map(JoinToken::fingerprint);
    let others = old.authorities().fingerprints().iter().copied();
    let authorities = of_token
        .into_iter()
        .chain(others.filter(|&other| Some(other) != of_token));
    let keys = [
        Some(PendingKey::from_pem(old.key_pem())?),
        PendingKey::of_unfinished_renewal(target.dir, old),
    ];
    let mut applications = Vec::new();
    for authority in authorities {
        for key in keys.iter().flatten() {
            let mut application = Application::new(target, key, authority)?;
            application.request.fallback_name = old.name().to_owned();
            application.request.previous_cert_pem = old.cert_pem().to_owned();
            applications.push(match &token {
                Some(token) if of_token == Some(authority) => application.with_token(token),
                _ => application,
            });
        }
    }
    Ok(applications)
}

fn load(dir: &Path, roles: &[Role]) -> Result<Identity, JoinError> {
    let unusable = |source| JoinError::Unusable {
        dir: dir.to_owned(),
        source,
    };
    let identity = Identity::load(dir).map_err(unusable)?;
    match roles {
        _ if roles.contains(&identity.role()) => Ok(identity),
        [only] => Identity::load_as(dir, *only).map_err(unusable),
        _ => Err(unusable(TlsError::Role {
            path: dir.to_owned(),
            found: identity.role().name(),
            expected: "a different one",
        })),
    }
}

/// Gets a certificate with one of the applications, and saves the identity.
async fn join(
    target: &JoinTarget<'_>,
    applications: &[Application],
    report_progress: &mut (dyn FnMut(&str) + Send),
) -> Result<Identity, JoinError> {
    let (issued, granted) = request_certificate(target, applications, report_progress).await?;
    if !Authorities::from_pem(&issued.ca_pem)?.contains(Some(granted.authority)) {
        return Err(JoinError::CaMismatch);
    }
    let identity = Identity::from_pem(&issued.ca_pem, &issued.cert_pem, &granted.key_pem)?;
    identity.save(target.dir)?;
    tracing::info!(identity = %identity.peer(), dir = %target.dir.display(), "joined the cluster");
    Ok(identity)
}

/// Requests a certificate from the members in turn until one issues it or the time limit expires. Also returns the
/// application that has succeeded.
async fn request_certificate<'a>(
    target: &JoinTarget<'_>,
    applications: &'a [Application],
    report_progress: &mut (dyn FnMut(&str) + Send),
) -> Result<(proto::Certified, &'a Application), JoinError> {
    if target.control_plane.is_empty() {
        return Err(EndpointError::NoAddress.into());
    }
    let endpoints = target.control_plane.join(", ");
    report_progress(&format!("requesting a certificate from {endpoints}"));
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let mut attempts = FailedAttempts::default();
    let addresses = target.control_plane.iter();
    let candidates =
        Vec::from_iter(addresses.flat_map(|address| applications.iter().map(move |it| (address, it))));
    loop {
        let mut rejection = None;
        for &(address, application) in &candidates {
            let Application {
                request, authority, ..
            } = application;
            // Each attempt uses its own channel, which verifies the server's CA before it sends the token.
            let mut client =
                ControlPlaneClient::new(joining_channel(address, *authority, ServerDates::Checked)?);
            let result = timeout(JOIN_ATTEMPT_TIMEOUT, client.join(Request::new(request.clone()))).await;
            let (status, is_response) = match result {
                Ok(Ok(issued)) => return Ok((issued.into_inner(), application)),
                // If the connection failed, the status has that error as its source.
                Ok(Err(status)) => {
                    let is_response = std::error::Error::source(&status).is_none();
                    (with_cause(status), is_response)
                }
                Err(_) => {
                    let problem = format!("no response within {JOIN_ATTEMPT_TIMEOUT:?}");
                    (Status::deadline_exceeded(problem), false)
                }
            };
            if !is_transient(status.code()) {
                if is_revoked(&status) {
                    return Err(JoinError::Revoked(status.message().to_owned()));
                }
                let error = JoinError::Rejected(status.message().to_owned());
                // Unlike for a token, members can differ in whether they let a process return.
                if request.previous_cert_pem.is_empty() {
                    return Err(error);
                }
                rejection.get_or_insert(error);
                continue;
            }
            if attempts.record(address, is_response, status.message()) {
                tracing::warn!(
                    address,
                    error = status.message(),
                    "cannot join the cluster; trying again"
                );
            }
            report_progress(&format!(
                "no certificate yet, trying for up to {JOIN_TIMEOUT:?}: {}",
                attempts.reasons()
            ));
            if Instant::now() >= deadline {
                return Err(attempts.into_error(endpoints));
            }
        }
        if let Some(error) = rejection {
            return Err(error);
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Results of the failed attempts to join.
#[derive(Debug, Default)]
struct FailedAttempts {
    count: u32,
    /// The last result for each address: whether a member responded, and the message.
    last: BTreeMap<String, (bool, String)>,
    /// Addresses with all their messages.
    seen: BTreeSet<(String, String)>,
}

impl FailedAttempts {
    /// Records a failed attempt. `is_response` is true if a member responded, and false if the connection failed.
    /// Returns whether the problem is new at this address.
    fn record(&mut self, address: &str, is_response: bool, problem: &str) -> bool {
        self.count += 1;
        self.last
            .insert(address.to_owned(), (is_response, problem.to_owned()));
        self.seen.insert((address.to_owned(), problem.to_owned()))
    }

    /// Returns the responses of members, followed by connection failures. Responses come first because they
    /// explain more.
    fn reasons(&self) -> String {
        let describe = |responses: bool| {
            let results = self.last.iter();
            let results = results.filter(move |(_, (is_response, _))| *is_response == responses);
            results.map(move |(address, (_, problem))| match responses {
                true => format!("{address} responded: {problem}"),
                false => format!("{address}: {problem}"),
            })
        };
        let reasons: Vec<_> = describe(true).chain(describe(false)).collect();
        reasons.join("; ")
    }

    fn into_error(self, endpoints: String) -> JoinError {
        let (attempts, reason) = (self.count, self.reasons());
        if self.last.values().any(|(is_response, _)| *is_response) {
            JoinError::NotIssued {
                timeout: JOIN_TIMEOUT,
                attempts,
                reason,
            }
        } else {
            JoinError::Unavailable {
                endpoints,
                attempts,
                reason,
            }
        }
    }
}

/// Returns whether a later attempt may succeed after an error with this code.
fn is_transient(code: Code) -> bool {
    matches!(
        code,
        Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Unknown
            | Code::Cancelled
            | Code::ResourceExhausted
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_come_before_connection_failures() {
        let mut attempts = FailedAttempts::default();
        assert!(attempts.record("a:1", false, "connection refused"));
        assert!(attempts.record("b:1", true, "no leader is known"));
        assert!(!attempts.record("a:1", false, "connection refused"));
        assert_eq!(
            attempts.reasons(),
            "b:1 responded: no leader is known; a:1: connection refused"
        );
        assert_eq!(
            attempts.into_error("a:1, b:1".into()).to_string(),
            "the control plane issued no certificate within 60s (3 attempts): b:1 responded: no leader is known; a:1: connection refused"
        );
    }

    #[test]
    fn only_connection_failures_mean_that_the_control_plane_is_unavailable() {
        let mut attempts = FailedAttempts::default();
        // Only the last result of each address counts.
        attempts.record("a:1", true, "no leader is known");
        assert!(attempts.record("a:1", false, "connection refused"));
        assert_eq!(
            attempts.into_error("a:1".into()).to_string(),
            "the control plane is unavailable (2 attempts at a:1): a:1: connection refused"
        );
    }
}
