use proptest::prelude::*;
use tar::{Builder, Header};
use tempfile::TempDir;

use super::*;

/// Builds malicious archives that `pack` would never create.
struct MaliciousArchive(Builder<Vec<u8>>);

impl MaliciousArchive {
    fn new() -> Self {
        Self(Builder::new(Vec::new()))
    }

    fn header(kind: EntryType, path: &str, bytes: u64) -> Header {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(0o4777);
        header.set_size(bytes);
        // Bypasses the checks of `set_path`.
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header
    }

    fn file(mut self, path: &str, content: &str) -> Self {
        let mut header = Self::header(EntryType::Regular, path, content.len() as u64);
        header.set_cksum();
        self.0.append(&header, content.as_bytes()).unwrap();
        self
    }

    fn entry(mut self, kind: EntryType, path: &str, target: &str) -> Self {
        let mut header = Self::header(kind, path, 0);
        header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
        header.set_cksum();
        self.0.append(&header, io::empty()).unwrap();
        self
    }

    fn dir(self, path: &str) -> Self {
        self.entry(EntryType::Directory, path, "")
    }

    fn link(self, path: &str, target: &str) -> Self {
        self.entry(EntryType::Symlink, path, target)
    }

    fn bytes(self) -> Vec<u8> {
        zstd::encode_all(&*self.0.into_inner().unwrap(), 1).unwrap()
    }
}

/// Unpacks into a new directory, and checks that a failure leaves no files behind.
fn try_unpack(bytes: &[u8], max_bytes: u64) -> (TempDir, Result<(), UnpackError>) {
    let out = tempfile::tempdir().unwrap();
    let inner = out.path().join("inner");
    fs::create_dir(&inner).unwrap();
    let result = unpack(bytes, &id_of(bytes), &inner.join("to"), max_bytes);
    let entries = fs::read_dir(&inner).unwrap().count();
    assert_eq!(entries, usize::from(result.is_ok()), "{result:?}");
    assert_eq!(
        fs::read_dir(out.path()).unwrap().count(),
        1,
        "no file may be written outside the target's parent"
    );
    (out, result)
}

fn unpack_error(archive: MaliciousArchive) -> UnpackError {
    try_unpack(&archive.bytes(), 1 << 20).1.unwrap_err()
}

#[test]
fn paths_outside_the_directory_are_rejected() {
    for path in ["../x", "/tmp/x", "a/../../x", "a/..", "."] {
        let archive = MaliciousArchive::new().dir("a").file(path, "no");
        let error = unpack_error(archive);
        assert!(matches!(error, UnpackError::Outside { .. }), "{path}: {error}");
    }
}

#[test]
fn links_that_point_outside_are_rejected() {
    for target in ["/etc", "..", "../../x", "a/../.."] {
        let archive = MaliciousArchive::new().dir("a").link("link", target);
        let error = unpack_error(archive);
        assert!(matches!(error, UnpackError::LinkOutside(_)), "{target}: {error}");
    }
    let link_through_link = MaliciousArchive::new()
        .dir("a")
        .link("a/up", "..")
        .link("x", "a/up/../secret");
    assert!(matches!(
        unpack_error(link_through_link),
        UnpackError::LinkOutside(_)
    ));
}

#[test]
fn nothing_is_written_through_a_link_or_over_another_entry() {
    let through_link = MaliciousArchive::new().link("link", "/tmp").file("link/x", "no");
    let over_link = MaliciousArchive::new().link("x", "y").file("x", "no");
    let twice = MaliciousArchive::new().file("x", "1").file("./x", "2");
    let no_parent = MaliciousArchive::new().file("no/directory", "");
    let file_as_directory = MaliciousArchive::new().file("x", "").file("x/y", "");
    for archive in [through_link, over_link, twice, no_parent, file_as_directory] {
        let error = unpack_error(archive);
        assert!(matches!(error, UnpackError::Misplaced { .. }), "{error}");
    }
}

#[test]
fn devices_and_hard_links_are_rejected() {
    for kind in [
        EntryType::Link,
        EntryType::Char,
        EntryType::Block,
        EntryType::Fifo,
    ] {
        let error = unpack_error(MaliciousArchive::new().entry(kind, "x", "/etc/passwd"));
        assert!(matches!(error, UnpackError::Special { .. }), "{kind:?}: {error}");
    }
}

#[test]
fn bundles_that_unpack_to_too_many_bytes_are_rejected() {
    let zeros = "0".repeat(1 << 20);
    let bomb = MaliciousArchive::new()
        .file("a", &zeros)
        .file("b", &zeros)
        .bytes();
    assert!(bomb.len() < 4096);
    let error = try_unpack(&bomb, (2 << 20) - 1).1.unwrap_err();
    assert!(matches!(error, UnpackError::TooLarge { .. }), "{error}");
    assert!(try_unpack(&bomb, 2 << 20).1.is_ok());
}

#[test]
fn setuid_setgid_and_sticky_bits_are_removed() {
    use std::os::unix::fs::PermissionsExt as _;
    let (out, result) = try_unpack(&MaliciousArchive::new().file("x", "1").bytes(), 1);
    result.unwrap();
    let mode = fs::metadata(out.path().join("inner/to/x"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o7000, 0, "{mode:o}");
}

#[test]
fn bytes_that_do_not_match_the_id_are_rejected() {
    let out = tempfile::tempdir().unwrap();
    let bytes = MaliciousArchive::new().file("x", "1").bytes();
    let error = unpack(&bytes, &id_of(b"other"), &out.path().join("to"), 1).unwrap_err();
    assert!(matches!(error, UnpackError::Hash { .. }), "{error}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn corrupt_bundles_are_unpacked_or_rejected(
        position in 0..2048usize,
        flipped_bits in 1..=255u8,
        cut_bytes in 0..2048usize,
        before_compression in any::<bool>(),
    ) {
        let corrupt = |bytes: &mut Vec<u8>| {
            let position = position % bytes.len();
            bytes[position] ^= flipped_bits;
            bytes.truncate(bytes.len() - cut_bytes % bytes.len());
        };
        let archive = MaliciousArchive::new()
            .dir("a")
            .file("a/file", "content")
            .link("link", "a/file");
        let mut tar = archive.0.into_inner().unwrap();
        if before_compression {
            corrupt(&mut tar);
        }
        let mut bytes = zstd::encode_all(&*tar, 1).unwrap();
        if !before_compression {
            corrupt(&mut bytes);
        }
        let _ = try_unpack(&bytes, 1 << 16);
    }
}
