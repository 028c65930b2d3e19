//! Rejects the calls of identities that are revoked, or whose certificate authority was replaced.

use std::sync::Arc;

use mosec_api::{FORWARDED_KEY, REVOKED_KEY};
use mosec_scheduler::state::Model;
use mosec_tls::{Distrust, LiveIdentity, Role};
use tokio::sync::watch;
use tonic::Status;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::Caller;

/// Metadata key in forwarded calls, with the account of the original caller and the time at which its identity was
/// created. The member that forwards a call may not know the latest revocations.
const CALLER_KEY: &str = "mosec-caller";

/// A member's view of the certificates that its cluster accepts.
#[derive(Clone)]
pub(crate) struct Revocations {
    /// `None` if connections use plain text.
    pub(crate) identity: Option<LiveIdentity>,
    pub(crate) model: watch::Receiver<Arc<Model>>,
}

impl Revocations {
    /// Returns the member's identity, after it has got the trust of the current state.
    pub(crate) fn identity(&self) -> Option<&LiveIdentity> {
        let identity = self.identity.as_ref()?;
        // The state stays locked meanwhile, so that an older one cannot follow a newer one.
        identity.set_trust(&self.model.borrow().trust);
        Some(identity)
    }

    /// Returns an error if the caller, or the one for whom it forwards the call, is no longer trusted.
    pub(crate) fn check(&self, caller: &Caller, headers: &HeaderMap) -> Result<(), Status> {
        let (Some(identity), Some(certificate)) = (self.identity(), caller.certificate()) else {
            return Ok(());
        };
        identity.check(certificate).map_err(|reason| match reason {
            // A removed member has forwarded the call. Its caller is not revoked, and must try another member.
            Distrust::Revoked(peer)
                if peer.role == Role::ControlPlane && headers.contains_key(FORWARDED_KEY) =>
            {
                Status::unavailable(format!("{peer} has been removed from the cluster"))
            }
            Distrust::Revoked(peer) => revoked(&peer.account()),
            // The client retries, and may have a newer certificate for its next connection.
            Distrust::FormerAuthority(_) => Status::unavailable(reason.to_string()),
        })?;
        let original = headers
            .get(CALLER_KEY)
            .and_then(|value| value.to_str().ok()?.split_once(' '));
        match original.filter(|_| certificate.peer().role == Role::ControlPlane) {
            Some((account, created))
                if self
                    .model
                    .borrow()
                    .trust
                    .is_revoked(account, created.parse().unwrap_or(0)) =>
            {
                Err(revoked(account))
            }
            _ => Ok(()),
        }
    }
}

/// Adds the caller of a call to the metadata of the call that forwards it.
pub(crate) fn name_caller(caller: &Caller, metadata: &mut MetadataMap) {
    if let Some(certificate) = caller.certificate()
        && let (account, lineage) = (certificate.peer().account(), certificate.claims.lineage)
        && let Ok(value) = format!("{account} {}", lineage.created_unix_ms).parse()
    {
        metadata.insert(CALLER_KEY, value);
    }
}

/// Returns the error for a caller whose identity is revoked.
pub(crate) fn revoked(account: &str) -> Status {
    let fix = match account.starts_with("user/") {
        true => "ask an admin for a token, and log in with it",
        false => "empty its directory, and start the process with a new join token",
    };
    let mut status = Status::unauthenticated(format!("this identity of {account} was revoked: {fix}"));
    status
        .metadata_mut()
        .insert(REVOKED_KEY, MetadataValue::from_static("1"));
    status
}
