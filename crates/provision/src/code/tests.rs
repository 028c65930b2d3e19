use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use mosec_types::topology::Phase;
use tempfile::TempDir;

use super::*;

/// Prepares a pipeline with this source.
async fn prepare(
    store: Option<&CodeStore>,
    source: &PythonSource,
    python: &str,
) -> Result<PreparedCode, CodeError> {
    let mut spec = PipelineSpec::clone(&crate::fixtures::topology().deployments[0].spec);
    spec.source = source.clone();
    super::prepare(store, &spec, python, &StageSecrets::default()).await
}

async fn prepare_error(store: &CodeStore, source: &PythonSource, python: &str) -> String {
    let result = prepare(Some(store), source, python).await;
    result.unwrap_err().to_string()
}

/// Packs a service with one file, `src/text`.
fn pack(text: &str) -> mosec_bundle::Packed {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir(root.path().join("src")).unwrap();
    fs::write(root.path().join("src/text"), text).unwrap();
    mosec_bundle::pack(root.path(), mosec_bundle::DEFAULT_MAX_BYTES).unwrap()
}

/// Returns a function that always returns `bytes`, and the number of its calls.
fn fetch_returning(bytes: Vec<u8>) -> (FetchBundle, Arc<AtomicU32>) {
    let calls = Arc::new(AtomicU32::new(0));
    let counter = calls.clone();
    let fetch = move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
        let bytes = Bytes::from(bytes.clone());
        async move { Ok(bytes) }.boxed()
    };
    (Arc::new(fetch), calls)
}

fn failing_fetch() -> FetchBundle {
    Arc::new(|_| async { Err("no member responds".to_owned()) }.boxed())
}

fn open(dir: &Path, fetch: FetchBundle) -> CodeStore {
    CodeStore::open(dir, InheritedEnv::Listed(Vec::new()), None, None, fetch).unwrap()
}

fn pipeline() -> PipelineName {
    crate::fixtures::topology().deployments[0].spec.name.clone()
}

fn bundle_dir(store: &Path, id: BundleId) -> PathBuf {
    store.join(format!("bundles/{}-{id}", pipeline()))
}

fn source_with_bundle(id: BundleId) -> PythonSource {
    PythonSource {
        dir: "src".into(),
        bundle: Some(id),
        ..Default::default()
    }
}

#[tokio::test]
async fn only_local_code_can_run_without_a_store() {
    let source = PythonSource {
        dir: "/srv".into(),
        ..Default::default()
    };
    let code = prepare(None, &source, "python3").await.unwrap();
    let expected = PythonSource {
        python: Some("python3".into()),
        ..source.clone()
    };
    assert_eq!((code.source, code.bin), (expected, None));
    let remote = source_with_bundle(BundleId::from_digest([1; 32]));
    let rejected = prepare(None, &remote, "python3").await;
    assert!(matches!(rejected, Err(CodeError::LocalOnly)));
}

#[tokio::test]
async fn requirements_are_installed_after_the_download() {
    let (dir, packed) = (tempfile::tempdir().unwrap(), pack("hello"));
    let (fetch, _) = fetch_returning(packed.bytes.to_vec());
    let store = open(dir.path(), fetch);
    let mut source = source_with_bundle(packed.id);
    source.requirements.push("numpy".into());
    assert_eq!(preparation_phase(Some(&store), &source), StartPhase::Downloading);
    let _pin = store.ensure_bundle(packed.id).await.unwrap();
    assert_eq!(preparation_phase(Some(&store), &source), StartPhase::Installing);
}

#[tokio::test]
async fn a_bundle_is_fetched_once_and_survives_a_restart_of_the_agent() {
    let (dir, packed) = (tempfile::tempdir().unwrap(), pack("hello"));
    let (fetch, calls) = fetch_returning(packed.bytes);
    let store = open(dir.path(), fetch);
    let source = source_with_bundle(packed.id);
    let preparations = (0..4).map(|_| prepare(Some(&store), &source, "python3"));
    for code in futures_util::future::join_all(preparations).await {
        let source = code.unwrap().source;
        assert_eq!(
            fs::read_to_string(Path::new(&source.dir).join("text")).unwrap(),
            "hello"
        );
        assert_eq!(source.bundle, None);
    }
    assert_eq!(calls.load(Ordering::Relaxed), 1);
    let restarted = open(dir.path(), failing_fetch());
    prepare(Some(&restarted), &source, "python3").await.unwrap();
}

