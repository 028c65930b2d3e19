//! Finds the owner of jobs and files: the hash of a client's API key, or of its first predecessor.

use std::sync::Arc;

use hyper::HeaderMap;

use crate::keys::{KeyPermit, KnownKey, Rejection};
use crate::routing::route::Route;
use crate::shared::Shared;

/// The valid key of a request, or the reason why it has none.
pub(super) struct JobClient(Result<Arc<KnownKey>, Rejection>);

impl JobClient {
    pub(super) fn of(shared: &Shared, headers: &HeaderMap) -> Self {
        Self(shared.keys.identify(headers))
    }

    /// Returns the name of the caller in the store. It is empty without a valid key.
    pub(super) fn owner(&self) -> String {
        self.0
            .as_ref()
            .map(|key| key.job_owner().into())
            .unwrap_or_default()
    }

    pub(super) fn require_key(&self) -> Result<(), Rejection> {
        self.0.clone().map(drop)
    }

    pub(super) fn may_submit(&self, route: &Route) -> bool {
        route.jobs.is_some() && route.is_open_to(self.0.as_deref().ok())
    }

    /// Returns an error unless the caller may use a route with jobs.
    pub(super) fn may_upload(&self, shared: &Shared) -> Result<(), Rejection> {
        if shared
            .router
            .routes
            .load()
            .routes()
            .any(|route| self.may_submit(route))
        {
            return Ok(());
        }
        self.require_key().and(Err(Rejection::Scope))
    }

    /// Applies the limits of the key, if there is one.
    pub(super) async fn admit(&self, shared: &Shared) -> Result<Option<KeyPermit>, Rejection> {
        match &self.0 {
            Ok(key) => shared.keys.start(key).await.map(Some),
            Err(_) => Ok(None),
        }
    }
}
