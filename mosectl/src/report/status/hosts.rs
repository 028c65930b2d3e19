//! The clocks and disks of hosts, and the warnings about them and about identities that expire.

use mosec_api::proto;
use mosec_cli::format::format_size;
use mosec_cli::terminal::sanitize;
use mosec_types::host::{Disk, DiskState};
use mosec_types::text::describe_time;
use serde::Serialize;

use crate::report::Watchable;

/// Offset from which the clock of this computer gets a warning. A response can be several seconds old.
const WRONG_OWN_CLOCK_MS: u64 = 60_000;

/// The host of a member, gateway or agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct HostReport {
    /// `control-plane`, `gateway` or `agent`.
    role: String,
    name: String,
    /// Time by which its clock is ahead of the median of all. Null until it has sent several reports.
    clock_offset_ms: Option<i64>,
    disks: Vec<DiskReport>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct DiskReport {
    /// `data`, `code`, `spool` or `jobs`.
    disk: String,
    path: String,
    /// `ok`, `filling` or `full`.
    state: &'static str,
    total_bytes: u64,
    free_bytes: u64,
    total_inodes: u64,
    free_inodes: u64,
}

/// A problem of a host or an identity. The first three fields are the labels of `mosec_control_plane_warning`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Warning {
    /// `clock`, `copy`, `disk_filling`, `disk_full`, `expiring` or `expired`.
    kind: String,
    role: String,
    name: String,
    pub(crate) message: String,
}

impl From<&proto::HostStatus> for HostReport {
    fn from(host: &proto::HostStatus) -> Self {
        let disk = |disk: Disk| DiskReport {
            disk: disk.purpose,
            path: disk.path,
            state: disk.state.name(),
            total_bytes: disk.bytes.total,
            free_bytes: disk.bytes.free,
            total_inodes: disk.inodes.total,
            free_inodes: disk.inodes.free,
        };
        Self {
            role: host.role.clone(),
            name: host.name.clone(),
            clock_offset_ms: host.clock_offset_ms,
            disks: host.disks.iter().map(Disk::from).map(disk).collect(),
        }
    }
}

impl Watchable for Warning {
    fn without_volatile_fields(&self) -> Self {
        Self {
            message: String::new(),
            ..self.clone()
        }
    }
}

impl Warning {
    fn new(kind: &str, role: &str, name: &str, message: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            role: role.to_owned(),
            name: name.to_owned(),
            message: sanitize(message),
        }
    }
}

pub(super) fn warnings(hosts: &[proto::HostStatus], expiries: &[proto::Expiry]) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for host in hosts {
        warnings.extend(of_clock(host).or_else(|| of_early_certificate(host)));
        warnings.extend(of_copy(host));
        warnings.extend(host.disks.iter().filter_map(|disk| of_disk(host, &disk.into())));
    }
    warnings.extend(expiries.iter().map(of_expiry));
    warnings
}

/// Compares this computer with the cluster, which cannot notice if all of its clocks are wrong alike.
pub(crate) fn of_own_clock(own_unix_ms: u64, cluster_unix_ms: u64) -> Option<Warning> {
    let offset = own_unix_ms.abs_diff(cluster_unix_ms);
    (offset >= WRONG_OWN_CLOCK_MS).then(|| {
        let offset = describe_offset(offset, cluster_unix_ms > own_unix_ms);
        let message =
            format!("the clock of the cluster is {offset} this computer: correct the one that is wrong");
        Warning::new("clock", "client", "mosectl", &message)
    })
}

fn of_clock(host: &proto::HostStatus) -> Option<Warning> {
    let offset = host.clock_offset_ms.filter(|_| host.has_wrong_clock)?;
    let message = format!(
        "the clock of {} is {} the rest of the cluster: synchronize it, for example with `timedatectl set-ntp true`",
        describe(&host.role, &host.name),
        describe_offset(offset.unsigned_abs(), offset > 0),
    );
    Some(Warning::new("clock", &host.role, &host.name, &message))
}

fn of_early_certificate(host: &proto::HostStatus) -> Option<Warning> {
    host.has_early_certificate.then(|| {
        let message = format!(
            "the certificate of {} was issued while a clock was ahead, and is not valid yet: run `mosectl ca renew`",
            describe(&host.role, &host.name),
        );
        Warning::new("clock", &host.role, &host.name, &message)
    })
}

fn of_copy(host: &proto::HostStatus) -> Option<Warning> {
    (!host.copy_hosts.is_empty()).then(|| {
        let message = format!(
            "a copy of {} has run on {}: stop it, or empty its identity directory and let it join under another name",
            describe(&host.role, &host.name),
            host.copy_hosts.join(" or "),
        );
        Warning::new("copy", &host.role, &host.name, &message)
    })
}

