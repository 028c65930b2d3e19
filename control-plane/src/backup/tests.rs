use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use mosec_scheduler::fixtures::{pipeline, stage, up_node};
use mosec_scheduler::state::{Model, apply};
use mosec_types::{BundleId, PipelineSpec};
use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};
use tempfile::TempDir;

use super::file::{BackupError, Encoder, Header, SectionKind, check};
use super::restore::{RestoreError, RestoreOptions, UNFINISHED_MARKER, restore};
use crate::raft::codec;
use crate::raft::store::log_store::{LogStore, Owner};
use crate::raft::store::sled_kv::SledKv;
use crate::raft::store::snapshot::SnapshotDir;
use crate::raft::store::state_machine::{Snapshots, StateMachine};

/// Returns a code bundle and its id.
fn bundle(number: u8) -> (BundleId, Bytes) {
    let bytes = Bytes::from(vec![number; 40]);
    (mosec_bundle::id_of(&bytes), bytes)
}

fn deploy(model: &mut Model, index: u64, name: &str, bundle: Option<BundleId>) {
    let mut spec: PipelineSpec = pipeline(name, vec![stage("A", 1)]);
    spec.source.bundle = bundle;
    apply(model, index, mosec_scheduler::fixtures::deploy(&spec, 1).into());
}

fn model() -> Model {
    let mut model = mosec_scheduler::fixtures::model(1, [up_node("a")], vec![]);
    deploy(&mut model, 7, "p", Some(bundle(1).0));
    deploy(&mut model, 9, "q", Some(bundle(2).0));
    model
}

fn members() -> BTreeMap<u64, String> {
    (1..=3).map(|id| (id, format!("host-{id}:7400"))).collect()
}

fn header(model: &Model) -> Header {
    Header {
        layout: Header::LAYOUT,
        cluster_id: "c".into(),
        build: "0.1.0".into(),
        format: model.format.0,
        taken_at_unix_ms: 86_400_000,
        member: 2,
        members: members(),
        term: 5,
        index: 9,
        last_index: 11,
        bundles: model.bundles().into_iter().collect(),
    }
}

/// Returns the bytes of a backup, and the name and end of each section.
fn encode_backup(header: &Header, model: &Model) -> (Vec<u8>, Vec<(String, usize)>) {
    let (mut encoder, magic) = Encoder::begin();
    let mut bytes = magic.to_vec();
    let mut ends = Vec::new();
    let mut add = |name: String, parts: [Bytes; 3]| {
        parts.iter().for_each(|part| bytes.extend_from_slice(part));
        ends.push((name, bytes.len()));
    };
    let record = serde_json::to_vec(header).unwrap();
    add(
        "the header".into(),
        encoder.section(SectionKind::Header, record.into()),
    );
    let state = codec::encode_as(model.format, model).unwrap();
    add(
        "the state".into(),
        encoder.section(SectionKind::State, state.into()),
    );
    for id in &header.bundles {
        let all = [bundle(1), bundle(2)];
        let content = all.into_iter().find(|(known, _)| known == id);
        let (kind, content) = content.map_or_else(
            || (SectionKind::Missing, Bytes::from_static(b"no member has it")),
            |(_, content)| (SectionKind::Bundle, content),
        );
        let name = format!("bundle {}", id.short());
        add(name, encoder.section(kind, content));
    }
    add("the final checksum".into(), encoder.end());
    (bytes, ends)
}

struct TestBackup {
    dir: TempDir,
    backup: PathBuf,
}

impl TestBackup {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let backup = dir.path().join("the.backup");
        let model = model();
        fs::write(&backup, encode_backup(&header(&model), &model).0).unwrap();
        Self { dir, backup }
    }

    fn options(&self, member: u64) -> RestoreOptions {
        RestoreOptions {
            backup: self.backup.clone(),
            data_dir: self.dir.path().join(member.to_string()),
            cluster_id: "c".into(),
            member,
            initial_members: BTreeMap::new(),
            new_members: false,
            attempt: 1,
        }
    }
}

#[test]
fn a_backup_contains_its_header_and_state() {
    let test = TestBackup::new();
    let contents = check(&test.backup).unwrap();
    assert_eq!((contents.header, contents.model), (header(&model()), model()));
    assert_eq!(contents.bytes, fs::metadata(&test.backup).unwrap().len());
}

