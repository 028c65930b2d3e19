//! Keeps the certificate of a console current, because it runs for much longer than other commands.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mosec_api::ControlError;
use mosec_cli::terminal::{print_to_stderr, sanitize};
use mosec_tls::Renewal;
use tokio::time::{Instant, sleep};

use super::Console;
use crate::connect::Cluster;
use crate::fetch::whoami::fetch_identity;

/// Short, because `mosectl ca rotate` waits for the renewal.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after a refused renewal, so that the attempts do not fill the audit trail.
const REFUSAL_PAUSE: Duration = Duration::from_secs(600);

pub(super) async fn keep_current(console: &Arc<Console>) {
    let (cluster, mut next_attempt) = (&console.cluster, Instant::now());
    loop {
        if console.renews_identity && Instant::now() >= next_attempt && is_due(cluster).await {
            let renewed = cluster
                .client
                .renew_now(cluster.identity.live(), cluster.identity.dir())
                .await;
            if let Err(error) = renewed {
                let (dir, reason) = (cluster.identity.dir().display(), sanitize(&error.to_string()));
                print_to_stderr(&format!(
                    "warning: cannot renew the identity in {dir}: {reason}\n"
                ));
                if matches!(error, ControlError::Rejected { .. }) {
                    next_attempt = Instant::now() + REFUSAL_PAUSE;
                }
            }
        }
        sleep(CHECK_INTERVAL).await;
        let console = console.clone();
        tokio::task::spawn_blocking(move || console.cluster.identity.reload())
            .await
            .ok();
    }
}

/// Returns whether the certificate is old, or its authority is being replaced.
async fn is_due(cluster: &Cluster) -> bool {
    let is_old = cluster
        .identity
        .current()
        .validity()
        .renewal(SystemTime::now(), 0.0)
        == Renewal::Now;
    // The sampler reports a control plane that is unavailable or refuses the identity.
    fetch_identity(cluster)
        .await
        .is_ok_and(|report| is_old || report.must_renew)
}
