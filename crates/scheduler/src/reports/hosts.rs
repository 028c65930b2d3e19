//! The clocks, disks and copies of all processes (ADR 101). Does not read a clock: the caller passes `now`.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use mosec_tls::Role;
use mosec_types::Incarnation;
use mosec_types::host::{Disk, HostReport};
use mosec_types::units::to_millis;

/// Offset from which a clock is wrong. Synchronized clocks differ by milliseconds, and reports are rarely a second late.
const WRONG_OFFSET_MS: u64 = 10_000;
/// Number of reports from which a clock is estimated. A report can be late but not early, so the fastest one counts.
const READINGS: usize = 5;
/// Number of reports before the first estimate, because the first ones may have waited for an election.
const MIN_READINGS: usize = 3;
/// Time for which a report counts. Processes report every second.
const REPORT_TTL: Duration = Duration::from_secs(15);
/// Maximum number of processes, which is above the limits of nodes, gateways and members together.
const MAX_PROCESSES: usize = 16 * 1024;
/// Time for which the copy of an agent is shown. It stops itself, so operators would not see it otherwise.
const STOPPED_COPY_TTL: Duration = Duration::from_secs(600);
/// Maximum number of hosts that are shown for the copies of one process.
const MAX_COPY_HOSTS: usize = 8;

/// The recent reports, by the role and the name of their process.
#[derive(Debug, Default)]
pub struct Hosts(BTreeMap<(Role, String), Reports>);

#[derive(Debug, Default)]
struct Reports {
    /// The clock in each report, and when that has arrived. Oldest first.
    readings: VecDeque<(u64, Instant)>,
    disks: Vec<Disk>,
    /// The start of a certificate that it takes for out of date, and when that report has arrived.
    valid_from: Option<(u64, Instant)>,
    /// The hosts on which a second process with the name may run.
    copy_hosts: BTreeMap<String, SeenCopy>,
}

#[derive(Debug)]
struct SeenCopy {
    /// The run of an agent that was refused.
    run: Option<Incarnation>,
    shown_until: Instant,
}

/// The hosts at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostSurvey {
    /// The time of the cluster, which is the median of all clocks.
    pub clock_unix_ms: u64,
    pub hosts: Vec<Host>,
}

/// The host of one process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    pub role: Role,
    pub name: String,
    /// Time by which its clock is ahead of the cluster's. `None` until it has sent enough reports.
    pub clock_offset_ms: Option<i64>,
    pub disks: Vec<Disk>,
    /// The hosts on which a second process with its name may run.
    pub copy_hosts: Vec<String>,
    /// Whether a clock that was ahead has dated its certificate, so that it cannot connect again.
    pub has_early_certificate: bool,
}

impl Hosts {
    pub fn record(&mut self, role: Role, name: &str, report: HostReport, now: Instant) {
        if let Some(reports) = self.record_clock(role, name, report.clock_unix_ms, now) {
            reports.disks = report.disks;
        }
    }

    /// Records a process that takes its certificate for out of date. Connections that it already had may still work.
    pub fn record_locked_out(
        &mut self,
        role: Role,
        name: &str,
        clock_unix_ms: u64,
        valid_from_unix_ms: u64,
        now: Instant,
    ) {
        if let Some(reports) = self.record_clock(role, name, clock_unix_ms, now) {
            reports.valid_from = Some((valid_from_unix_ms, now));
        }
    }

    fn record_clock(
        &mut self,
        role: Role,
        name: &str,
        clock_unix_ms: u64,
        now: Instant,
    ) -> Option<&mut Reports> {
        let process = (role, name.to_owned());
        if !self.0.get(&process).is_some_and(|known| known.is_recent(now)) {
            self.0.retain(|_, known| known.is_recent(now));
            if self.0.len() >= MAX_PROCESSES {
                return None;
            }
        }
        let reports = self.0.entry(process).or_default();
        if reports.readings.len() == READINGS {
            reports.readings.pop_front();
        }
        reports.readings.push_back((clock_unix_ms, now));
        Some(reports)
    }

    /// Records that the process on `host` has the name of another one that runs.
    pub fn record_copy(
        &mut self,
        role: Role,
        name: &str,
        host: &str,
        run: Option<Incarnation>,
        now: Instant,
    ) {
        let Some(reports) = self.0.get_mut(&(role, name.to_owned())) else {
            return;
        };
        let ttl = if role == Role::Agent {
            STOPPED_COPY_TTL
        } else {
            REPORT_TTL
        };
        reports
            .copy_hosts
            .retain(|known, copy| now < copy.shown_until && known != host);
        if reports.copy_hosts.len() < MAX_COPY_HOSTS {
            let shown_until = now + ttl;
            reports
                .copy_hosts
                .insert(host.to_owned(), SeenCopy { run, shown_until });
        }
    }

    /// Records that a run of an agent has got its node. If it was refused before, it is no longer a copy.
    pub fn forget_copy(&mut self, node: &str, run: Incarnation) {
        if let Some(reports) = self.0.get_mut(&(Role::Agent, node.to_owned())) {
            reports.copy_hosts.retain(|_, copy| copy.run != Some(run));
        }
    }

