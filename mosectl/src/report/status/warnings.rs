//! The warnings of replicas: faults that their responses do not show.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use mosec_cli::terminal::sanitize;
use mosec_types::text::list_some;
use mosec_types::worker::describe_unused_gpus;

use super::{ReplicaReport, RevisionReport};

/// Appends all warnings of the replicas of a revision.
pub(crate) fn append_warnings(text: &mut String, revision: &RevisionReport) {
    for line in of_replicas(revision) {
        let _ = writeln!(text, "\nwarning: {line}");
    }
}

/// Returns all warnings of the replicas of a revision.
pub(crate) fn of_replicas(revision: &RevisionReport) -> Vec<String> {
    let mut lines = lines(revision, |replica| replica.warnings.clone());
    lines.extend(of_unused_gpus(revision));
    lines
}

pub(crate) fn of_unused_gpus(revision: &RevisionReport) -> Vec<String> {
    lines(revision, |replica| match &replica.unused_gpus[..] {
        [] => Vec::new(),
        numbers => vec![describe_unused_gpus(numbers)],
    })
}

/// Returns one line for all replicas of a stage that have the same text.
fn lines(revision: &RevisionReport, texts_of: fn(&ReplicaReport) -> Vec<String>) -> Vec<String> {
    let mut groups = BTreeMap::<_, Vec<String>>::new();
    for replica in &revision.replicas {
        for text in texts_of(replica) {
            let name = format!("replica {} on node {}", replica.label(), replica.node);
            groups.entry((&replica.stage, text)).or_default().push(name);
        }
    }
    let mut lines = Vec::new();
    for ((stage, text), replicas) in groups {
        let subject = match &replicas[..] {
            [only] => format!("stage {stage} {only}"),
            several => format!("stage {stage} ({})", list_some(several)),
        };
        let line = format!(
            "{} revision {}: {subject} {text}",
            revision.name, revision.revision
        );
        lines.push(sanitize(&line));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::status::Report;
    use crate::report::status::tests::response;

    #[test]
    fn the_replicas_of_a_stage_share_the_line_of_a_warning() {
        let mut revision = Report::try_from(response()).unwrap().revision(9).unwrap().clone();
        assert_eq!(of_replicas(&revision), [""; 0]);
        let mut first = revision.replicas[0].clone();
        first.warnings = vec!["is slow".into()];
        let mut second = first.clone();
        second.replica = 2;
        second.warnings.push("rings\u{7}".into());
        second.unused_gpus = vec![0, 3];
        revision.replicas = vec![first, second];

        let lines = of_replicas(&revision);
        assert_eq!(
            lines[0],
            "ocr revision 9: stage decode (replica 1 on node a, replica 2 on node a) is slow"
        );
        assert!(lines[1].starts_with("ocr revision 9: stage decode replica 2 on node a rings"));
        assert!(!lines[1].contains('\u{7}'));
        assert!(
            lines[2].contains("replica 2 on node a has served requests without using its reserved GPUs 0, 3")
        );
        assert_eq!(lines.len(), 3);
    }
}
