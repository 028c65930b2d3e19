//! Reports of gateways to the control plane.

use mosec_types::feature::Feature;
use mosec_types::key_use::{KeyShares, KeyUses};
use mosec_types::load::LoadReport;
use mosec_types::reach::Transport;
use mosec_types::traffic::Counts;
use mosec_types::{KeyName, NodeId, Revision, StageKey, Unreachable};

use crate::client::{ControlClient, ControlError};
use crate::generated::proto;

/// A gateway's report. Gateways send one every second.
#[derive(Debug, Clone, Copy)]
pub struct GatewayReport<'a> {
    /// Identifies one run of the gateway: 1 to 128 bytes. The counts start at zero with each run.
    pub run: &'a str,
    /// Request counts of each revision since the gateway started.
    pub counts: &'a [(Revision, Counts)],
    /// The same without jobs, for the revisions that accept jobs.
    pub clients: &'a [(Revision, Counts)],
    /// Nodes that the gateway cannot reach, up to [`MAX_UNREACHABLE`](mosec_types::reach::MAX_UNREACHABLE).
    pub unreachable: &'a [Unreachable],
    /// Nodes that respond on its links. `None` if they are unknown.
    pub linked: Option<&'a [(NodeId, Transport)]>,
    /// Whether this is the last report, because the gateway is shutting down.
    pub ends: bool,
    pub load: &'a LoadReport,
    pub key_uses: &'a KeyUses,
    /// The keys whose requests wait for a larger share of their limits.
    pub waiting_keys: &'a [KeyName],
    /// Address (`host:port`) at which the gateway serves its metrics.
    pub metrics_address: Option<&'a str>,
    pub metrics_use_tls: bool,
}

/// The leader's response to a [`GatewayReport`].
#[derive(Debug)]
pub struct GatewayAck {
    /// The stages without a ready replica, for revisions that serve requests.
    pub unready: Vec<StageKey>,
    /// The sums of [`GatewayReport::clients`] of the other gateways.
    pub other_clients: Vec<(Revision, Counts)>,
    pub key_shares: KeyShares,
}

impl From<(Revision, Counts)> for proto::RevisionTraffic {
    fn from((revision, counts): (Revision, Counts)) -> Self {
        Self {
            revision: revision.0,
            requests: counts.requests,
            errors: counts.errors,
            slow: counts.slow,
            abandoned: counts.abandoned,
        }
    }
}

impl proto::RevisionTraffic {
    pub fn parse(&self) -> (Revision, Counts) {
        let counts = Counts {
            requests: self.requests,
            errors: self.errors,
            slow: self.slow,
            abandoned: self.abandoned,
        };
        (Revision(self.revision), counts)
    }
}

impl ControlClient {
    /// Sends a gateway's report to the leader.
    pub async fn report_traffic(&self, report: &GatewayReport<'_>) -> Result<GatewayAck, ControlError> {
        let request = proto::TrafficReport {
            gateway: report.run.to_owned(),
            revisions: report.counts.iter().map(|&it| it.into()).collect(),
            clients: report.clients.iter().map(|&it| it.into()).collect(),
            name: String::new(),
            unreachable: report.unreachable.iter().map(Into::into).collect(),
            linked: report.linked.map(Into::into),
            build: Some(env!("CARGO_PKG_VERSION").to_owned()),
            ends: report.ends,
            load: Some(report.load.into()),
            key_uses: Some(proto::KeyUses {
                keys: report.key_uses.iter().map(Into::into).collect(),
                waiting: report.waiting_keys.iter().map(ToString::to_string).collect(),
            }),
            features: Feature::names_of_build(),
            metrics_address: report.metrics_address.map(str::to_owned),
            metrics_use_tls: report.metrics_use_tls,
        };
        let ack = self.call(request).await?;
        Ok(GatewayAck {
            unready: ack
                .unready
                .into_iter()
                .filter_map(proto::StageRef::to_key)
                .collect(),
            other_clients: ack
                .other_clients
                .iter()
                .map(proto::RevisionTraffic::parse)
                .collect(),
            key_shares: ack.key_shares.iter().filter_map(proto::KeyShare::parse).collect(),
        })
    }

    /// Waits a moment for the next [`GatewayReport::waiting_keys`] of any gateway.
    pub async fn next_waiting_keys(&self) -> Result<Vec<KeyName>, ControlError> {
        let names = self.call(proto::NextWaitingKeysRequest {}).await?.names;
        Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
    }
}