#[tokio::test]
async fn a_bundle_of_an_earlier_release_needs_no_control_plane_and_serves_one_pipeline() {
    let (dir, id) = (tempfile::tempdir().unwrap(), pack("hello").id);
    let earlier = dir.path().join(format!("bundles/{id}"));
    fs::create_dir_all(&earlier).unwrap();
    fs::write(earlier.with_extension("complete"), "").unwrap();
    let store = open(dir.path(), failing_fetch());
    let code = prepare(Some(&store), &source_with_bundle(id), "python3").await;
    assert_eq!(code.unwrap().dirs, [earlier]);
    let other = store.of_pipeline(&PipelineName::new("other").unwrap());
    assert_eq!(other.bundle_entry(id), format!("other-{id}"));
}

#[tokio::test]
async fn errors_state_why_a_bundle_cannot_be_fetched_or_unpacked() {
    let dir = tempfile::tempdir().unwrap();
    let source = source_with_bundle(pack("expected").id);
    let error_with = async |fetch| {
        let store = open(dir.path(), fetch);
        prepare_error(&store, &source, "python3").await
    };
    let error = error_with(failing_fetch()).await;
    assert!(
        error.starts_with("cannot fetch bundle ") && error.ends_with(": no member responds"),
        "{error}"
    );
    let error = error_with(fetch_returning(pack("other").bytes).0).await;
    assert!(
        error.starts_with("cannot unpack bundle ") && error.contains(": the bundle is corrupt"),
        "{error}"
    );
}

#[tokio::test]
async fn unused_bundles_beyond_the_limit_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let bundles: Vec<_> = (0..9).map(|number| pack(&number.to_string())).collect();
    let mut topology = crate::fixtures::topology();
    let spec = Arc::make_mut(&mut topology.deployments[0].spec);
    spec.source.bundle = Some(bundles[0].id);
    for packed in &bundles {
        let store = open(dir.path(), fetch_returning(packed.bytes.clone()).0);
        prepare(Some(&store), &source_with_bundle(packed.id), "python3")
            .await
            .unwrap();
    }
    let store = open(dir.path(), failing_fetch());
    store
        .remove_unused(sync::required_bundles(&store, &topology))
        .await;
    let is_kept = |packed: &&mosec_bundle::Packed| bundle_dir(dir.path(), packed.id).exists();
    assert_eq!(bundles.iter().filter(is_kept).count(), BUNDLE_LIMITS.count + 1);
    assert!(is_kept(&&bundles[0]), "the topology requires this bundle");
    topology.deployments[0].phase = Phase::Failed {
        reason: String::new(),
    };
    assert!(sync::required_bundles(&store, &topology).is_empty());
}

#[tokio::test]
async fn a_full_disk_removes_unused_code_before_the_second_attempt() {
    let dir = tempfile::tempdir().unwrap();
    let [used, unused, new] = ["used", "unused", "new"].map(pack);
    let path = |id: BundleId| bundle_dir(dir.path(), id);
    let contents = [&used, &unused, &new].map(|packed| (packed.id, Bytes::from(packed.bytes.clone())));
    let (new_id, obstacle) = (new.id, path(unused.id));
    let fetch = move |id| {
        let result = match id == new_id && obstacle.exists() {
            true => Err(io::Error::from(rustix::io::Errno::NOSPC).to_string()),
            false => Ok(contents.iter().find(|content| content.0 == id).unwrap().1.clone()),
        };
        async move { result }.boxed()
    };
    let store = open(dir.path(), Arc::new(fetch)).of_pipeline(&pipeline());
    let _pin = store.ensure_bundle(used.id).await.unwrap();
    store.ensure_bundle(unused.id).await.unwrap();
    prepare(Some(&store), &source_with_bundle(new.id), "python3")
        .await
        .unwrap();
    assert_eq!(
        [used.id, unused.id, new.id].map(|id| path(id).exists()),
        [true, false, true]
    );
}

