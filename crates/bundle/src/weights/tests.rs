//! Tests of the selection of model files, and of their lists.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Component, Path};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use tempfile::TempDir;

use super::*;
use crate::{id_of, select_without};

/// Creates files that contain their names. `LINK>TARGET` creates a link.
fn project(entries: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for entry in entries.split_whitespace() {
        let (name, target) = entry.split_once('>').unwrap_or((entry, ""));
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        match target {
            "" => fs::write(path, name).unwrap(),
            _ => symlink(target, path).unwrap(),
        }
    }
    dir
}

/// Returns the names in the list of a path, or the error.
fn listed(path: &Path, include: &str, exclude: &str) -> String {
    let [include, exclude] =
        [include, exclude].map(|text| Vec::from_iter(text.split_whitespace().map(String::from)));
    let list = LocalFiles::find(path, &include, &exclude)
        .and_then(|files| FileList::decode(&files.list(drop)?.encode()?));
    list.map_or_else(
        |error| error.to_string(),
        |list| Vec::from_iter(list.files.into_iter().map(|file| file.path)).join(" "),
    )
}

#[test]
fn links_are_followed_and_patterns_select_files() {
    let dir =
        project("blob w/a.json w/a/b.json w/m.pt>../blob w/.git/HEAD w/.env w/.cache/huggingface/m.lock");
    for (path, include, exclude, expected) in [
        ("w", "", "", "a/b.json a.json m.pt"),
        ("w", "*.json", "", "a/b.json a.json"),
        ("w", "a m.pt", "", "a/b.json m.pt"),
        ("w", "a/b.json", "", "a/b.json"),
        ("w/", "", "a/ *.pt", "a.json"),
        ("w/m.pt", "", "", "m.pt"),
    ] {
        assert_eq!(listed(&dir.path().join(path), include, exclude), expected);
    }
    assert!(listed(&dir.path().join("w"), "a w/m.pt", "").contains("\"w/m.pt\", which does not exist"));
    assert!(listed(&dir.path().join("w"), "*.bin", "").contains("has no files"));
}

#[test]
fn selected_empty_directories_are_listed_and_must_have_their_own_paths() {
    let dir = project("a b/c g/.DS_Store");
    fs::create_dir_all(dir.path().join("d/e")).unwrap();
    fs::create_dir(dir.path().join("f")).unwrap();
    let files = LocalFiles::find(dir.path(), &[], &["f".into(), "b/c".into()]);
    let mut list = files.unwrap().list(drop).unwrap();
    assert_eq!(list.empty_dirs, ["d/e", "g"]);
    for name in ["d/e", "a", "a/b", "../a", "/a", ""] {
        list.empty_dirs = vec![name.into()];
        assert_eq!(
            FileList::decode(&list.encode().unwrap()).is_ok(),
            name == "d/e",
            "{name}"
        );
    }
}

#[test]
fn unusable_files_are_errors_unless_they_are_excluded() {
    for (entry, content, expected) in [
        ("x>missing", None, "broken link"),
        ("x>.", None, "loop of links"),
        ("x>/dev/null", None, "neither a file"),
        (
            "x",
            Some("version https://git-lfs.github.com/spec/v1\n"),
            "git lfs pull",
        ),
        ("x", Some("-----BEGIN PRIVATE KEY-----\n"), "private key"),
    ] {
        let dir = project(&format!("a {entry}"));
        if let Some(content) = content {
            fs::write(dir.path().join("x"), content).unwrap();
        }
        let error = listed(dir.path(), "", "");
        assert!(error.contains("/x\" ") && error.contains(expected), "{error}");
        assert_eq!(listed(dir.path(), "", "x"), "a");
    }
}

#[test]
fn the_bundle_lacks_the_weights_but_keeps_their_modules() {
    for (entries, path, expected) in [
        ("p/w/m.pt p/w/net/a.py p/w2", "./w/", "w/net/a.py w2"),
        ("p/w/m.pt p/w/labels", "w/m.pt", "w/labels"),
        ("blob p/w/a.py>../../blob p/a", "w", "a"),
        ("p/runs/7/m.pt p/w>runs/7 p/a", "w/", "a"),
        ("disk/w/m.pt p/models>../disk p/a", "models/w", "a"),
        ("w/m.pt p/w/a", "../w", "w/a"),
    ] {
        let dir = project(entries);
        let source = dir.path().join("p");
        let files = LocalFiles::find(&source.join(path), &[], &[]).unwrap();
        let selection = select_without(&source, &files.paths_in(&source).unwrap()).unwrap();
        assert_eq!(
            Vec::from_iter(selection.files().map(Path::to_string_lossy)).join(" "),
            expected
        );
        assert!(
            LocalFiles::find(&source, &[], &[])
                .unwrap()
                .paths_in(&source)
                .is_err()
        );
    }
}

#[test]
fn parts_add_up_to_the_file_unless_it_changes() {
    let dir = project("");
    let path = dir.path().join("m");
    for size in [0, 1, PART_BYTES, PART_BYTES + 1] {
        let content = &b"abc".repeat(2 << 20)[..size as usize];
        fs::write(&path, content).unwrap();
        let files = LocalFiles::find(&path, &[], &[]).unwrap();
        let file = &files.list(drop).unwrap().files[0];
        assert!(
            Vec::from_iter(file.ranges().map(|part| files.read(file, part).unwrap())).concat() == content
        );
        fs::write(&path, "xx").unwrap();
        assert!(file.ranges().all(|part| files.read(file, part).is_err()));
        assert!(files.list(drop).unwrap_err().to_string().contains("has changed"));
    }
}

#[test]
fn the_limits_apply_to_the_sum_and_point_to_urls() {
    for (files, bytes, found) in [(1, 0, "found 10001"), (0, 1, "found 4097 MiB")] {
        let mut total = Total::default();
        total.add(MAX_FILES, MAX_TOTAL_BYTES).unwrap();
        let error = total.add(files, bytes).unwrap_err().to_string();
        assert!(error.contains(found) && error.contains("s3://"), "{error}");
    }
}

#[test]
fn the_stored_form_of_a_list_never_changes() {
    let id = id_of(b"");
    let text = format!(r#"{{"files":[{{"path":"a/b","size":4194304,"parts":["{id}"]}}]}}"#);
    assert_eq!(
        FileList::decode(text.as_bytes()).unwrap().encode().unwrap(),
        text.as_bytes()
    );
    assert!(FileList::decode(text.replace("4194304", "4194305").as_bytes()).is_err());
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 1000, ..ProptestConfig::default() })]

    #[test]
    fn a_list_is_valid_if_its_files_fit_into_one_directory(mut names in prop::collection::vec("[a./]{0,4}", 1..4)) {
        names.sort_by(|one, other| Path::new(one).cmp(Path::new(other)));
        let fits = |name: &String| {
            let steps = Path::new(name).components().filter(|step| matches!(step, Component::Normal(_)));
            steps.count() == name.split('/').count()
                && names.iter().filter(|other| Path::new(other).starts_with(name)).count() == 1
        };
        let files = names.iter().map(|name| ListedFile { path: name.clone(), ..ListedFile::default() });
        let list = FileList { files: files.collect(), ..FileList::default() };
        prop_assert_eq!(FileList::decode(&list.encode()?).ok(), names.iter().all(fits).then_some(list));
    }
}
