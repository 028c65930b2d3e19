use std::path::PathBuf;
use std::sync::Arc;

use tempfile::TempDir;

use super::*;
use crate::raft::store::log_store::{LogStore, OpenError, Owner};
use crate::raft::store::memory_kv::MemoryKv;

#[test]
fn sled_and_memory_stores_behave_the_same() {
    let dir = tempfile::tempdir().unwrap();
    let sled = SledKv::open(dir.path(), Duration::ZERO).unwrap();
    for kv in [&sled as &dyn LogKv, &MemoryKv::default()] {
        assert_eq!(kv.last_entry().unwrap(), None);
        assert_eq!(kv.meta(MetaKey::Vote).unwrap(), None);
        let entries = (0..3000u64)
            .map(|index| Change::PutEntry(index, vec![index as u8; 4]))
            .collect();
        kv.write(entries).unwrap();
        kv.write(vec![
            Change::DropEntries(0..2500),
            Change::PutMeta(MetaKey::Vote, b"v".to_vec()),
        ])
        .unwrap();
        kv.write(vec![
            Change::DropEntries(2998..u64::MAX),
            Change::PutEntry(2998, b"new".to_vec()),
        ])
        .unwrap();
        kv.sync().unwrap();
        assert_eq!(kv.last_entry().unwrap(), Some((2998, b"new".to_vec())));
        assert_eq!(kv.meta(MetaKey::Vote).unwrap(), Some(b"v".to_vec()));
        let indexes = |range, max| {
            kv.entries(range, max)
                .unwrap()
                .iter()
                .map(|e| e.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(indexes(0..2503, usize::MAX), [2500, 2501, 2502]);
        assert_eq!(indexes(2500..2900, 8), [2500, 2501]);
        assert_eq!(
            indexes(2500..2900, 0),
            [2500],
            "the first entry is always returned, even if it is larger"
        );
        assert_eq!(indexes(9000..9001, 100), [0; 0]);
    }
}

#[test]
fn opening_waits_until_another_process_releases_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let first = SledKv::open(dir.path(), Duration::ZERO).unwrap();
    let error = SledKv::open(dir.path(), Duration::ZERO).map(drop).unwrap_err();
    assert!(matches!(error, KvError::InUse), "{error}");
    let path = dir.path().to_owned();
    let waiting = std::thread::spawn(move || SledKv::open(&path, Duration::from_secs(10)).map(drop));
    drop(first);
    waiting.join().unwrap().unwrap();
}

fn open(dir: &TempDir) -> Result<SledKv, KvError> {
    SledKv::open(dir.path(), Duration::from_secs(10))
}

fn indexes(kv: &SledKv) -> Vec<u64> {
    let entries = kv.entries(0..u64::MAX, usize::MAX).unwrap();
    entries.into_iter().map(|(index, _)| index).collect()
}

/// Returns a closed store with 12 synced entries, and its last blob.
fn store_with_blobs() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let kv = open(&dir).unwrap();
    for index in 0..12 {
        kv.write(vec![Change::PutEntry(index, vec![7; 50_000])]).unwrap();
        kv.sync().unwrap();
    }
    let blob = last_blob(&dir);
    (dir, blob)
}

fn last_blob(dir: &TempDir) -> PathBuf {
    let blobs = fs::read_dir(dir.path().join("blobs"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    // The names are positions in sled's log.
    let last = blobs.max_by_key(|path| (path.as_os_str().len(), path.clone()));
    last.expect("large entries are stored in blobs")
}

#[test]
fn lost_entries_are_an_error_until_the_user_accepts_the_loss() {
    for is_from_earlier_release in [false, true] {
        let (dir, blob) = store_with_blobs();
        fs::write(&blob, "").unwrap();
        if is_from_earlier_release {
            fs::remove_file(SyncedEnd::path(dir.path())).unwrap();
        }
        open(&dir).map(drop).unwrap_err();
        let Err(KvError::Damaged { evidence, .. }) = open(&dir) else {
            panic!("the second start should fail, too");
        };
        fs::remove_file(evidence).unwrap();
        assert!(indexes(&open(&dir).unwrap()).len() < 12);
    }
}

#[test]
fn an_intact_store_of_an_earlier_release_opens() {
    let (dir, _) = store_with_blobs();
    fs::remove_file(SyncedEnd::path(dir.path())).unwrap();
    assert_eq!(indexes(&open(&dir).unwrap()).len(), 12);
}

#[test]
fn deleted_entries_are_not_reported_as_lost() {
    for (range, remaining) in [
        (5..u64::MAX, 5),
        (0..u64::MAX, 0),
        (0..12, 0),
        (0..100, 0),
        (0..5, 7),
    ] {
        let (dir, _) = store_with_blobs();
        open(&dir)
            .unwrap()
            .write(vec![Change::DropEntries(range)])
            .unwrap();
        assert_eq!(indexes(&open(&dir).unwrap()).len(), remaining);
    }
}

#[test]
fn an_interrupted_deletion_leaves_no_gap() {
    let dir = tempfile::tempdir().unwrap();
    let kv = open(&dir).unwrap();
    let count = 3 * DROP_BATCH as u64;
    kv.write((0..count).map(|index| Change::PutEntry(index, vec![1])).collect())
        .unwrap();
    assert!(kv.drop_batch(10..u64::MAX).unwrap());
    assert!(indexes(&kv).into_iter().eq(0..count / 3 * 2));
    assert!(kv.drop_batch(0..count / 2).unwrap());
    assert!(indexes(&kv).into_iter().eq(count / 3..count / 3 * 2));
}

#[test]
fn a_store_opens_after_an_interrupted_start() {
    let (dir, _) = store_with_blobs();
    fs::write(
        dir.path().join("snap.00000000FFFFFFFF.generating"),
        "half of an index",
    )
    .unwrap();
    assert_eq!(indexes(&open(&dir).unwrap()).len(), 12);
}

/// Changes the entries as an earlier release does, which knows only sled's own files.
fn with_earlier_release(dir: &TempDir, change: impl FnOnce(&sled::Tree)) {
    let db = std::iter::repeat_with(|| open_db(dir.path())).find(|db| !matches!(db, Err(KvError::InUse)));
    let db = db.unwrap().unwrap();
    change(&db.open_tree("entries").unwrap());
    db.flush().unwrap();
}

#[test]
fn a_store_that_an_earlier_release_has_shortened_opens() {
    let (dir, _) = store_with_blobs();
    with_earlier_release(&dir, |entries| drop(entries.pop_max().unwrap()));
    assert_eq!(indexes(&open(&dir).unwrap()).len(), 11);
}

#[test]
fn lost_entries_of_an_earlier_release_are_an_error_after_a_second_upgrade() {
    let (dir, _) = store_with_blobs();
    with_earlier_release(&dir, |entries| {
        drop(entries.insert(12u64.to_be_bytes(), vec![7; 200_000]))
    });
    fs::write(last_blob(&dir), "").unwrap();
    assert!(matches!(open(&dir), Err(KvError::Damaged { .. })));
}

#[test]
fn a_missing_blob_is_an_error() {
    let (dir, blob) = store_with_blobs();
    fs::remove_file(blob).unwrap();
    // sled skips the blob. Depending on its content, the log then ends early or has a gap.
    let owner = Owner {
        cluster_id: "test".into(),
        member: 1,
    };
    let opened = open(&dir)
        .map_err(OpenError::from)
        .and_then(|kv| LogStore::open(Arc::new(kv), &owner));
    let error = opened.map(drop).unwrap_err().to_string();
    assert!(error.contains("restore a backup"), "{error}");
}
