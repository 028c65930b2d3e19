//! Metric with the expiry time of a process's certificate.

use std::time::UNIX_EPOCH;

use mosec_tls::LiveIdentity;

use crate::metrics::registry::{MetricsRegistry, saturating_i64};

const NAME: &str = "mosec_certificate_expiry_timestamp_seconds";
const HELP: &str = "Time at which this process's certificate expires, in seconds since 1970.";

/// Registers `mosec_certificate_expiry_timestamp_seconds`, the expiry time of the current certificate.
///
/// Certificates are renewed when a third of their lifetime is left. If much less is left, renewals are failing, so
/// alerts should use this metric.
pub fn register_identity(metrics: &MetricsRegistry, identity: &LiveIdentity) -> prometheus::Result<()> {
    let identity = identity.clone();
    metrics.gauge_read(NAME, HELP, move || {
        let not_after = identity.current().validity().not_after;
        let since = not_after.duration_since(UNIX_EPOCH).unwrap_or_default();
        saturating_i64(since.as_secs())
    })
}

/// Registers the metric without a certificate, for the generated documentation.
pub(crate) fn describe_identity(metrics: &MetricsRegistry) -> prometheus::Result<()> {
    metrics.gauge(NAME, HELP).map(drop)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use mosec_tls::{ClusterCa, Role, Validity};

    use super::*;

    #[test]
    fn the_metric_changes_when_the_certificate_is_renewed() {
        let ca = ClusterCa::create().unwrap();
        let issue = |seconds| {
            let validity = Validity::issued_at(SystemTime::now(), Duration::from_secs(seconds));
            ca.issue_with_validity(Role::Agent, "a", validity).unwrap()
        };
        let (identity, metrics) = (LiveIdentity::from(issue(100)), MetricsRegistry::default());
        register_identity(&metrics, &identity).unwrap();
        let value = || {
            metrics.registry().gather()[0].get_metric()[0]
                .get_gauge()
                .get_value()
        };
        let before = value();
        identity.replace(issue(1100)).unwrap();
        assert!((999.0..=1001.0).contains(&(value() - before)));
    }
}
