use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::UnixListener;

use proptest::prelude::*;
use tempfile::TempDir;

use super::*;
use crate::limits::DEFAULT_MAX_BYTES;
use crate::unpack::unpack;

/// Creates a directory with these files.
pub(crate) fn dir_with(files: &[(&str, &str)]) -> TempDir {
    let root = tempfile::tempdir().unwrap();
    for (path, content) in files {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    root
}

pub(crate) fn bundled_paths(root: &Path) -> Vec<String> {
    let entries = select::select(root).unwrap().entries;
    entries.keys().map(|path| path.display().to_string()).collect()
}

fn pack_error(root: &Path) -> PackError {
    pack(root, DEFAULT_MAX_BYTES).unwrap_err()
}

fn pack_dir(root: &Path) -> Packed {
    pack(root, DEFAULT_MAX_BYTES).unwrap()
}

#[test]
fn ignored_generated_and_secret_files_are_excluded() {
    let root = dir_with(&[
        ("server.py", ""),
        ("pkg/__init__.py", ""),
        ("pkg/__pycache__/x.cpython-311.pyc", ""),
        ("old.pyc", ""),
        (".git/HEAD", ""),
        (".venv/pyvenv.cfg", ""),
        (".venv/bin/tool", ""),
        (".hidden", ""),
        ("data/large.bin", ""),
        ("data/small.bin", ""),
        ("secret.env", ""),
        ("operator/ca.pem", ""),
        ("operator/cert.pem", ""),
        ("operator/key.pem", ""),
        ("ca/ca-key.pem", ""),
        (".gitignore", "*.env\n"),
        (".mosecignore", "data/*\n!data/small.bin\n"),
    ]);
    let expected = [
        ".gitignore",
        ".hidden",
        ".mosecignore",
        "data",
        "data/small.bin",
        "pkg",
        "pkg/__init__.py",
        "server.py",
    ];
    assert_eq!(bundled_paths(root.path()), expected);
}

/// Returns a text as programs on Windows save it.
fn windows_forms(text: &str) -> [Vec<u8>; 3] {
    let text = text.replace('\n', "\r\n");
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let appended = [b"# first line\n".to_vec(), utf16(&text)].concat();
    [
        format!("\u{feff}{text}").into(),
        utf16(&format!("\u{feff}{text}")),
        appended,
    ]
}

#[test]
fn ignore_files_apply_in_every_encoding() {
    for name in [".gitignore", ".mosecignore"] {
        let latin = b"# caf\xE9\n*.log\n.env\n".to_vec();
        for content in windows_forms("*.log\n.env\n").into_iter().chain([latin]) {
            let root = dir_with(&[
                (".git/HEAD", ""),
                ("app/a.log", ""),
                ("app/.env", ""),
                ("app/b.py", ""),
            ]);
            fs::write(root.path().join(name), content).unwrap();
            assert_eq!(bundled_paths(root.path()), [name, "app", "app/b.py"]);
            assert_eq!(bundled_paths(&root.path().join("app")), ["b.py"]);
        }
        let root = dir_with(&[("données/a", "")]);
        fs::write(root.path().join(name), b"a\ndonn\xE9es/\n").unwrap();
        assert_eq!(bundled_paths(root.path()), [name]);
        fs::write(root.path().join(name), b"a\nb\0\0\0").unwrap();
        assert!(matches!(pack_error(root.path()), PackError::Io { .. }));
    }
}

#[test]
fn a_link_into_a_repository_does_not_apply_its_gitignore() {
    let root = dir_with(&[
        ("repo/.git/HEAD", ""),
        ("repo/.gitignore", "*.onnx"),
        ("repo/build/m.onnx", ""),
    ]);
    symlink("repo/build", root.path().join("current")).unwrap();
    assert_eq!(bundled_paths(&root.path().join("current")), ["m.onnx"]);
}

#[test]
fn a_private_key_is_found_in_every_encoding() {
    let archive = b"a.pem\0\0\0\n-----BEGIN PRIVATE KEY-----\n".to_vec();
    for content in windows_forms("-----BEGIN PRIVATE KEY-----\nMIIE\n")
        .into_iter()
        .chain([archive])
    {
        let root = dir_with(&[]);
        fs::write(root.path().join("a.pem"), content).unwrap();
        assert!(matches!(pack_error(root.path()), PackError::PrivateKey(_)));
    }
}

#[test]
fn a_private_key_is_packed_only_on_purpose() {
    let begin = |label: &str| format!("-----BEGIN {label}-----\r\nMIIE\r\n");
    for (content, patterns, files) in [
        (begin("PRIVATE KEY"), "", None),
        (begin("OPENSSH PRIVATE KEY"), "", None),
        (begin("CERTIFICATE") + &begin("RSA PRIVATE KEY"), "", None),
        (begin("PRIVATE KEY"), "!other.pem", None),
        (begin("PRIVATE KEY"), "/tls/a.pem", Some(1)),
        (begin("PRIVATE KEY"), "!/tls/a.pem", Some(2)),
        (begin("PRIVATE KEY"), "!*.pem", Some(2)),
        (begin("CERTIFICATE") + &begin("PUBLIC KEY"), "", Some(2)),
        (format!("start = '{}'", begin("PRIVATE KEY")), "", Some(2)),
    ] {
        let root = dir_with(&[("tls/a.pem", &content), (".mosecignore", patterns)]);
        let packed = pack(root.path(), DEFAULT_MAX_BYTES);
        assert_eq!(
            packed.as_ref().ok().map(|packed| packed.files),
            files,
            "{content} {patterns}"
        );
        if let Err(error) = packed {
            let text = error.to_string();
            assert!(
                text.contains("`/tls/a.pem`") && text.contains("`!/tls/a.pem`"),
                "{text}"
            );
        }
    }
}

#[test]
fn mosecignore_overrides_gitignore() {
    let root = dir_with(&[
        ("weights.bin", ""),
        ("other.bin", ""),
        ("models/one", ""),
        (".gitignore", "*.bin\nmodels/\n"),
        (".mosecignore", "!weights.bin\n!models/\n"),
    ]);
    let expected = [
        ".gitignore",
        ".mosecignore",
        "models",
        "models/one",
        "weights.bin",
    ];
    assert_eq!(bundled_paths(root.path()), expected);
}

#[test]
fn gitignore_of_parent_directories_applies_only_in_a_repository() {
    let root = dir_with(&[
        (".gitignore", "*.env\n"),
        ("service/a.py", ""),
        ("service/b.env", ""),
    ]);
    let service = root.path().join("service");
    assert_eq!(bundled_paths(&service), ["a.py", "b.env"]);
    fs::create_dir(root.path().join(".git")).unwrap();
    assert_eq!(bundled_paths(&service), ["a.py"]);
}

#[test]
fn the_same_content_gives_the_same_bundle() {
    let files = [("b/two.py", "2"), ("a.py", "1")];
    let (one, other) = (dir_with(&files), dir_with(&[files[1], files[0]]));
    let set_mode =
        |mode| fs::set_permissions(other.path().join("a.py"), fs::Permissions::from_mode(mode)).unwrap();
    set_mode(0o600);
    let ids = || (pack_dir(one.path()).id, pack_dir(other.path()).id);
    let (first, second) = ids();
    assert_eq!(
        first, second,
        "the order of files, their times and the permissions of other users must not matter"
    );
    set_mode(0o700);
    assert_ne!(ids().0, ids().1, "the executable bit must matter");
    set_mode(0o600);
    fs::write(other.path().join("a.py"), "3").unwrap();
    assert_ne!(ids().0, ids().1);
}

#[test]
fn unsupported_files_are_reported() {
    let root = dir_with(&[("a.py", "")]);
    let link = root.path().join("models");
    symlink("/srv/models", &link).unwrap();
    let error = pack_error(root.path()).to_string();
    assert_eq!(
        error,
        "the link models points outside the directory, to /srv/models"
    );
    fs::remove_file(&link).unwrap();
    let _socket = UnixListener::bind(root.path().join("s")).unwrap();
    let error = pack_error(root.path()).to_string();
    assert!(error.contains("/s is a socket"), "{error}");
    let error = pack_error(&root.path().join("a.py")).to_string();
    assert!(error.ends_with("a.py is not a directory"), "{error}");
}

#[test]
fn an_invalid_pattern_is_an_error() {
    let root = dir_with(&[("a.py", ""), (".mosecignore", "{broken\n")]);
    assert!(matches!(pack_error(root.path()), PackError::Pattern { .. }));
}

#[test]
fn errors_about_the_size_list_the_largest_files() {
    // Random text that does not compress well.
    let noise = |bytes: usize| -> String {
        let mut state = bytes as u64;
        let mut next = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            char::from(32 + (state >> 58) as u8)
        };
        (0..bytes).map(|_| next()).collect()
    };
    let files: Vec<_> = (1..=7).map(|n| (format!("{n}.bin"), noise(n * 10_000))).collect();
    let files: Vec<_> = files
        .iter()
        .map(|(path, text)| (path.as_str(), text.as_str()))
        .collect();
    let root = dir_with(&files);
    let error = pack(root.path(), 100_000).unwrap_err().to_string();
    let largest = "its largest files are 7.bin (68.4 KiB), 6.bin (58.6 KiB), 5.bin (48.8 KiB), 4.bin (39.1 KiB), 3.bin (29.3 KiB)";
    assert!(
        error.contains("larger than 97.7 KiB compressed") && error.contains(largest),
        "{error}"
    );
    assert!(
        error.contains(".mosecignore") && !error.contains("2.bin"),
        "{error}"
    );
    for limit in 0..600 {
        let small = dir_with(&[("a", "b")]);
        match pack(small.path(), limit) {
            Ok(packed) => assert!(packed.bytes.len() as u64 <= limit),
            Err(error) => assert!(matches!(error, PackError::TooLarge { .. }), "{error}"),
        }
    }
}

