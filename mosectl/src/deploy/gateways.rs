//! Waits until the gateways have applied a change, so that it holds for the first request after the command.

use std::time::Duration;

use mosec_api::proto::{GatewayStatus, StatusResponse};
use mosec_cli::terminal::print_to_stderr;
use tokio::time::{sleep, timeout};

use crate::connect::Cluster;

/// Longer than the 8 s after which a gateway leaves a member that does not respond.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Gateways report a new topology after 20 ms.
const FIRST_POLL_PAUSE: Duration = Duration::from_millis(30);
const MAX_POLL_PAUSE: Duration = Duration::from_millis(200);

/// Waits until all gateways use the current topology. Only warns of those that do not, because the change has been made.
/// Returns the last status that it has read.
pub(crate) async fn wait_until_applied(cluster: &Cluster) -> StatusResponse {
    let mut last = StatusResponse::default();
    let mut warnings =
        vec!["cannot check whether the gateways have this change: see `mosectl status`".to_owned()];
    let wait = async {
        let (mut version, mut pause) = (None, FIRST_POLL_PAUSE);
        // The client repeats a call during a change of leader.
        while let Ok(status) = cluster.client.status().await {
            let version = *version.get_or_insert(status.version);
            warnings = unconfirmed(&status, version).map(warning).collect();
            last = status;
            if !should_wait(&last, version) {
                return;
            }
            sleep(pause).await;
            pause = MAX_POLL_PAUSE.min(pause * 2);
        }
    };
    let _ = timeout(TIMEOUT, wait).await;
    for warning in warnings {
        print_to_stderr(&format!("warning: {warning}\n"));
    }
    last
}

/// Returns the gateways that have not reported `version`. Returns none if the control plane is too old to tell.
fn unconfirmed(status: &StatusResponse, version: u64) -> impl Iterator<Item = &GatewayStatus> {
    let has_versions = status.lists_all_gateways.is_some();
    let gateways = status.gateways.iter();
    gateways.filter(move |gateway| has_versions && gateway.topology_version < Some(version))
}

fn should_wait(status: &StatusResponse, version: u64) -> bool {
    let can_confirm = |gateway: &GatewayStatus| !gateway.is_unreachable && gateway.topology_version.is_some();
    status.lists_all_gateways == Some(false) || unconfirmed(status, version).any(can_confirm)
}

fn warning(gateway: &GatewayStatus) -> String {
    let advice = if gateway.is_unreachable {
        "it is unreachable, and gets the change when it returns"
    } else if gateway.topology_version.is_none() {
        "it is too old to do so; upgrade it"
    } else {
        "check its log, and its connection to the control plane"
    };
    format!("gateway {} has not confirmed this change: {advice}", gateway.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_gateways_that_can_still_confirm_are_awaited() {
        for (case, lists_all_gateways, topology_version, is_unreachable, expected) in [
            ("current", Some(true), Some(7), false, (false, 0)),
            ("behind", Some(true), Some(6), false, (true, 1)),
            ("unreachable", Some(true), Some(6), true, (false, 1)),
            ("old gateway", Some(true), None, false, (false, 1)),
            ("old member", None, None, false, (false, 0)),
            ("new leader", Some(false), Some(7), false, (true, 0)),
        ] {
            let gateway = GatewayStatus {
                topology_version,
                is_unreachable,
                ..Default::default()
            };
            let status = StatusResponse {
                lists_all_gateways,
                gateways: vec![gateway],
                ..Default::default()
            };
            let found = (should_wait(&status, 7), unconfirmed(&status, 7).count());
            assert_eq!(found, expected, "{case}");
        }
    }
}
