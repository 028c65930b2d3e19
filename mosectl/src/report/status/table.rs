//! Formats a [`Report`] as plain tables, which `grep` and `awk` can read, followed by complete tracebacks.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use comfy_table::Table;
use mosec_cli::format::{dash, indent, new_table, summarize_error};
use mosec_cli::terminal::sanitize;
use mosec_types::StartPhase;
use mosec_types::text::list_some;
use mosec_types::topology::Activity;

use super::jobs::append_jobs;
use super::load_table::append_load;
use super::templates::template_table;
use super::warnings::append_warnings;
use super::{Report, RevisionReport, scaling};
use crate::report::status::node_list::{append_node_problems, describe_health};
use crate::report::{former_history, images};

/// Formats the whole report.
pub(crate) fn render(report: &Report) -> String {
    let mut text = String::new();
    let leader = report
        .leader
        .map_or_else(|| "none".to_owned(), |leader| leader.to_string());
    let (cluster, version, term) = (&report.cluster, report.version, report.term);
    let _ = writeln!(
        text,
        "cluster {cluster}  version {version}  leader {leader}  term {term}"
    );
    former_history::append_explanation(&mut text, report.history.as_deref(), &report.former);
    append_section(&mut text, pipeline_table(report), "no pipelines");
    append_section(&mut text, scaling::status_table(&report.pipelines), "");
    append_section(&mut text, image_table(&report.pipelines), "");
    append_section(&mut text, replica_table(&report.pipelines), "");
    append_section(&mut text, template_table(&report.pipelines), "");
    append_section(&mut text, node_table(report), "no nodes");
    append_node_problems(&mut text, &report.nodes);
    text.extend(report.balance_advice.as_deref());
    append_section(&mut text, gateway_table(report), "");
    append_section(&mut text, member_table(report), "");
    append_jobs(&mut text, &report.pipelines);
    append_stopping_workers(&mut text, report);
    append_load(&mut text, &report.pipelines);
    append_outdated(&mut text, report);
    for warning in &report.warnings {
        let _ = writeln!(text, "\nwarning: {}", warning.message);
    }
    for warning in report
        .pipelines
        .iter()
        .flat_map(|revision| &revision.gpu_warnings)
    {
        let _ = writeln!(text, "\nwarning: {warning}");
    }
    for revision in failed_last(&report.pipelines) {
        append_details(&mut text, revision);
    }
    text
}

fn image_table(revisions: &[RevisionReport]) -> Table {
    let revisions = failed_last(revisions).into_iter();
    let rows = revisions.map(|it| ([it.name.clone(), it.revision.to_string()], &*it.images));
    images::table(["PIPELINE", "REVISION"], rows)
}

/// Lists the stopping workers, because a job, a session or a WebSocket may keep one for long.
fn append_stopping_workers(text: &mut String, report: &Report) {
    let nodes = report.nodes.iter().filter(|it| it.leaving > 0);
    let nodes = Vec::from_iter(nodes.map(|it| it.name.clone()));
    if !nodes.is_empty() {
        let nodes = list_some(&nodes);
        let _ = writeln!(
            text,
            "\nnote: stopping workers on {nodes} keep their resources until their jobs, sessions and requests end"
        );
    }
    let mut table = new_table(&["PIPELINE", "REVISION", "STAGE", "REPLICA", "NODE", "STATE", "PID"]);
    for node in &report.nodes {
        let state = if node.health == "up" {
            "draining"
        } else {
            "unknown"
        };
        for worker in &node.leaving_workers {
            table.add_row([
                worker.pipeline.as_ref().map_or_else(dash, ToString::to_string),
                worker.revision.to_string(),
                worker.stage.clone().unwrap_or_else(dash),
                worker.replica.to_string(),
                node.name.clone(),
                state.to_owned(),
                worker.pid.map_or_else(dash, |pid| pid.to_string()),
            ]);
        }
    }
    append_section(text, table, "");
}

/// Leaves out failures that a later revision has corrected, because they would look like present problems.
pub(crate) fn without_corrected(revisions: &[RevisionReport]) -> impl Iterator<Item = &RevisionReport> {
    revisions.chunk_by(|a, b| a.name == b.name).flat_map(|pipeline| {
        let serving = pipeline
            .iter()
            .find(|it| it.phase == "serving")
            .map(|it| it.revision);
        pipeline
            .iter()
            .filter(move |it| it.phase != "failed" || Some(it.revision) > serving)
    })
}

