//! Decides whether a pipeline or the whole cluster is healthy, for `--exit-code`.

use mosec_types::topology::Activity;

use super::{Report, RevisionReport, UnreachableReport};

/// Returns the reasons why the cluster is not healthy.
pub(crate) fn cluster_problems(report: &Report) -> Vec<String> {
    let mut problems = process_problems(report);
    let pipelines = report.pipelines.chunk_by(|a, b| a.name == b.name);
    let is_deleted = |revisions: &[RevisionReport]| revisions.iter().all(|it| it.phase == "retiring");
    problems.extend(pipelines.filter(|it| !is_deleted(it)).flat_map(pipeline_problems));
    problems
}

/// Returns the problems of members, nodes and gateways.
pub(crate) fn process_problems(report: &Report) -> Vec<String> {
    let mut problems = Vec::new();
    for member in report.members.iter().filter(|member| member.health != "up") {
        problems.push(format!("member {} is {}", member.id, member.health));
    }
    // An operator has taken a draining node out of service, and may have stopped it.
    for node in report
        .nodes
        .iter()
        .filter(|node| !node.draining && node.health != "up")
    {
        problems.push(format!("node {} is {}", node.name, node.health));
    }
    // Replicas move away from such a node, so no pipeline may show the problem.
    let in_service = report
        .nodes
        .iter()
        .filter(|node| !node.draining && node.health == "up");
    let unreachable = in_service.filter_map(|node| node.unreachable.first());
    problems.extend(unreachable.map(UnreachableReport::to_line));
    // A lost gateway stays in the list for an hour and cannot be removed, so one that is up is enough.
    if report.gateways.iter().all(|gateway| gateway.health != "up") {
        problems.push("no gateway is up".into());
    }
    for former in &report.former {
        problems.push(format!(
            "some processes still follow the former history {}",
            former.history
        ));
    }
    problems
}

/// Returns the reasons why the pipeline with these revisions is not healthy. Only revisions that get requests count.
pub(crate) fn pipeline_problems(revisions: &[RevisionReport]) -> Vec<String> {
    let mut problems = Vec::new();
    if let Some(first) = revisions.first()
        && revisions.iter().all(|revision| revision.phase != "serving")
    {
        problems.push(format!("{}: no revision is serving", first.name));
    }
    for revision in revisions.iter().filter(|revision| revision.weight > 0) {
        let line = |problem| format!("{} revision {}: {problem}", revision.name, revision.revision);
        problems.extend(revision_problems(revision).into_iter().map(line));
        problems.extend(revision.job_problem.clone().map(line));
    }
    problems
}

fn revision_problems(revision: &RevisionReport) -> Vec<String> {
    if revision.activity == Some(Activity::Failed) {
        return vec!["its last start has failed".into()];
    }
    if revision.awaits_start() || revision.start_problem().is_some() {
        return Vec::from_iter(revision.outage.clone());
    }
    let stages = revision.stages.iter().filter_map(|stage| {
        // Replicas that a step of a rollout or a higher load has just added may still be starting.
        let needed = match revision.phase {
            "serving" => stage.replicas.min(stage.goal).max(1),
            _ => 1,
        };
        (stage.ready < needed).then(|| {
            format!(
                "stage {} has {} of {needed} ready replicas",
                stage.name, stage.ready
            )
        })
    });
    let failing = revision.replicas.iter().filter(|it| it.failing);
    stages
        .chain(failing.map(|it| {
            format!(
                "stage {} replica {} on node {} is failing",
                it.stage, it.replica, it.node
            )
        }))
        .chain(revision.unreachable.iter().map(UnreachableReport::to_line))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::former_history::FormerHistoryReport;
    use crate::report::status::tests::response;

    /// A healthy cluster with one pipeline, and a gateway that is lost.
    fn healthy() -> Report {
        let mut report = Report::try_from(response()).unwrap();
        report.pipelines.retain(|revision| revision.name == "ocr");
        let revision = &mut report.pipelines[0];
        (revision.phase, revision.weight) = ("serving", 100);
        revision.stages[1].ready = 2;
        report.members[1].health = "up";
        report.nodes[1].health = "up";
        report
    }

    /// Adds a second revision with this number of ready replicas in each stage.
    fn add_revision(report: &mut Report, phase: &'static str, weight: u32, ready: u32) {
        let mut revision = report.pipelines[0].clone();
        (revision.revision, revision.phase, revision.weight) = (12, phase, weight);
        revision.stages.iter_mut().for_each(|stage| stage.ready = ready);
        report.pipelines[0].weight -= weight;
        report.pipelines.push(revision);
    }

    fn stop(report: &mut Report, activity: Option<Activity>) {
        report.pipelines[0].activity = activity;
        let stage = &mut report.pipelines[0].stages[0];
        (stage.replicas, stage.ready) = (0, 0);
    }

    fn first_problem(change: impl FnOnce(&mut Report)) -> String {
        let mut report = healthy();
        change(&mut report);
        cluster_problems(&report).into_iter().next().unwrap_or_default()
    }

    #[test]
    fn normal_operation_is_healthy() {
        let changes: [fn(&mut Report); 8] = [
            |_| {},
            |it| (it.nodes[1].health, it.nodes[1].draining) = ("down", true),
            |it| it.pipelines[0].stages[1].replicas = 5,
            |it| (it.pipelines[0].phase, it.pipelines[0].weight) = ("retiring", 0),
            |it| add_revision(it, "failed", 0, 0),
            |it| add_revision(it, "starting", 0, 0),
            |it| add_revision(it, "rolling", 50, 1),
            |it| stop(it, Some(Activity::Stopped)),
        ];
        assert_eq!(changes.map(first_problem), [""; 8]);
    }

    #[test]
    fn each_problem_is_named() {
        let check = |change: fn(&mut Report), expected: &str| {
            let problem = first_problem(change);
            assert!(problem.contains(expected), "{expected}: {problem}");
        };
        check(
            |it| it.members[1].health = "unreachable",
            "member 2 is unreachable",
        );
        check(
            |it| it.pipelines[0].replicas[0].failing = true,
            "stage decode replica 1 on node a is failing",
        );
        check(|it| it.nodes[1].health = "down", "node b is down");
        check(|it| it.gateways[0].health = "unreachable", "no gateway is up");
        check(
            |it| it.pipelines[0].stages[1].ready = 1,
            "ocr revision 9: stage find has 1 of 2",
        );
        check(
            |it| it.pipelines[0].phase = "failed",
            "ocr: no revision is serving",
        );
        check(
            |it| add_revision(it, "canary", 10, 0),
            "revision 12: stage decode has 0 of 1",
        );
        check(|it| stop(it, None), "stage decode has 0 of 1");
        check(|it| stop(it, Some(Activity::Failed)), "its last start has failed");
        let without_room = |it: &mut Report| {
            stop(it, Some(Activity::Stopped));
            it.pipelines[0].outage = Some("it cannot start".into());
        };
        check(without_room, "ocr revision 9: it cannot start");
        let slow_stop = |it: &mut Report| {
            it.pipelines[0].activity = Some(Activity::Stopping);
            it.pipelines[0].outage = Some("it has not started".into());
        };
        check(slow_stop, "ocr revision 9: it has not started");
        let unreachable = |it: &mut Report| {
            let found = UnreachableReport::new("a", Default::default());
            it.pipelines[0].unreachable.push(found);
        };
        check(unreachable, "node a is unreachable");
        let former = |it: &mut Report| {
            let message = mosec_api::proto::FormerHistory::default();
            it.former.push(FormerHistoryReport::from(message));
        };
        check(former, "former history");
    }
}
