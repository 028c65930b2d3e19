use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use futures_util::FutureExt as _;
use mosec_types::spec::SecretUse;
use mosec_types::topology::Placement;
use mosec_types::{ClusterHistory, HistoryId, ReplicaId, StageIndex, StageKey, Topology};
use proptest::prelude::*;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::watch;

use super::saved::{SavedSecrets, Values};
use super::*;

const VALUE: &str = "made-up-value";

fn masked(value: &str, text: &str) -> String {
    Mask::new([value.as_bytes()]).text(text.to_owned())
}

/// Returns what a reader with this mask gets from a stream of these parts.
fn read_masked(mask: &Mask, parts: &[&[u8]]) -> Vec<u8> {
    let mut stream: Box<dyn AsyncRead + Unpin> = Box::new(tokio::io::empty());
    for part in parts {
        stream = Box::new(stream.chain(*part));
    }
    let mut output = Vec::new();
    let result = mask.reader(stream).read_to_end(&mut output).now_or_never();
    result.unwrap().unwrap();
    output
}

#[test]
fn the_usual_encodings_are_masked() {
    // Python has printed these for the value.
    let value = "pä ss/\"w'\\d";
    for form in [
        value,
        "p%C3%A4%20ss%2F%22w%27%5Cd",
        "p%C3%A4%20ss/%22w%27%5Cd",
        "p%C3%A4+ss%2F%22w%27%5Cd",
        r#"p\u00e4 ss/\"w'\\d"#,
        r#"pä ss/\"w'\\d"#,
        r#"pä ss/"w\'\\d"#,
        r#"p\xc3\xa4 ss/"w\'\\d"#,
        r#"p\u00e4 ss/\"w\\'\\\\d"#,
        "70c3a42073732f2277275c64",
    ] {
        assert_eq!(masked(value, &format!("<{form}>")), "<***>", "{form}");
    }
}

#[test]
fn credentials_inside_a_value_are_masked_and_the_rest_stays_readable() {
    let key_file = "{\n  \"type\": \"account\",\n  \"private_key\": \"first-line\\nsecond-line\\n\"\n}\n";
    for (value, text, expected) in [
        (
            "https://ci:p%40ssword@host/x",
            "ci p@ssword p%40ssword https://host/x",
            "ci *** *** https://host/x",
        ),
        ("https://only-a-token@host", "only-a-token", "***"),
        (
            "https://a-very-long-user-token:x@host",
            "a-very-long-user-token",
            "***",
        ),
        ("https://host/a.whl?v=1&sig=abcdef", "abcdef", "***"),
        (
            "machine host login robot password hunter2",
            "robot hunter2",
            "robot ***",
        ),
        ("[default]\r\nsecret_access_key = abc/def\r\n", "abc/def", "***"),
        ("with-a-line-feed\n", "with-a-line-feed.", "***."),
        (key_file, "{ account second-line }", "{ account *** }"),
        (key_file, key_file, "***\n"),
        ("short", "short", "short"),
    ] {
        assert_eq!(masked(value, text), expected, "{value}");
    }
}

#[test]
fn overlapping_values_leave_no_rest() {
    let mask = Mask::new(["abcdefgh", "efghijkl", "abcdef"].map(str::as_bytes));
    assert_eq!(mask.bytes(b"<abcdefghijkl> <abcdefg>"), b"<***> <***g>");
}

#[test]
fn a_stream_delays_only_the_beginning_of_a_value() {
    let mask = Mask::new([VALUE.as_bytes()]);
    let (mut writer, reader) = tokio::io::duplex(64);
    let written = tokio::io::AsyncWriteExt::write_all(&mut writer, b"(Pdb) made-").now_or_never();
    written.unwrap().unwrap();
    let mut output = Vec::new();
    mask.reader(reader).read_buf(&mut output).now_or_never();
    assert_eq!(output, b"(Pdb) ");
    assert_eq!(read_masked(&mask, &[b"killed: made-up-v"]), b"killed: ***");
    assert_eq!(read_masked(&mask, &[b"it is ma"]), b"it is ma");
}