/// Moves the failed revisions of each pipeline behind the others, so that its first row shows its present state.
fn failed_last(revisions: &[RevisionReport]) -> Vec<&RevisionReport> {
    let mut sorted = Vec::from_iter(without_corrected(revisions));
    sorted.sort_by_key(|&it| (&it.name, it.phase == "failed"));
    sorted
}

/// Warns of running gateways and agents whose build does not support all settings of pipelines.
fn append_outdated(text: &mut String, report: &Report) {
    let gateways = report
        .gateways
        .iter()
        .map(|it| ("gateway", &it.name, it.health, &it.missing_features));
    let agents = report
        .nodes
        .iter()
        .map(|it| ("agent", &it.name, it.health, &it.missing_features));
    let outdated = gateways
        .chain(agents)
        .filter(|(_, _, health, missing)| *health == "up" && !missing.is_empty());
    for (index, (role, name, _, missing)) in outdated.enumerate() {
        let missing = missing.join("`, `");
        let line = format!(
            "warning: {role} {name} runs a build without `{missing}`: upgrade it before you deploy with this setting"
        );
        let _ = writeln!(text, "{}{}", if index == 0 { "\n" } else { "" }, sanitize(&line));
    }
}

fn append_section(text: &mut String, table: Table, empty: &str) {
    if !table.is_empty() {
        let _ = writeln!(text, "\n{}", table.trim_fmt());
    } else if !empty.is_empty() {
        let _ = writeln!(text, "\n{empty}");
    }
}

fn pipeline_table(report: &Report) -> Table {
    let mut table = new_table(&[
        "PIPELINE", "REVISION", "PHASE", "WEIGHT", "READY", "ROUTES", "REASON",
    ]);
    for revision in failed_last(&report.pipelines) {
        let models = match revision.models.as_slice() {
            [] => String::new(),
            models => format!(" (models {})", list_some(models)),
        };
        table.add_row([
            revision.name.clone(),
            revision.revision.to_string(),
            revision.phase.to_owned(),
            format!("{}%", revision.weight),
            revision.progress(),
            revision.routes.join(" ") + &models,
            revision.reason_cell(),
        ]);
    }
    table
}

/// Lists the replicas of these revisions.
pub(crate) fn replica_table(revisions: &[RevisionReport]) -> Table {
    let header = [
        "PIPELINE",
        "REVISION",
        "STAGE",
        "REPLICA",
        "NODE",
        "STATE",
        "PID",
        "CPU",
        "MEMORY",
        "RESTARTS",
        "LAST ERROR",
    ];
    let mut table = new_table(&header);
    for revision in failed_last(revisions) {
        for replica in &revision.replicas {
            let [cpu, memory] = replica.usage();
            table.add_row([
                revision.name.clone(),
                revision.revision.to_string(),
                replica.stage.clone(),
                replica.label(),
                replica.node.clone(),
                replica.state_cell(),
                replica.pid.map_or_else(dash, |pid| pid.to_string()),
                cpu,
                memory,
                replica.restarts.to_string(),
                replica.last_error.as_deref().map_or_else(dash, summarize_error),
            ]);
        }
    }
    table
}

fn node_table(report: &Report) -> Table {
    let mut table = new_table(&["NODE", "HEALTH", "ADDRESS", "LAST CONTACT", "LABELS"]);
    for node in &report.nodes {
        let labels = node.labels.iter();
        let labels: Vec<_> = labels.map(|(key, value)| format!("{key}={value}")).collect();
        table.add_row([
            node.name.clone(),
            describe_health(node),
            node.address.clone(),
            format_last_contact(node.last_contact_ms),
            if labels.is_empty() {
                dash()
            } else {
                sanitize(&labels.join(" "))
            },
        ]);
    }
    table
}

fn format_last_contact(last_contact_ms: Option<u64>) -> String {
    last_contact_ms.map_or_else(dash, |millis| format!("{:.1}s ago", millis as f64 / 1000.0))
}

fn gateway_table(report: &Report) -> Table {
    let mut table = new_table(&["GATEWAY", "HEALTH", "LAST CONTACT", "BUILD"]);
    for gateway in &report.gateways {
        table.add_row([
            sanitize(&gateway.name),
            gateway.health.to_owned(),
            format_last_contact(Some(gateway.last_contact_ms)),
            sanitize(&gateway.build),
        ]);
    }
    table
}