#[test]
fn errors_name_the_damaged_or_truncated_section() {
    let test = TestBackup::new();
    let model = model();
    let (good, ends) = encode_backup(&header(&model), &model);
    let bad = test.dir.path().join("bad.backup");
    let section_at = |at: usize| ends.iter().find(|(_, end)| at < *end).unwrap().0.clone();
    // Damage each byte near the ends of sections, where the lengths and checksums are, and a sample of the others.
    let is_near_end = |at: usize| at < 64 || ends.iter().any(|(_, end)| end.abs_diff(at) < 48);
    for at in (0..good.len()).filter(|&at| at % 41 == 0 || is_near_end(at)) {
        let mut bytes = good.clone();
        bytes[at] ^= 0x10;
        fs::write(&bad, &bytes).unwrap();
        let error = check(&bad).unwrap_err();
        let text = error.to_string();
        match error {
            BackupError::NotABackup(_) => assert!(at < 8, "byte {at}"),
            BackupError::Damaged { .. } | BackupError::Truncated { .. } => {
                assert!(at >= 8 && text.contains(&section_at(at)), "byte {at}: {text}");
            }
            other => panic!("byte {at}: {other}"),
        }
        fs::write(&bad, &good[..at]).unwrap();
        let text = check(&bad).unwrap_err().to_string();
        let named = at < 8 && text.contains("is not a backup")
            || at >= 8 && text.contains(&format!("is truncated in {}", section_at(at)));
        assert!(named, "cut at {at}: {text}");
    }
    fs::write(&bad, [good.as_slice(), b"more"].concat()).unwrap();
    let text = check(&bad).unwrap_err().to_string();
    assert!(
        text.ends_with("is damaged in the final checksum: 4 bytes follow it"),
        "{text}"
    );
}

#[test]
fn incomplete_backups_and_backups_of_later_builds_are_rejected() {
    let test = TestBackup::new();
    let (full, mut later) = (model(), model());
    later.format = mosec_scheduler::state::Format(99);
    let mut incomplete = header(&full);
    incomplete.bundles.retain(|id| *id != bundle(2).0);
    fs::write(&test.backup, encode_backup(&incomplete, &full).0).unwrap();
    let text = check(&test.backup).unwrap_err().to_string();
    let expected = format!(
        "the state needs bundle {}, which is not listed",
        bundle(2).0.short()
    );
    assert!(text.ends_with(&expected), "{text}");
    let next = Header {
        layout: 2,
        ..header(&full)
    };
    fs::write(&test.backup, encode_backup(&next, &full).0).unwrap();
    let text = check(&test.backup).unwrap_err().to_string();
    assert!(
        text.contains("has layout 2, but this build reads only layout 1"),
        "{text}"
    );
    fs::write(&test.backup, encode_backup(&header(&later), &later).0).unwrap();
    let error = anyhow::Error::from(check(&test.backup).unwrap_err());
    assert!(
        format!("{error:#}").contains("the cluster is at format 99"),
        "{error:#}"
    );
}

#[test]
fn missing_code_is_reported_with_the_revisions_that_need_it() {
    let test = TestBackup::new();
    let mut model = model();
    deploy(&mut model, 11, "p", Some(bundle(3).0));
    let missing = |model: &Model| {
        fs::write(&test.backup, encode_backup(&header(model), model).0).unwrap();
        let missing = check(&test.backup).unwrap().missing;
        let summary = |missing: &super::MissingBundle| (missing.to_string(), missing.needed_by.len());
        missing.iter().map(summary).collect::<Vec<_>>()
    };
    assert_eq!(
        missing(&model),
        [(
            "the code of p 11 is missing (needed to run p 11): no member has it".into(),
            1
        )]
    );
    // Members can be restored without that code.
    let options = test.options(1);
    let contents = restore(&options).unwrap();
    assert_eq!(contents.missing.len(), 1);
    assert_eq!(fs::read_dir(options.data_dir.join("bundles")).unwrap().count(), 2);
    // Revision 15 replaces revision 11, so the missing code is only needed for a rollback.
    deploy(&mut model, 15, "p", Some(bundle(1).0));
    assert_eq!(
        missing(&model),
        [("the code of p 11 is missing: no member has it".into(), 0)]
    );
}

/// Opens a data directory like a member that starts. Returns its vote, its last log id and its state.
async fn open_member(dir: &Path, member: u64) -> (crate::raft::Vote, crate::raft::LogId, Model) {
    let owner = Owner {
        cluster_id: "c".into(),
        member,
    };
    let kv = SledKv::open(&dir.join("log"), std::time::Duration::from_secs(10)).unwrap();
    let mut log = LogStore::open(std::sync::Arc::new(kv), &owner).unwrap();
    assert!(
        !log.is_catching_up(),
        "the member must not wait for data from others"
    );
    let state = log.get_log_state().await.unwrap();
    let snapshots = SnapshotDir::open(&dir.join("snapshots")).unwrap();
    let (mut machine, model) = StateMachine::open(Snapshots::Dir(snapshots)).unwrap();
    let (applied, membership) = machine.applied_state().await.unwrap();
    assert_eq!(state.last_log_id, state.last_purged_log_id);
    assert_eq!(applied, state.last_log_id);
    assert_eq!(membership.voter_ids().collect::<Vec<_>>(), [1, 2, 3]);
    let vote = log.read_vote().await.unwrap().unwrap();
    let model = Model::clone(&model.borrow());
    (vote, applied.unwrap(), model)
}