proptest! {
    #[test]
    fn the_output_does_not_depend_on_the_size_of_reads(
        values in prop::collection::vec("[ab]{6,8}", 1..4),
        text in "[ab\n]{0,80}",
        size in 1usize..12,
    ) {
        let (mask, text) = (Mask::new(values.iter().map(String::as_bytes)), text + ".");
        let output = read_masked(&mask, &Vec::from_iter(text.as_bytes().chunks(size)));
        prop_assert_eq!(&output, &mask.bytes(text.as_bytes()));
        let output = String::from_utf8(output).unwrap();
        prop_assert!(!values.iter().any(|value| output.contains(value)));
    }

    #[test]
    fn base64_is_masked_at_any_position(before: Vec<u8>, value in "[!-~]{6,90}", after: Vec<u8>) {
        for alphabet in [STANDARD, URL_SAFE] {
            let text = alphabet.encode([&before, value.as_bytes(), &after].concat());
            // A character at each end may also depend on the other bytes.
            let max_rest = text.len() - value.len() * 4 / 3 + 2;
            prop_assert!(masked(&value, &text).replace("***", "").len() <= max_rest);
        }
    }
}

fn values(value: &str) -> Values {
    [("hf".parse().unwrap(), value.into())].into()
}

fn uses(as_file: bool) -> BTreeMap<String, SecretUse> {
    let name = "hf".parse().unwrap();
    [("TOKEN".into(), SecretUse { name, as_file })].into()
}

fn count_entries(dir: &Path) -> usize {
    fs::read_dir(dir).map_or(0, Iterator::count)
}

#[test]
fn a_saved_file_is_only_valid_with_its_key_name_and_content() {
    let dir = tempfile::tempdir().unwrap();
    let open = |key: &[u8]| SavedSecrets::new(dir.path(), &NodeKey::new(key));
    open(b"key").write("a", &values(VALUE)).unwrap();
    assert_eq!(open(b"key").read("a"), Some(values(VALUE)));
    assert_eq!(open(b"other").read("a"), None);
    let valid = fs::read(dir.path().join("secrets/a")).unwrap();
    fs::write(dir.path().join("secrets/b"), &valid).unwrap();
    assert_eq!(open(b"key").read("b"), None);
    for at in 0..valid.len() {
        let mut changed = valid.clone();
        changed[at] ^= 1;
        for damaged in [&changed, &valid[..at]] {
            fs::write(dir.path().join("secrets/a"), damaged).unwrap();
            assert_eq!(open(b"key").read("a"), None, "byte {at}");
        }
    }
}

/// Returns a topology of this history whose first stage has a secret and a replica.
fn topology(history: u64) -> Topology {
    let mut topology = crate::fixtures::topology();
    topology.deployments[0].placements = vec![Placement {
        stage: StageIndex(0),
        replica: ReplicaId(1),
        node: "here".parse().unwrap(),
        gpus: Vec::new(),
        rank: None,
    }];
    topology.history = HistoryId::new(history).map(ClusterHistory::new);
    Arc::make_mut(&mut topology.deployments[0].spec).stages[0].secrets = uses(false);
    topology
}

/// Opens a store whose control plane has this value, or is unavailable.
fn open_store(dir: &Path, value: Option<&'static str>) -> SecretStore {
    let result = move || value.map(values).ok_or(SecretError::Unavailable("down".into()));
    let fetch = Arc::new(move |_| std::future::ready(result()).boxed());
    SecretStore::open(fetch, NodeKey::new(b"key"), Some(dir), FilesRoot::below(dir))
}