fn member_table(report: &Report) -> Table {
    let mut table = new_table(&["MEMBER", "HEALTH", "ADDRESS", "LAST CONTACT", "ROLE", "LOG"]);
    for member in &report.members {
        table.add_row([
            member.id.to_string(),
            member.health.to_owned(),
            member.address.clone(),
            format_last_contact(member.last_contact_ms),
            if member.leader { "leader" } else { "follower" }.to_owned(),
            member.matched.map_or_else(dash, |index| index.to_string()),
        ]);
    }
    table
}

/// Appends the complete texts that are too long for table cells.
fn append_details(text: &mut String, revision: &RevisionReport) {
    let (name, number) = (&revision.name, revision.revision);
    let is_unreported = |stage: &str| {
        let mut replicas = revision.replicas.iter();
        replicas.any(|replica| replica.stage == stage && replica.is_unreported())
    };
    if let (Some(Activity::Failed), Some(reason)) = (revision.activity, &revision.activity_reason) {
        let _ = writeln!(
            text,
            "\n{name} revision {number} failed to start, so its requests fail with 503:\n{}",
            indent(reason)
        );
    } else if let Some(outage) = revision.start_problem() {
        let _ = writeln!(
            text,
            "\n{name} revision {number} is unavailable, so its requests get 503 unless it starts within `max_start_wait`:\n{}",
            indent(outage)
        );
    }
    let stages = revision.stages.iter().filter(|_| !revision.awaits_start());
    for stage in stages.filter(|stage| revision.weight > 0 && stage.ready == 0 && !is_unreported(&stage.name))
    {
        // Such a node may only lack the control plane, and then keeps serving.
        let mut replicas = revision.replicas.iter();
        let problem = match replicas.find(|it| it.stage == stage.name && it.is_on_silent_node()) {
            Some(replica) => format!(
                "may be unable to serve, because node {} does not report",
                replica.node
            ),
            None => "has no ready worker, so its requests fail with 503".to_owned(),
        };
        let _ = writeln!(text, "\n{name} revision {number}: stage {} {problem}", stage.name);
    }
    if let Some(reason) = &revision.reason {
        let _ = writeln!(text, "\n{name} revision {number} failed:\n{}", indent(reason));
    }
    for line in &revision.unplaced {
        let _ = writeln!(text, "\n{name} revision {number}: {}", sanitize(line));
    }
    append_downloads(text, revision);
    append_failed_starts(text, revision);
    append_warnings(text, revision);
}

/// Appends the progress of model files, once for the replicas of a stage on a node.
fn append_downloads(text: &mut String, revision: &RevisionReport) {
    let (name, number) = (&revision.name, revision.revision);
    let mut shown = BTreeSet::new();
    for replica in &revision.replicas {
        let (stage, node) = (&replica.stage, &replica.node);
        if let Some(start) = &replica.start
            && start.phase == StartPhase::Downloading.name()
            && !start.last_line.is_empty()
            && shown.insert((stage, node))
        {
            let _ = writeln!(
                text,
                "\n{name} revision {number}: stage {stage} on node {node} is {start}"
            );
        }
    }
}

/// Appends the complete errors of replicas that cannot start, or that fail their requests.
pub(crate) fn append_failed_starts(text: &mut String, revision: &RevisionReport) {
    let (name, number) = (&revision.name, revision.revision);
    for report in &revision.replicas {
        let (stage, replica, node) = (&report.stage, report.label(), &report.node);
        if let (count @ 1.., Some(error)) = (report.failed_starts, &report.last_error) {
            let times = match count {
                1 => "once".to_owned(),
                _ => format!("{count} times"),
            };
            let _ = writeln!(
                text,
                "\n{name} revision {number}: stage {stage} replica {replica} on node {node} failed to start {times}:\n{}",
                indent(error)
            );
        } else if let (true, Some(error)) = (report.failing, &report.last_error) {
            let _ = writeln!(
                text,
                "\n{name} revision {number}: stage {stage} replica {replica} on node {node} is failing, and gets only occasional requests:\n{}",
                indent(error)
            );
        } else if let (true, Some(error)) = (report.flaky, &report.last_error) {
            let _ = writeln!(
                text,
                "\n{name} revision {number}: stage {stage} replica {replica} on node {node} fails far more requests than the others:\n{}",
                indent(error)
            );
        }
    }
}
