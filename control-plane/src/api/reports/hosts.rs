//! The health of hosts: members report theirs to the leader, which adds those of gateways and agents (ADR 101).

use std::time::{Duration, Instant, SystemTime};

use mosec_api::proto;
use mosec_scheduler::expiry::{Expiry, expiries};
use mosec_scheduler::reports::hosts::HostSurvey;
use mosec_scheduler::state::CertificateRecord;
use mosec_scheduler::state::format::SIXTH;
use mosec_telemetry::now_unix_ms;
use mosec_tls::{Certificate, Role, to_unix_ms};
use mosec_types::host::HostReport;
use mosec_types::units::to_millis;
use tonic::Request;

use crate::api::forward::Failure;
use crate::api::{Api, invalid};

/// Time between the reports of a member, as for gateways and agents.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Time between updates of the metrics, as for the others of the leader.
const METRICS_INTERVAL: Duration = Duration::from_secs(5);

/// Reports this member's host and updates the metrics of all hosts, until the member shuts down.
pub(crate) async fn run(api: Api) {
    let report = async {
        loop {
            send_report(&api, &api.host.report(), None).await;
            mosec_tasks::tick(REPORT_INTERVAL).await;
        }
    };
    let update_metrics = async {
        loop {
            api.metrics.set_hosts(survey(&api));
            mosec_tasks::tick(METRICS_INTERVAL).await;
        }
    };
    let work = async { tokio::join!(report, update_metrics) };
    api.shutdown.run_until_cancelled(work).await;
}

/// Reports the clock of a process that takes its certificate for out of date, and so cannot reach the leader.
pub(crate) async fn report_locked_out(api: &Api, certificate: &Certificate, clock_unix_ms: u64) {
    let (model, record) = (api.model.borrow().clone(), CertificateRecord::from(certificate));
    if record.is_revoked(&model.trust) || !model.identities.is_newest(&record) {
        return;
    }
    let locked_out = proto::LockedOut {
        role: certificate.peer().role.name().to_owned(),
        name: certificate.peer().name.to_string(),
        valid_from_unix_ms: to_unix_ms(certificate.validity.not_before),
    };
    let report = HostReport {
        clock_unix_ms,
        disks: Vec::new(),
    };
    let _ = tokio::time::timeout(REPORT_INTERVAL, send_report(api, &report, Some(locked_out))).await;
}

/// Returns the time of the cluster on any member, or `None` if no leader responds soon.
pub(crate) async fn ask_cluster_time(api: &Api) -> Option<SystemTime> {
    let report = api.host.report();
    let response = tokio::time::timeout(REPORT_INTERVAL, send_report(api, &report, None)).await;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(response.ok()??))
}

/// Returns the time of the cluster, if the leader responds.
async fn send_report(api: &Api, report: &HostReport, locked_out: Option<proto::LockedOut>) -> Option<u64> {
    // Leaders of earlier releases do not know the call, and would log each attempt.
    if api.model.borrow().format < SIXTH && api.handle.leading_term().is_none() {
        return None;
    }
    let request = proto::ReportHostRequest {
        member: api.handle.member,
        host: Some(report.into()),
        locked_out,
    };
    match api.report_host(Request::new(request)).await {
        Ok(response) => response.into_inner().clock_unix_ms,
        Err(status) => {
            tracing::debug!(%status, "cannot report this host to the leader");
            None
        }
    }
}

pub(crate) async fn record(
    api: &Api,
    request: &proto::ReportHostRequest,
) -> Result<proto::ReportHostResponse, Failure> {
    let host = request.host.as_ref().ok_or_else(|| invalid("host", "missing"))?;
    let now = Instant::now();
    let recorded = match &request.locked_out {
        Some(process) => {
            let role = process.role.parse().map_err(|error| invalid("role", error))?;
            let (clock, valid_from) = (host.clock_unix_ms, process.valid_from_unix_ms);
            (api.leadership).modify(|state| {
                state
                    .hosts
                    .record_locked_out(role, &process.name, clock, valid_from, now)
            })
        }
        None => {
            let name = format!("control-{}", request.member);
            (api.leadership).modify(|state| state.hosts.record(Role::ControlPlane, &name, host.into(), now))
        }
    };
    recorded.ok_or_else(|| Failure::NotLeader(api.handle.leader()))?;
    Ok(proto::ReportHostResponse {
        clock_unix_ms: Some(cluster_time(api)),
    })
}

/// Returns the time for dates that other hosts compare with their clocks.
pub(crate) fn cluster_time(api: &Api) -> u64 {
    let own = now_unix_ms();
    let survey = api
        .leadership
        .read(|state| state.hosts.survey(own, Instant::now()));
    survey.map_or(own, |survey| survey.correct(own))
}

/// Returns the hosts and all that expires, or `None` if this member does not lead.
pub(crate) fn survey(api: &Api) -> Option<(HostSurvey, Vec<Expiry>)> {
    let hosts = api
        .leadership
        .read(|state| state.hosts.survey(now_unix_ms(), Instant::now()))?;
    let model = api.model.borrow().clone();
    let cert_ttl = api
        .cert_issuer
        .as_ref()
        .map(|issuer| to_millis(issuer.cert_ttl()));
    let mut all = expiries(&model, cert_ttl);
    let authority = api
        .revocations
        .identity()
        .and_then(|identity| identity.current().authorities().validity().ok());
    all.extend(authority.map(|it| Expiry::of_authority(&api.cluster_id, to_unix_ms(it.not_after))));
    Some((hosts, all))
}