#[tokio::test]
async fn restored_members_agree_and_use_higher_versions_than_before() {
    let test = TestBackup::new();
    let mut found = Vec::new();
    for member in 1..=3 {
        let options = test.options(member);
        restore(&options).unwrap();
        found.push(open_member(&options.data_dir, member).await);
        assert!(!options.data_dir.join(UNFINISHED_MARKER).exists());
        for (id, bytes) in [bundle(1), bundle(2)] {
            let stored = fs::read(options.data_dir.join("bundles").join(id.to_string())).unwrap();
            assert_eq!(stored, bytes);
        }
    }
    assert!(found.iter().all(|other| *other == found[0]));
    let (vote, id, model) = &found[0];
    assert!(id.index > 100_000_000 && id.leader_id.term > 100_000_000);
    assert_eq!((vote.leader_id.term, vote.committed), (id.leader_id.term, false));
    // Gateways and agents may know versions from after the backup, so the restored version must be higher.
    assert_eq!(model.version, id.index);
    let expected = Model {
        version: id.index,
        audit: model.audit.clone(),
        ..self::model()
    };
    assert_eq!(*model, expected);
    let last = model.audit.entries().last().unwrap();
    assert_eq!(last.action, "restore a backup taken at this time");
    // A second restore must not reuse versions that members used after the first one.
    let again = RestoreOptions {
        attempt: 2,
        data_dir: test.dir.path().join("again"),
        ..test.options(1)
    };
    restore(&again).unwrap();
    let (_, later, _) = open_member(&again.data_dir, 1).await;
    assert_eq!(later.index, id.index + 100_000_000);
}

#[tokio::test]
async fn an_interrupted_restore_starts_over() {
    let test = TestBackup::new();
    let options = test.options(1);
    for leftover in ["log", "snapshots", "bundles"] {
        fs::create_dir_all(options.data_dir.join(leftover)).unwrap();
        fs::write(options.data_dir.join(leftover).join("half"), b"x").unwrap();
    }
    let error = restore(&options).unwrap_err();
    assert!(matches!(error, RestoreError::NotEmpty { .. }), "{error}");
    fs::write(options.data_dir.join(UNFINISHED_MARKER), b"").unwrap();
    restore(&options).unwrap();
    open_member(&options.data_dir, 1).await;
    assert!(!options.data_dir.join("bundles/half").exists());
    // A finished restore is not repeated.
    let error = restore(&options).unwrap_err().to_string();
    assert!(error.contains("is not empty: it contains \"bundles\""), "{error}");
}

#[test]
fn invalid_restores_write_nothing() {
    let test = TestBackup::new();
    let good = test.options(2);
    let error = |options: &RestoreOptions| restore(options).unwrap_err().to_string();
    let other = RestoreOptions {
        cluster_id: "d".into(),
        ..good.clone()
    };
    assert_eq!(error(&other), "the backup is from cluster \"c\", not from \"d\"");
    let not_a_member = RestoreOptions {
        member: 4,
        ..good.clone()
    };
    let all = "1=host-1:7400,2=host-2:7400,3=host-3:7400";
    assert_eq!(
        error(&not_a_member),
        format!("member 4 is not one of the members {all}")
    );
    // `--initial-members` is outdated: it still lists member 4, which member 3 has replaced.
    let outdated = RestoreOptions {
        initial_members: [1, 2, 4].map(|id| (id, format!("host-{id}:7400"))).into(),
        ..good.clone()
    };
    assert_eq!(
        error(&outdated),
        format!(
            "the backup has the members {all}, but --initial-members has 1=host-1:7400,2=host-2:7400,4=host-4:7400: leave out --initial-members, or add --new-members"
        )
    );
    let without_file = RestoreOptions {
        backup: test.dir.path().join("none"),
        ..good.clone()
    };
    assert!(error(&without_file).ends_with("none could not be read"));
    assert!(!good.data_dir.exists());
    fs::create_dir_all(good.data_dir.join("lost+found")).unwrap();
    restore(&good).unwrap();
    let same = RestoreOptions {
        initial_members: members(),
        data_dir: test.dir.path().join("same"),
        ..good.clone()
    };
    restore(&same).unwrap();
    let alone = RestoreOptions {
        initial_members: BTreeMap::from([(2, "elsewhere:7400".into())]),
        new_members: true,
        data_dir: test.dir.path().join("alone"),
        ..good
    };
    assert_eq!(alone.check().unwrap().members, alone.initial_members);
    restore(&alone).unwrap();
}

#[test]
fn a_backup_without_members_needs_initial_members() {
    let test = TestBackup::new();
    let (model, mut options) = (model(), test.options(1));
    let without_members = Header {
        members: BTreeMap::new(),
        ..header(&model)
    };
    fs::write(&test.backup, encode_backup(&without_members, &model).0).unwrap();
    assert!(matches!(restore(&options), Err(RestoreError::NoMembers)));
    options.initial_members = members();
    restore(&options).unwrap();
}
