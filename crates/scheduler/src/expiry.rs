//! Decides which identities and API keys need attention because they expire (ADR 101).

use std::collections::BTreeMap;

use mosec_tls::Role;

use crate::state::{CertificateRecord, Model};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// Share of a lifetime that remains when the warning begins. Processes renew when a third remains.
const NOTICE_DIVISOR: u64 = 4;
/// Maximum time from the first warning to the expiry.
const MAX_NOTICE_MS: u64 = 30 * DAY_MS;
/// The same time for the certificate authority, whose replacement needs each user.
const AUTHORITY_NOTICE_MS: u64 = 90 * DAY_MS;
/// Time by which a key may expire too late without a warning.
const CLOCK_TOLERANCE_MS: u64 = 10 * 60 * 1000;

/// Something that stops working at a certain time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expiry {
    /// The role of a process, `user`, `key` or `authority`.
    pub role: &'static str,
    pub name: String,
    pub at_unix_ms: u64,
    /// The creation of an API key. Others have 0, because they would be rejected before that time.
    created_unix_ms: u64,
    /// Time from the first warning to the expiry.
    notice_ms: u64,
    /// Time from the expiry to the last warning.
    reminder_ms: u64,
}

impl Expiry {
    pub fn of_authority(cluster: &str, at_unix_ms: u64) -> Self {
        Self {
            role: "authority",
            name: cluster.to_owned(),
            at_unix_ms,
            created_unix_ms: 0,
            notice_ms: AUTHORITY_NOTICE_MS,
            reminder_ms: u64::MAX,
        }
    }

    pub fn needs_attention(&self, now_unix_ms: u64) -> bool {
        let first = self.at_unix_ms.saturating_sub(self.notice_ms);
        let warned = first..self.at_unix_ms.saturating_add(self.reminder_ms);
        warned.contains(&now_unix_ms) || self.is_from_the_future(now_unix_ms)
    }

    /// Returns whether a leader whose clock was ahead has dated it, so that it expires later than intended.
    pub fn is_from_the_future(&self, now_unix_ms: u64) -> bool {
        self.created_unix_ms > now_unix_ms.saturating_add(CLOCK_TOLERANCE_MS)
    }
}

/// Returns the expiries of API keys, of users, and of the processes that are still part of the cluster.
///
/// `cert_ttl_ms` is the lifetime of renewed certificates, if it is known.
pub fn expiries(model: &Model, cert_ttl_ms: Option<u64>) -> Vec<Expiry> {
    // A user who has logged in with another role has replaced the earlier identity.
    let mut certificates = Vec::from_iter(model.identities.records().map(|it| &it.certificate));
    certificates.sort_by_key(|it| it.created_unix_ms);
    let newest = BTreeMap::from_iter(certificates.into_iter().map(|it| (it.peer.0.account(), it)));
    let in_use = newest.into_values().filter(|it| is_in_use(model, it));
    let identities = in_use.map(|certificate| {
        let peer = &certificate.peer.0;
        Expiry {
            role: if peer.role.is_user() {
                "user"
            } else {
                peer.role.name()
            },
            name: peer.name.to_string(),
            at_unix_ms: certificate.expires_at_unix_ms,
            created_unix_ms: 0,
            notice_ms: notice_ms(lifetime_ms(certificate, cert_ttl_ms)),
            reminder_ms: u64::MAX,
        }
    });
    let keys = model.keys.records().filter_map(|record| {
        let at_unix_ms = record.key.expires_at_unix_ms?;
        let notice_ms = notice_ms(at_unix_ms.saturating_sub(record.created.at_unix_ms));
        Some(Expiry {
            role: "key",
            name: record.key.name.to_string(),
            at_unix_ms,
            created_unix_ms: record.created.at_unix_ms,
            notice_ms,
            // Many keys are meant to expire.
            reminder_ms: notice_ms,
        })
    });
    identities.chain(keys).collect()
}

fn notice_ms(lifetime_ms: u64) -> u64 {
    (lifetime_ms / NOTICE_DIVISOR).min(MAX_NOTICE_MS)
}

fn is_in_use(model: &Model, certificate: &CertificateRecord) -> bool {
    let name = &certificate.peer.0.name;
    let is_member = |(id, known): (&u64, _)| known == name && !model.retired_members.contains(id);
    let is_in_cluster = match certificate.peer.0.role {
        Role::Agent => model.nodes.contains_key(name),
        Role::Gateway => model.gateways.contains_key(name.as_str()),
        Role::ControlPlane => model.identities.members.iter().any(is_member),
        Role::Admin | Role::Deployer | Role::Viewer => true,
    };
    is_in_cluster && !certificate.is_revoked(&model.trust)
}

/// The state does not have the time of a renewal. Without the setting, the mean of the identity's certificates counts.
fn lifetime_ms(certificate: &CertificateRecord, cert_ttl_ms: Option<u64>) -> u64 {
    let total = certificate
        .expires_at_unix_ms
        .saturating_sub(certificate.created_unix_ms);
    let mean = total / certificate.renewals.saturating_add(1);
    cert_ttl_ms.filter(|_| certificate.renewals > 0).unwrap_or(mean)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::fixtures::{model, up_node};
    use crate::state::Peer;

    fn add(model: &mut Model, peer: &str, created_day: u64, renewals: u64, expiry_day: u64) {
        let certificate = CertificateRecord {
            peer: Peer(peer.parse().unwrap()),
            created_unix_ms: created_day * DAY_MS,
            renewals,
            key: String::new(),
            expires_at_unix_ms: expiry_day * DAY_MS,
            issuer: String::new(),
            pipelines: None,
        };
        model.identities.insert(certificate, None, 0);
    }

    #[test]
    fn the_warning_begins_in_the_last_quarter_of_a_lifetime() {
        // Renewals, the day of the expiry, the days of a renewed certificate, and the day of the first warning.
        let cases = [
            (0, 365, Some(90), 335),
            (0, 80, Some(4), 60),
            (1, 300, Some(4), 299),
            (9, 400, None, 390),
        ];
        for (renewals, expiry_day, ttl_days, first_day) in cases {
            let mut model = Model::default();
            add(&mut model, "admin/ann", 0, renewals, expiry_day);
            let found = &expiries(&model, ttl_days.map(|days: u64| days * DAY_MS))[0];
            let times = [first_day * DAY_MS - 1, first_day * DAY_MS, 9000 * DAY_MS];
            assert_eq!(
                times.map(|now| found.needs_attention(now)),
                [false, true, true],
                "{found:?}"
            );
        }
    }

    #[test]
    fn identities_that_are_no_longer_used_are_left_out() {
        let mut model = model(1, [up_node("present")], Vec::new());
        for peer in [
            "agent/present",
            "agent/left",
            "gateway/left",
            "control-plane/removed",
            "viewer/ann",
            "admin/revoked",
        ] {
            add(&mut model, peer, 1, 0, 90);
        }
        add(&mut model, "admin/ann", 50, 0, 140);
        Arc::make_mut(&mut model.trust)
            .revoked
            .insert("user/revoked".into(), 2 * DAY_MS);
        let found = expiries(&model, None);
        let found = Vec::from_iter(
            found
                .iter()
                .map(|it| (it.role, &*it.name, it.at_unix_ms / DAY_MS)),
        );
        assert_eq!(found, [("agent", "present", 90), ("user", "ann", 140)]);
    }
}