#[tokio::test]
async fn values_survive_a_restart_and_a_new_history_until_they_are_unused() {
    let dir = tempfile::tempdir().unwrap();
    let node = topology(1).deployments[0].placements[0].node.clone();
    // Without a sender, the task ends after this topology.
    let sync = |value, topology| {
        let (_, topology) = watch::channel(Arc::new(topology));
        open_store(dir.path(), value).sync_with_topology(node.clone(), topology)
    };
    let get_offline = async |topology: Topology| {
        let deployment = &topology.deployments[0];
        let (revision, stage) = (deployment.revision, StageIndex(0));
        let store = open_store(dir.path(), None);
        let secrets = store.get(&deployment.spec, StageKey { revision, stage }).await;
        secrets.ok().map(|secrets| secrets.values())
    };
    sync(Some(VALUE), topology(1)).await;
    sync(None, Topology::default()).await;
    assert_eq!(get_offline(topology(1)).await, Some(values(VALUE)));
    sync(None, topology(2)).await;
    assert_eq!(get_offline(topology(2)).await, Some(values(VALUE)));
    let mut moved = topology(2);
    moved.deployments[0].placements[0].node = "other".parse().unwrap();
    sync(Some(VALUE), moved).await;
    assert_eq!(count_entries(&dir.path().join("secrets")), 0);
}

#[tokio::test]
async fn replicas_that_wait_together_share_one_failure() {
    let dir = tempfile::tempdir().unwrap();
    let results = vec![Ok(values(VALUE)), Err(SecretError::Unavailable("down".into()))];
    let results = parking_lot::Mutex::new(results);
    let fetch = Arc::new(move |_| {
        let result = results.lock().pop().unwrap();
        tokio::task::yield_now().map(|()| result).boxed()
    });
    let store = SecretStore::open(fetch, NodeKey::new(b"key"), None, FilesRoot::below(dir.path()));
    let deployment = &topology(1).deployments[0];
    let (revision, stage) = (deployment.revision, StageIndex(0));
    let gets = async || {
        store
            .get(&deployment.spec, StageKey { revision, stage })
            .await
            .is_ok()
    };
    assert_eq!(tokio::join!(gets(), gets()), (false, false));
    assert!(gets().await && gets().await);
}

#[test]
fn only_a_file_can_hold_a_null_byte() {
    let dir = tempfile::tempdir().unwrap();
    let new = |as_file, values| {
        StageSecrets::new(
            uses(as_file),
            values,
            NodeKey::new(b"key"),
            FilesRoot::below(dir.path()),
        )
    };
    assert!(matches!(
        new(false, values("a\0b")),
        Err(SecretError::NullByte { .. })
    ));
    assert!(matches!(new(true, Values::new()), Err(SecretError::Missing(_))));
    let process = new(true, values("a\0b")).unwrap().for_process().unwrap();
    let file = process.dir().unwrap().join("hf");
    assert_eq!(fs::read(&file).unwrap(), b"a\0b");
    let modes = file
        .ancestors()
        .map(|path| fs::metadata(path).unwrap().permissions().mode() & 0o777);
    assert_eq!(Vec::from_iter(modes.take(3)), [0o400, 0o700, 0o700]);
    drop(process);
    assert_eq!(count_entries(dir.path()), 0);
}

#[test]
fn a_new_agent_removes_only_the_files_of_crashed_ones() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let running = FilesRoot::below(dir.path()).create_dir().unwrap();
    let crashed = dir.path().join("mosec-secrets-1");
    fs::create_dir_all(crashed.join("replica")).unwrap();
    fs::set_permissions(&crashed, fs::Permissions::from_mode(0o700)).unwrap();
    fs::write(other.path().join("file"), "").unwrap();
    symlink(other.path(), dir.path().join("mosec-secrets-2")).unwrap();
    let root = FilesRoot::below(dir.path());
    assert!(!crashed.exists() && running.path().exists() && other.path().join("file").exists());
    symlink(other.path(), root.path()).unwrap();
    assert!(root.create_dir().is_err(), "a link has taken the name");
}
