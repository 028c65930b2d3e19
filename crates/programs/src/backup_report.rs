//! Reports the contents of a backup.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use mosec_cli::format::{dash, format_time, new_table};
use mosec_cli::terminal::sanitize;
use mosec_control_plane::backup::{Contents, MissingBundle};
use mosec_scheduler::state::model::secrets::keys_in_use;
use mosec_types::{PipelineName, Revision};
use serde::Serialize;

/// Summary of a backup whose checksums are correct.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct BackupReport {
    pub(crate) cluster: String,
    /// Voting members at the time of the backup.
    pub(crate) members: Vec<MemberInBackup>,
    /// Time in RFC 3339 format, from the clock of the member that made the backup.
    pub(crate) taken_at: String,
    /// Version of the build that made the backup.
    pub(crate) build: String,
    /// Version of the format in which members store log entries and the state.
    pub(crate) format: u8,
    /// Member that made the backup. It was the leader.
    pub(crate) member: u64,
    /// Raft term of the leader.
    pub(crate) term: u64,
    /// The backup includes the effects of all Raft log entries up to this index, and maybe of later ones.
    pub(crate) index: u64,
    /// Size of the backup file.
    pub(crate) bytes: u64,
    /// Number of code bundles in the backup, without the missing ones.
    pub(crate) bundles: usize,
    pub(crate) nodes: usize,
    /// Number of join tokens. The backup has only their hashes.
    pub(crate) tokens: usize,
    pub(crate) secrets: usize,
    /// IDs of the keys that have encrypted the secrets. The backup does not contain the keys.
    pub(crate) secrets_keys: BTreeSet<String>,
    pub(crate) pipelines: Vec<PipelineInBackup>,
    /// Code bundles that no member could provide when the backup was made.
    pub(crate) missing: Vec<MissingInBackup>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct MissingInBackup {
    pub(crate) bundle: String,
    /// All revisions that use the bundle, including old ones that are kept for rollbacks.
    pub(crate) revisions: Vec<u64>,
    /// Those of `revisions` that are serving or rolling out.
    pub(crate) needed_by: Vec<u64>,
    pub(crate) why: String,
}

impl From<&MissingBundle> for MissingInBackup {
    fn from(missing: &MissingBundle) -> Self {
        let numbers = |revisions: &BTreeSet<(PipelineName, Revision)>| {
            revisions.iter().map(|(_, revision)| revision.0).collect()
        };
        Self {
            bundle: missing.bundle.to_string(),
            revisions: numbers(&missing.revisions),
            needed_by: numbers(&missing.needed_by),
            why: missing.reason.clone(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct MemberInBackup {
    pub(crate) member: u64,
    /// `host:port`.
    pub(crate) address: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct PipelineInBackup {
    pub(crate) name: String,
    /// Revisions in the deployment history, including the serving one, oldest first.
    pub(crate) revisions: Vec<u64>,
    /// Serving revision, if there is one.
    pub(crate) serving: Option<u64>,
}

impl From<&Contents> for BackupReport {
    fn from(contents: &Contents) -> Self {
        let Contents {
            header,
            model,
            missing,
            bytes,
        } = contents;
        let members = header.members.iter().map(|(&member, address)| MemberInBackup {
            member,
            address: address.clone(),
        });
        let pipeline = |(name, history): (&PipelineName, &mosec_scheduler::state::RevisionLog)| {
            let serving = model.serving(name);
            PipelineInBackup {
                name: name.to_string(),
                revisions: history.records().iter().map(|record| record.revision.0).collect(),
                serving: serving.map(|rollout| rollout.deployment.revision.0),
            }
        };
        Self {
            cluster: header.cluster_id.clone(),
            members: members.collect(),
            taken_at: format_time(header.taken_at_unix_ms),
            build: header.build.clone(),
            format: header.format,
            member: header.member,
            term: header.term,
            index: header.index,
            bytes: *bytes,
            bundles: header.bundles.len() - missing.len(),
            nodes: model.nodes.len(),
            tokens: model.tokens.list().len(),
            secrets: model.secrets.len(),
            secrets_keys: keys_in_use(&model.secrets),
            pipelines: model.revision_logs.iter().map(pipeline).collect(),
            missing: missing.iter().map(MissingInBackup::from).collect(),
        }
    }
}

pub(crate) fn render(report: &BackupReport) -> String {
    let BackupReport {
        cluster,
        members,
        taken_at,
        build,
        format,
        member,
        term,
        index,
        bytes,
        bundles,
        nodes,
        tokens,
        secrets: _,
        secrets_keys: _,
        pipelines,
        missing,
    } = report;
    let mut text = String::new();
    let missing_note = match missing.len() {
        0 => String::new(),
        count => format!(" ({count} missing)"),
    };
    let _ = writeln!(
        text,
        "cluster {}  taken {taken_at}  by member {member}, build {}, format {format}\n\
         log entry {index} of term {term}  pipelines {}  bundles {bundles}{missing_note}  \
         nodes {nodes}  tokens {tokens}  {bytes} bytes, all checked",
        sanitize(cluster),
        sanitize(build),
        pipelines.len(),
    );
    let members: Vec<_> = members
        .iter()
        .map(|MemberInBackup { member, address }| sanitize(&format!("{member}={address}")))
        .collect();
    let _ = writeln!(text, "members {}", members.join(","));
    text += &secrets_line(report);
    if !pipelines.is_empty() {
        let mut table = new_table(&["PIPELINE", "SERVING", "REVISIONS"]);
        for pipeline in pipelines {
            let revisions: Vec<_> = pipeline.revisions.iter().map(u64::to_string).collect();
            table.add_row([
                pipeline.name.clone(),
                pipeline
                    .serving
                    .map_or_else(dash, |revision| revision.to_string()),
                revisions.join(" "),
            ]);
        }
        let _ = writeln!(text, "\n{}", table.trim_fmt());
    }
    text
}

/// Returns a line with the keys that restored members need, or nothing if the backup has no secrets.
pub(crate) fn secrets_line(report: &BackupReport) -> String {
    let keys = Vec::from_iter(report.secrets_keys.iter().map(|key| sanitize(key))).join(" and ");
    match report.secrets {
        0 => String::new(),
        count => format!("secrets {count}, which need the secrets key {keys}\n"),
    }
}