/// Writes a wheel with one module. Does not need any packaging tools.
fn write_wheel(dir: &Path, name: &str) {
    let script = r#"
import sys, zipfile
directory, name = sys.argv[1:]
info = f"{name}-1.0.dist-info"
files = {
    f"{name}.py": "VALUE = 42\n",
    f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n",
    f"{info}/WHEEL": "Wheel-Version: 1.0\nGenerator: test\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
}
files[f"{info}/RECORD"] = "".join(f"{file},,\n" for file in [*files, f"{info}/RECORD"])
with zipfile.ZipFile(f"{directory}/{name}-1.0-py3-none-any.whl", "w") as wheel:
    for file, text in files.items():
        wheel.writestr(file, text)
"#;
    let status = Command::new("python3")
        .args(["-c", script])
        .arg(dir)
        .arg(name)
        .status();
    assert!(status.unwrap().success());
}

fn source_with_requirements(lines: &[&str]) -> PythonSource {
    PythonSource {
        dir: "/".into(),
        requirements: lines.iter().map(|&line| line.to_owned()).collect(),
        ..Default::default()
    }
}

/// Creates a virtual environment with a module `of_the_base`. Returns the path of its interpreter.
fn create_base_environment(dir: &TempDir) -> String {
    let base = dir.path().join("base");
    let status = Command::new("python3")
        .args(["-m", "venv", "--without-pip"])
        .arg(&base)
        .status();
    assert!(status.unwrap().success());
    let lib = fs::read_dir(base.join("lib")).unwrap().next().unwrap().unwrap();
    fs::write(lib.path().join("site-packages/of_the_base.py"), "VALUE = 7\n").unwrap();
    base.join("bin/python").to_string_lossy().into_owned()
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_environment_is_created_once_and_contains_the_requirements_and_the_packages_of_its_base() {
        let dir = tempfile::tempdir().unwrap();
        let python = create_base_environment(&dir);
        write_wheel(dir.path(), "required_thing");
        let store = open(&dir.path().join("code"), failing_fetch());
        let links = format!("--find-links {}", dir.path().display());
        let source = source_with_requirements(&["--no-index", &links, "required_thing==1.0"]);
        let preparations = (0..2).map(|_| prepare(Some(&store), &source, &python));
        let pythons: Vec<_> = futures_util::future::join_all(preparations)
            .await
            .into_iter()
            .map(|code| code.unwrap().source.python.unwrap())
            .collect();
        assert_eq!(pythons[0], pythons[1]);
        let output = Command::new(&pythons[0])
            .args([
                "-P",
                "-c",
                "import required_thing, of_the_base; print(required_thing.VALUE, of_the_base.VALUE)",
            ])
            .output()
            .unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "42 7\n", "{output:?}");

        // After a restart of the agent, the environment is used without its sources.
        fs::remove_file(dir.path().join("required_thing-1.0-py3-none-any.whl")).unwrap();
        let restarted = open(&dir.path().join("code"), failing_fetch());
        let code = prepare(Some(&restarted), &source, &python).await.unwrap();
        assert_eq!(code.source.python.as_ref(), Some(&pythons[0]));
        assert!(code.bin.unwrap().join("python").exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_contain_the_output_of_the_installer_or_interpreter() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), failing_fetch());
    let source = source_with_requirements(&["--no-index", "no-such-thing-anywhere==9.9"]);
    let error = prepare_error(&store, &source, "python3").await;
    assert!(
        error.starts_with("cannot install the requirements with ")
            && error.contains("no-such-thing-anywhere==9.9"),
        "{error}"
    );
    let broken = dir.path().join("broken");
    fs::write(&broken, "#!/bin/sh\necho no python >&2\nexit 1\n").unwrap();
    fs::set_permissions(&broken, fs::Permissions::from_mode(0o755)).unwrap();
    let error = prepare_error(&store, &source, &broken.to_string_lossy()).await;
    assert!(
        error.starts_with("cannot use the Python interpreter ") && error.contains(": no python"),
        "{error}"
    );
}