    /// Compares the clocks with their median. If two are in the middle, the one that is closer to the leader's counts.
    pub fn survey(&self, leader_unix_ms: u64, now: Instant) -> HostSurvey {
        let recent = || self.0.iter().filter(|(_, reports)| reports.is_recent(now));
        let mut clocks = Vec::from_iter(recent().filter_map(|(_, reports)| reports.clock(now)));
        clocks.sort_unstable();
        let middle = [clocks.len().saturating_sub(1) / 2, clocks.len() / 2];
        let middle = middle.into_iter().filter_map(|index| clocks.get(index).copied());
        let median = middle.min_by_key(|clock| clock.abs_diff(leader_unix_ms));
        let clock_unix_ms = median.unwrap_or(leader_unix_ms);
        let host = |((role, name), reports): (&(Role, String), &Reports)| Host {
            role: *role,
            name: name.clone(),
            clock_offset_ms: reports.clock(now).map(|clock| difference(clock, clock_unix_ms)),
            disks: reports.disks.clone(),
            copy_hosts: reports.copy_hosts(now),
            has_early_certificate: reports
                .valid_from
                .is_some_and(|(from, at)| from > clock_unix_ms && now < at + REPORT_TTL),
        };
        HostSurvey {
            clock_unix_ms,
            hosts: recent().map(host).collect(),
        }
    }
}

impl Reports {
    fn is_recent(&self, now: Instant) -> bool {
        self.readings.back().is_some_and(|&(_, at)| now < at + REPORT_TTL)
    }

    fn copy_hosts(&self, now: Instant) -> Vec<String> {
        let recent = self.copy_hosts.iter().filter(|(_, copy)| now < copy.shown_until);
        recent.map(|(host, _)| host.clone()).collect()
    }

    /// Estimates what the clock shows `now`.
    fn clock(&self, now: Instant) -> Option<u64> {
        let advanced = |&(clock, at): &(u64, Instant)| {
            clock.saturating_add(to_millis(now.saturating_duration_since(at)))
        };
        let estimate = self.readings.iter().map(advanced).max();
        estimate.filter(|_| self.readings.len() >= MIN_READINGS)
    }
}

impl HostSurvey {
    /// Returns the time of the leader, or that of the cluster if the leader's clock is wrong.
    pub fn correct(&self, leader_unix_ms: u64) -> u64 {
        if leader_unix_ms.abs_diff(self.clock_unix_ms) < WRONG_OFFSET_MS {
            leader_unix_ms
        } else {
            self.clock_unix_ms
        }
    }
}

impl Host {
    pub fn has_wrong_clock(&self) -> bool {
        self.clock_offset_ms
            .is_some_and(|offset| offset.unsigned_abs() >= WRONG_OFFSET_MS)
    }
}

/// Returns the time from `earlier` to `later`, which may be negative.
pub fn difference(later: u64, earlier: u64) -> i64 {
    let signed = |time: u64| i64::try_from(time).unwrap_or(i64::MAX);
    signed(later) - signed(earlier)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRUE_MS: u64 = 1_800_000_000_000;
    const HOUR_MS: i64 = 3_600_000;

    /// Sends a report of each process every second, with these errors. Returns the offsets of the wrong clocks.
    fn wrong_clocks(errors: &[&[i64]], silence: Duration) -> Vec<(usize, i64)> {
        let (mut hosts, start) = (Hosts::default(), Instant::now());
        let at = |second: usize| start + Duration::from_secs(second as u64);
        let clock = |second: usize, error| (TRUE_MS + 1000 * second as u64).saturating_add_signed(error);
        for second in 0..errors[0].len() {
            for (process, errors) in errors.iter().enumerate() {
                let report = HostReport {
                    clock_unix_ms: clock(second, errors[second]),
                    disks: Vec::new(),
                };
                hosts.record(Role::Agent, &process.to_string(), report, at(second));
            }
        }
        // The first process is the leader.
        let last = errors[0].len() - 1;
        let survey = hosts.survey(clock(last, errors[0][last]), at(last) + silence);
        let wrong = survey
            .hosts
            .iter()
            .enumerate()
            .filter(|(_, host)| host.has_wrong_clock());
        Vec::from_iter(wrong.map(|(process, host)| (process, host.clock_offset_ms.unwrap())))
    }

    #[test]
    fn the_clocks_that_differ_from_the_majority_are_wrong() {
        let (right, ahead, behind) = (&[0; 6][..], &[HOUR_MS; 6][..], &[-HOUR_MS; 6][..]);
        type Case<'a> = (&'a str, &'a [&'a [i64]], &'a [(usize, i64)]);
        let cases: &[Case<'_>] = &[
            ("one ahead", &[right, right, ahead], &[(2, HOUR_MS)]),
            ("the leader", &[behind, right, right], &[(0, -HOUR_MS)]),
            ("a tie with a later clock", &[right, ahead], &[(1, HOUR_MS)]),
            ("a tie with an earlier clock", &[right, behind], &[(1, -HOUR_MS)]),
            (
                "both directions",
                &[ahead, right, behind],
                &[(0, HOUR_MS), (2, -HOUR_MS)],
            ),
            (
                "at the limit",
                &[right, right, &[9_999; 6], &[-10_000; 6]],
                &[(3, -10_000)],
            ),
            (
                "late reports",
                &[right, &[0, 0, -15_000, -14_000, -13_000, -12_000]],
                &[],
            ),
            ("corrected", &[right, &[HOUR_MS, 0, 0, 0, 0, 0]], &[]),
            ("too few reports", &[&[0, 0], &[-15_000, -14_000]], &[]),
        ];
        for (name, errors, expected) in cases {
            assert_eq!(wrong_clocks(errors, Duration::ZERO), *expected, "{name}");
        }
        assert_eq!(wrong_clocks(&[right, ahead], REPORT_TTL), []);
    }
}
