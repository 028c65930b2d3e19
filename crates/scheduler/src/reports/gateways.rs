//! The gateways that report to the leader. Kept in the leader's memory. Does not read the clock: the caller
//! passes `now`.
//!
//! This data is displayed, and decides how many gateways share the limits of API keys. The state has only the names and
//! builds, from which a new leader learns which gateways do not report to it (ADR 60).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mosec_tls::Role;
use mosec_types::feature::Features;

use crate::state::{Command, Model};

/// Silence after which a gateway is unreachable. Gateways report every second, so this is three lost reports
/// in a row.
pub const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);

/// How long an unreachable gateway is listed. This is long enough to investigate an incident. Afterwards, the
/// gateway has probably been removed.
pub const LISTED_FOR: Duration = Duration::from_secs(60 * 60);

/// Maximum number of gateways. If there are more, the gateways with the oldest reports are removed.
pub const MAX_GATEWAYS: usize = 1024;

/// Maximum number of gateways in one command, which keeps it below 10 KiB.
const MAX_CHANGES: usize = 64;

/// The gateways that have reported and have not shut down.
#[derive(Debug, Default)]
pub struct Gateways {
    /// Gateways by name. A restarted gateway keeps its entry.
    entries: BTreeMap<String, GatewayEntry>,
}

#[derive(Debug)]
struct GatewayEntry {
    /// Identifies one run of the gateway process. Empty until the gateway reports to this leader.
    run: String,
    /// The run that has reported before it.
    earlier_run: String,
    build: String,
    missing_features: Features,
    last_report: Instant,
    metrics: Option<MetricsEndpoint>,
}

/// The place at which a gateway serves its metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricsEndpoint {
    /// As `host:port`.
    pub address: String,
    pub uses_tls: bool,
}

/// The current state of a gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gateway<'a> {
    pub name: &'a str,
    /// Identifies the run of the process that has reported last.
    pub run: &'a str,
    /// Its build version.
    pub build: &'a str,
    /// Features of this build that the gateway does not have.
    pub missing_features: &'a Features,
    /// Time since its last report, or since the change of leader if it has not reported after that.
    pub last_report_age: Duration,
    pub metrics: Option<&'a MetricsEndpoint>,
}

impl Gateways {
    /// Returns the gateways of the previous leader, unless they are revoked. Each is listed when it reports, or becomes unreachable.
    pub fn take_over(model: &Model, now: Instant) -> Self {
        let mut gateways = Self::default();
        let revoked = model.identities.records().map(|record| &record.certificate);
        let revoked = revoked.filter(|it| it.peer.0.role == Role::Gateway && it.is_revoked(&model.trust));
        let revoked = BTreeSet::from_iter(revoked.map(|it| it.peer.0.name.as_str()));
        for (name, build) in model
            .gateways
            .iter()
            .filter(|(name, _)| !revoked.contains(name.as_str()))
        {
            gateways.record_report(name, "", build, Features::new(), now);
        }
        gateways
    }

    /// Returns the command that updates the gateways in the state, if they differ and its format has them.
    pub fn changes_to_record(&self, model: &Model, now: Instant) -> Option<Command> {
        let change = |name: &String| {
            let entry = if self.contains(name, now) {
                self.entries.get(name)
            } else {
                None
            };
            let build = entry.map(|entry| &entry.build);
            (build != model.gateways.get(name)).then(|| (name.clone(), build.cloned()))
        };
        let names = model.gateways.keys().chain(self.entries.keys());
        let builds: BTreeMap<_, _> = names.filter_map(change).take(MAX_CHANGES).collect();
        let command = (!builds.is_empty()).then_some(Command::RecordGateways { builds });
        command.filter(|command| command.format() <= model.format)
    }

    /// Returns whether a gateway has not left. It may be unreachable, or not have found this leader yet.
    pub fn contains(&self, name: &str, now: Instant) -> bool {
        self.entries
            .get(name)
            .is_some_and(|entry| now < entry.last_report + LISTED_FOR)
    }

    /// Returns whether a gateway of the previous leader has not reported to this one.
    pub(crate) fn has_unreported(&self) -> bool {
        self.entries.values().any(|entry| entry.run.is_empty())
    }

    /// Returns whether another run has reported since the last report of this one, so that two processes have the name.
    pub fn has_copy(&self, name: &str, run: &str) -> bool {
        self.entries
            .get(name)
            .is_some_and(|entry| entry.earlier_run == run)
    }

    /// Records a report by a `run` of the gateway `name`.
    pub fn record_report(
        &mut self,
        name: &str,
        run: &str,
        build: &str,
        missing_features: Features,
        now: Instant,
    ) {
        self.entries
            .retain(|_, entry| now.saturating_duration_since(entry.last_report) < LISTED_FOR);
        let earlier_run = match self.entries.remove(name) {
            Some(known) if known.run == run => known.earlier_run,
            Some(known) => known.run,
            None => String::new(),
        };
        let entry = GatewayEntry {
            run: run.to_owned(),
            earlier_run,
            build: build.to_owned(),
            missing_features,
            last_report: now,
            metrics: None,
        };
        self.entries.insert(name.to_owned(), entry);
        remove_oldest(&mut self.entries, |entry| entry.last_report);
    }

    /// Adds the endpoint for metrics to the last report of a gateway.
    pub fn set_metrics(&mut self, name: &str, metrics: Option<MetricsEndpoint>) {
        if let Some(entry) = self.entries.get_mut(name) {
            entry.metrics = metrics;
        }
    }

