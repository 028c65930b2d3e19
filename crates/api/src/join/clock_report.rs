//! Reports the clock of a process whose certificate is out of date, so that the status names the cause (ADR 101).
//!
//! With a wrong clock, the certificates of the members seem to be out of date too, so their dates are ignored. The report
//! has no secret, and the response is not used.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use mosec_tls::{Fingerprint, Identity, PendingKey, ServerDates, to_unix_ms};
use tokio::time::{sleep, timeout};

use crate::endpoint::joining_channel;
use crate::generated::proto;
use crate::generated::proto::control_plane_client::ControlPlaneClient;

/// Time between reports, and the time limit of each.
const INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn keep_reporting_clock(members: &[String], identity: &Identity) -> Infallible {
    loop {
        sleep(INTERVAL).await;
        report_clock(members, identity).await;
    }
}

pub(super) async fn report_clock(members: &[String], identity: &Identity) {
    let authorities = identity.authorities().fingerprints();
    let reports = members.iter().flat_map(|member| {
        authorities
            .iter()
            .map(|&authority| send(member, authority, identity))
    });
    let _ = timeout(INTERVAL, join_all(reports)).await;
}

async fn send(member: &str, authority: Fingerprint, identity: &Identity) -> Option<()> {
    let request = proto::JoinRequest {
        signing_request: PendingKey::from_pem(identity.key_pem()).ok()?.request().ok()?,
        previous_cert_pem: identity.cert_pem().to_owned(),
        clock_unix_ms: Some(to_unix_ms(SystemTime::now())),
        ..Default::default()
    };
    let channel = joining_channel(member, authority, ServerDates::Ignored).ok()?;
    ControlPlaneClient::new(channel)
        .join(request)
        .await
        .ok()
        .map(drop)
}
