//! Checks that the cluster accepts an identity, and describes it.

use anyhow::Context as _;
use mosec_cli::failure::Result;
use mosec_cli::format::format_time;
use mosec_tls::{PendingKey, to_unix_ms};
use serde::Serialize;

use crate::connect::Cluster;

/// Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    pub(crate) name: String,
    pub(crate) role: &'static str,
    /// `None` if the identity is not limited.
    pub(crate) pipelines: Option<String>,
    pub(crate) cluster: String,
    /// Time in UTC, in RFC 3339 format.
    pub(crate) expires: String,
    pub(crate) directory: String,
    /// False if another key of this name has replaced this one.
    pub(crate) can_renew: bool,
    /// Whether the certificate is from an authority that is being replaced.
    pub(crate) must_renew: bool,
}

pub(crate) async fn fetch_identity(cluster: &Cluster) -> Result<Report> {
    let (identity, directory) = (
        cluster.identity.current(),
        cluster.identity.dir().display().to_string(),
    );
    let response = cluster.client.who_am_i().await;
    let response = response.with_context(|| format!("cannot use {} in {directory}", identity.peer()))?;
    let certificate = identity.certificate();
    // The next renewal asks for the same key again.
    let pending = PendingKey::of_unfinished_renewal(cluster.identity.dir(), &identity);
    Ok(Report {
        name: identity.name().to_owned(),
        role: identity.role().name(),
        pipelines: certificate.claims.scope.clone().map(String::from),
        cluster: response.cluster_id,
        expires: format_time(to_unix_ms(certificate.validity.not_after)),
        directory,
        can_renew: response.is_newest || pending.is_some_and(|key| key.hash() == response.newest_key),
        must_renew: certificate
            .issuer
            .is_some_and(|issuer| issuer.to_string() != response.signing_authority),
    })
}