    /// Removes a gateway whose `run` has shut down, unless a newer run has reported.
    pub fn remove_run(&mut self, name: &str, run: &str) {
        if self
            .entries
            .get(name)
            .is_some_and(|entry| entry.run == run || entry.run.is_empty())
        {
            self.entries.remove(name);
        }
    }

    /// Returns the gateways to display, sorted by name.
    pub fn list(&self, now: Instant) -> impl Iterator<Item = Gateway<'_>> {
        let gateways = self.entries.iter().map(move |(name, entry)| Gateway {
            name,
            run: &entry.run,
            build: &entry.build,
            missing_features: &entry.missing_features,
            last_report_age: now.saturating_duration_since(entry.last_report),
            metrics: entry.metrics.as_ref(),
        });
        gateways
            .filter(|gateway| gateway.last_report_age < LISTED_FOR)
            .filter(|gateway| !gateway.run.is_empty() || gateway.is_unreachable())
    }
}

/// Removes the gateway with the oldest report if there are more than [`MAX_GATEWAYS`]. `last_report` returns
/// the time of the last report.
pub(crate) fn remove_oldest<T>(gateways: &mut BTreeMap<String, T>, last_report: impl Fn(&T) -> Instant) {
    if gateways.len() > MAX_GATEWAYS {
        let oldest = gateways.iter().min_by_key(|(_, gateway)| last_report(gateway));
        let oldest = oldest.map(|(name, _)| name.clone());
        oldest.and_then(|name| gateways.remove(&name));
    }
}

impl Gateway<'_> {
    pub fn is_unreachable(&self) -> bool {
        self.last_report_age >= UNREACHABLE_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::apply;
    use crate::state::format::FOURTH;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the names of the listed gateways, and whether each is unreachable.
    fn listed(gateways: &Gateways, now: Instant) -> Vec<(&str, bool)> {
        let gateways = gateways.list(now);
        gateways
            .map(|gateway| (gateway.name, gateway.is_unreachable()))
            .collect()
    }

    #[test]
    fn silent_gateway_is_unreachable_and_then_removed() {
        let (mut gateways, start) = (Gateways::default(), Instant::now());
        gateways.record_report("x", "1", "0.1.0", [].into(), start);
        gateways.record_report("y", "2", "0.1.0", [].into(), start + 2 * SECOND);
        assert_eq!(
            listed(&gateways, start + UNREACHABLE_AFTER),
            [("x", true), ("y", false)]
        );
        assert_eq!(listed(&gateways, start + LISTED_FOR), [("y", true)]);
        gateways.record_report("y", "2", "0.1.0", [].into(), start + LISTED_FOR);
        assert_eq!(
            gateways.entries.len(),
            1,
            "gateways that are no longer listed are removed"
        );
    }

    #[test]
    fn restarted_gateway_keeps_its_entry() {
        let (mut gateways, start) = (Gateways::default(), Instant::now());
        gateways.record_report("x", "1", "0.1.0", [].into(), start);
        gateways.record_report("x", "2", "0.2.0", [].into(), start + 9 * SECOND);
        let found: Vec<_> = gateways.list(start + 10 * SECOND).collect();
        let expected = Gateway {
            name: "x",
            run: "2",
            build: "0.2.0",
            missing_features: &Features::new(),
            last_report_age: SECOND,
            metrics: None,
        };
        assert_eq!(found, [expected]);
    }

    #[test]
    fn stopped_gateway_is_removed() {
        let (mut gateways, start) = (Gateways::default(), Instant::now());
        gateways.record_report("x", "1", "0.1.0", [].into(), start);
        gateways.record_report("x", "2", "0.1.0", [].into(), start);
        gateways.remove_run("x", "1");
        assert_eq!(
            listed(&gateways, start),
            [("x", false)],
            "the next run has reported"
        );
        gateways.remove_run("x", "2");
        gateways.remove_run("x", "2");
        assert!(listed(&gateways, start).is_empty());
    }

    #[test]
    fn longest_silent_gateway_is_removed_first() {
        let (mut gateways, start) = (Gateways::default(), Instant::now());
        for number in 0..=MAX_GATEWAYS {
            let at = start + Duration::from_millis(number as u64);
            gateways.record_report(&number.to_string(), "1", "0.1.0", [].into(), at);
        }
        assert_eq!(gateways.entries.len(), MAX_GATEWAYS);
        assert!(!gateways.entries.contains_key("0"));
    }

    #[test]
    fn a_new_leader_lists_a_gateway_that_has_died_with_the_previous_one() {
        let (mut old, mut model, start) = (Gateways::default(), Model::default(), Instant::now());
        let record = |gateways: &Gateways, model: &mut Model, now| {
            let command = gateways.changes_to_record(model, now).unwrap();
            apply(model, 1, command.into());
            assert_eq!(gateways.changes_to_record(model, now), None);
        };
        for name in ["dead", "running", "stopping"] {
            old.record_report(name, "1", "0.1.0", [].into(), start);
        }
        assert_eq!(old.changes_to_record(&model, start), None, "an earlier format");
        model.format = FOURTH;
        record(&old, &mut model, start);

        let mut new = Gateways::take_over(&model, start);
        assert!(listed(&new, start).is_empty() && new.contains("dead", start));
        new.record_report("running", "1", "0.1.0", [].into(), start + SECOND);
        assert_eq!(new.changes_to_record(&model, start + SECOND), None);
        new.remove_run("stopping", "1");
        assert_eq!(
            listed(&new, start + UNREACHABLE_AFTER),
            [("dead", true), ("running", false)]
        );
        record(&new, &mut model, start + LISTED_FOR);
        assert_eq!(Vec::from_iter(model.gateways.keys()), ["running"]);
    }
}
