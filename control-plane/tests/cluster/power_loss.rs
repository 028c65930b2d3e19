//! Imitates a power failure: records the system calls of a real member, kills it, and undoes all that it did not sync.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use mosec_api::ControlClient;
use mosec_tests::{Process, unused_address};

use crate::harness::{TIMEOUT, connect, pipeline};

/// `tracer`: start of the command line.
fn start_member(tracer: &[&str], address: &str, dir: &Path) -> Process {
    let line = [tracer, &[env!("CARGO_BIN_EXE_mosec-control-plane")]].concat();
    let mut command = Command::new(line[0]);
    command
        .args(&line[1..])
        .args(["--cluster-id=test", "--insecure", "--listen", address]);
    Process(command.arg("--data-dir").arg(dir).spawn().unwrap())
}

/// Paths whose content or name a trace shows as durable.
#[derive(Default)]
struct Synced {
    contents: BTreeSet<PathBuf>,
    names: BTreeSet<PathBuf>,
}

impl Synced {
    fn from_trace(trace: &str) -> Self {
        let (mut synced, mut created) = (Self::default(), BTreeSet::<PathBuf>::new());
        for line in trace.lines() {
            let quoted: Vec<_> = line.split('"').skip(1).step_by(2).map(PathBuf::from).collect();
            if line.contains("sync(") {
                let path = Path::new(line.split(['<', '>']).nth(1).unwrap());
                let children = created.iter().filter(|child| child.parent() == Some(path));
                synced.names.extend(children.cloned());
                synced.contents.insert(path.to_owned());
            } else if let [from, to] = &quoted[..] {
                if synced.contents.remove(from) {
                    synced.contents.insert(to.clone());
                }
                created.insert(to.clone());
            } else if line.contains("O_CREAT") || line.contains("mkdir") {
                created.extend(quoted);
            }
        }
        synced
    }

    /// Empties the files below `dir` that were never synced, and deletes the names that were not.
    fn undo_the_rest(&self, dir: &Path) {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            match (self.names.contains(&path), path.is_dir()) {
                (true, true) => self.undo_the_rest(&path),
                (true, false) if self.contents.contains(&path) => {}
                (true, false) => fs::write(&path, "").unwrap(),
                (false, true) => fs::remove_dir_all(&path).unwrap(),
                (false, false) => fs::remove_file(&path).unwrap(),
            }
        }
    }
}

fn client(address: &str) -> ControlClient {
    connect(vec![address.to_owned()], None, TIMEOUT)
}

#[tokio::test]
async fn large_pipelines_survive_the_loss_of_everything_that_was_not_synced() {
    if Command::new("strace")
        .arg("-V")
        .stdout(Stdio::null())
        .status()
        .is_err()
    {
        return crate::skip::skip("strace is not installed");
    }
    let (disk, trace) = (
        tempfile::tempdir().unwrap(),
        tempfile::NamedTempFile::new().unwrap(),
    );
    let disk_path = disk.path().canonicalize().unwrap();
    let (dir, address) = (disk_path.join("new/member"), unused_address());
    // With `-D`, the member is the child of this process, and strace is not.
    let calls = "trace=/^(f(data)?sync|open(at)?|mkdir(at)?|rename(at2?)?)$";
    let tracer = [
        "strace",
        "-D",
        "-f",
        "-y",
        "-e",
        calls,
        "-o",
        trace.path().to_str().unwrap(),
    ];
    let member = start_member(&tracer, &address, &dir);
    let (writer, mut specs) = (client(&address), Vec::new());
    for number in 0..8 {
        let mut spec = pipeline(&format!("p{number}"), 1);
        spec.stages[0].env = vec![[("LARGE".into(), number.to_string().repeat(50_000))].into()];
        writer
            .deploy(&spec, Some(Duration::from_secs(3600)))
            .await
            .unwrap();
        specs.push(spec);
    }
    // strace writes each line before the call returns.
    let synced = Synced::from_trace(&fs::read_to_string(&trace).unwrap());
    drop(member);
    let blobs = fs::read_dir(dir.join("log/blobs")).unwrap();
    assert_ne!(blobs.count(), 0, "the pipelines should be large enough for blobs");
    synced.undo_the_rest(&disk_path);

    let _member = start_member(&[], &address, &dir);
    let deployments = client(&address).status().await.unwrap().deployments.into_iter();
    let found = deployments.map(|status| status.deployment.unwrap().spec.unwrap().try_into().unwrap());
    let found: Vec<mosec_types::PipelineSpec> = found.collect();
    assert!(found == specs, "found {} of 8 pipelines", found.len());
}