/// Generates files as path, content and executable bit. Some paths conflict: `a` is a file, but `a/b` also exists.
fn random_files() -> impl Strategy<Value = Vec<(String, Vec<u8>, bool)>> {
    let name = "[a-c]{1,2}|[x-z ä.-]{1,3}x|n{100}";
    let path = prop::collection::vec(name, 1..4).prop_map(|parts| parts.join("/"));
    let file = (path, prop::collection::vec(any::<u8>(), 0..200), any::<bool>());
    prop::collection::vec(file, 0..12)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn packed_directories_unpack_unchanged(files in random_files(), links in prop::collection::vec("[a-c]{1,2}", 0..3)) {
        let root = tempfile::tempdir().unwrap();
        for (path, content, executable) in files {
            let path = root.path().join(path);
            // Skips files whose parent directory already exists as a file.
            if fs::create_dir_all(path.parent().unwrap()).is_ok() && fs::write(&path, content).is_ok() {
                let mode = if executable { 0o755 } else { 0o644 };
                fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            }
        }
        for (number, target) in links.iter().enumerate() {
            symlink(target, root.path().join(format!("link-{number}"))).unwrap();
        }
        let packed = pack_dir(root.path());
        let out = tempfile::tempdir().unwrap();
        let to = out.path().join("dir");
        unpack(&packed.bytes, &packed.id, &to, packed.unpacked_bytes).unwrap();
        prop_assert_eq!(select::select(root.path()).unwrap().entries, select::select(&to).unwrap().entries);
        prop_assert_eq!(super::pack(&to, DEFAULT_MAX_BYTES).unwrap().id, packed.id, "the bundle must be identical");
        prop_assert_eq!(fs::read_dir(out.path()).unwrap().count(), 1, "no temporary files may remain");
    }
}