fn of_disk(host: &proto::HostStatus, disk: &Disk) -> Option<Warning> {
    let (state, effect) = match disk.state {
        DiskState::Ok => return None,
        DiskState::Filling => ("is nearly full", ""),
        DiskState::Full if host.role == "agent" => {
            ("is full", ", so new replicas go to other nodes if they can")
        }
        DiskState::Full => ("is full", ""),
    };
    let (free, fix) = if disk.inodes.used_ratio() > disk.bytes.used_ratio() {
        let free = format!("{} of {} inodes", disk.inodes.free, disk.inodes.total);
        (free, "delete small files")
    } else {
        let free = format!(
            "{} of {}",
            format_size(disk.bytes.free),
            format_size(disk.bytes.total)
        );
        (free, "delete files")
    };
    let (process, path) = (describe(&host.role, &host.name), &disk.path);
    let message =
        format!("the disk of {process} {state} ({free} free for {path}){effect}: {fix}, or enlarge it");
    let kind = format!("disk_{}", disk.state.name());
    Some(Warning::new(&kind, &host.role, &host.name, &message))
}

fn of_expiry(expiry: &proto::Expiry) -> Warning {
    let (role, name) = (expiry.role.as_str(), expiry.name.as_str());
    let (has_expired, time) = (expiry.left_ms <= 0, describe_time(expiry.left_ms.unsigned_abs()));
    let subject = match role {
        "authority" => "the certificate authority".to_owned(),
        "key" => format!("API key {name}"),
        _ => format!("the identity of {}", describe(role, name)),
    };
    if expiry.is_from_the_future {
        let message = format!(
            "{subject} was created while a clock was ahead, and expires only in {time}: replace it, and run \
             `mosectl key delete {name}`"
        );
        return Warning::new("clock", role, name, &message);
    }
    let fix = match (role, has_expired) {
        ("authority", _) => {
            "replace it with `mosectl ca rotate`; for `mosectl up`, stop that and delete ca/ in its data directory"
                .to_owned()
        }
        ("key", _) => format!("give its clients a new key, and run `mosectl key delete {name}`"),
        ("user", false) => "renew it with `mosectl login --renew`".to_owned(),
        ("user", true) => {
            format!(
                "log in with a new token (an admin can renew their own with `mosectl ca renew`); if it is not needed, run \
                 `mosectl revoke {name}`"
            )
        }
        (_, false) => "its renewal fails, and its log has the cause".to_owned(),
        (_, true) => "run `mosectl ca renew` with the certificate authority".to_owned(),
    };
    match has_expired {
        true => Warning::new(
            "expired",
            role,
            name,
            &format!("{subject} expired {time} ago: {fix}"),
        ),
        false => Warning::new(
            "expiring",
            role,
            name,
            &format!("{subject} expires in {time}: {fix}"),
        ),
    }
}

fn describe(role: &str, name: &str) -> String {
    match role {
        "agent" => format!("node {name}"),
        "control-plane" => format!("member {name}"),
        _ => format!("{role} {name}"),
    }
}

fn describe_offset(millis: u64, is_ahead: bool) -> String {
    let direction = if is_ahead { "ahead of" } else { "behind" };
    format!("{} {direction}", describe_time(millis))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: i64 = 3_600_000;

    fn host(role: &str, offset: i64, disk: (u64, u64, proto::DiskState)) -> proto::HostStatus {
        let (free_bytes, free_inodes, state) = disk;
        proto::HostStatus {
            role: role.into(),
            name: "a".into(),
            clock_offset_ms: Some(offset),
            has_wrong_clock: offset != 0,
            copy_hosts: Vec::new(),
            has_early_certificate: false,
            disks: vec![proto::Disk {
                purpose: "data".into(),
                path: "/data".into(),
                total_bytes: 100 << 30,
                free_bytes,
                total_inodes: 1000,
                free_inodes,
                state: state.into(),
            }],
        }
    }

    #[test]
    fn warnings_name_the_process_the_figure_and_the_fix() {
        let hosts = [
            host(
                "control-plane",
                1 - 5 * HOUR_MS,
                (50 << 30, 500, proto::DiskState::Ok),
            ),
            host("gateway", 0, (50 << 30, 70, proto::DiskState::Filling)),
            host("agent", 0, (1 << 30, 500, proto::DiskState::Full)),
        ];
        let expiry = |role: &str, left_ms| proto::Expiry {
            role: role.into(),
            name: "a".into(),
            left_ms,
            is_from_the_future: false,
        };
        let expiries = [
            expiry("user", 240 * HOUR_MS),
            expiry("key", -HOUR_MS),
            expiry("authority", 20_000),
        ];
        let expected = [
            ("clock", "the clock of member a is 5 hours behind the rest"),
            (
                "disk_filling",
                "the disk of gateway a is nearly full (70 of 1000 inodes free for /data): delete small",
            ),
            (
                "disk_full",
                "the disk of node a is full (1GiB of 100GiB free for /data), so new replicas",
            ),
            ("expiring", "the identity of user a expires in 10 days: renew it"),
            ("expired", "API key a expired 60 minutes ago: give"),
            (
                "expiring",
                "the certificate authority expires in 20 seconds: replace",
            ),
        ];
        let found = warnings(&hosts, &expiries);
        assert_eq!(found.len(), expected.len());
        for (found, (kind, start)) in found.iter().zip(expected) {
            assert!(
                found.kind == kind && found.message.starts_with(start),
                "{found:?}"
            );
        }
    }

    #[test]
    fn a_slow_response_is_no_wrong_clock() {
        assert_eq!(of_own_clock(1_020_000, 1_000_000), None);
        let warning = of_own_clock(1_000_000, 1_600_000).unwrap();
        assert!(
            warning
                .message
                .contains("cluster is 10 minutes ahead of this computer")
        );
    }
}
