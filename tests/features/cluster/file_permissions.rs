//! Tests that other users of a host cannot access the files of the daemons.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use mosec_tests::{Cluster, Options};
use rustix::fs::Mode;

/// A worker that creates a file and returns its mode.
const SERVICE: &str = r#"
import os

from mosec import Worker


class Write(Worker):
    def forward(self, data):
        with open(data["path"], "w", encoding="utf-8") as file:
            return {"mode": os.fstat(file.fileno()).st_mode & 0o777}
"#;

/// Adds files and directories that other users can access to `accessible`. Returns the number of checked files and
/// directories. Skips symbolic links and Python's caches.
fn find_accessible(path: &Path, accessible: &mut Vec<PathBuf>) -> anyhow::Result<usize> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_symlink() || path.ends_with("__pycache__") {
        return Ok(0);
    }
    if metadata.permissions().mode() & 0o077 != 0 {
        accessible.push(path.to_owned());
    }
    let mut count = 1;
    if metadata.is_dir() {
        for item in fs::read_dir(path)? {
            count += find_accessible(&item?.path(), accessible)?;
        }
    }
    Ok(count)
}

#[tokio::test(flavor = "multi_thread")]
async fn files_of_daemons_are_private_and_files_of_workers_follow_the_umask() -> anyhow::Result<()> {
    // The usual default umask. All programs in this test inherit it.
    rustix::process::umask(Mode::WGRP | Mode::WOTH);
    let mut cluster = Cluster::start(Options::minimal()).await?;
    let source = cluster.dir().join("source");
    fs::create_dir(&source)?;
    fs::write(source.join("service.py"), SERVICE)?;
    let manifest = format!(
        "pipeline: write\nsource: {}\nstages:\n  - name: write\n    worker: service:Write\n\
         routes:\n  - {{path: /write, stages: [write]}}\n",
        source.display()
    );
    cluster.deploy(&manifest)?;
    let written = serde_json::json!({"path": cluster.dir().join("written")});
    let response = cluster.client(0).post("/write", written.to_string()).await?;
    assert_eq!(response.json()?["mode"], 0o644, "{response:?}");

    let (backup, settings) = (cluster.path("the.backup"), cluster.path("new"));
    cluster.run_mosectl(&["backup", &backup])?;
    cluster.run_mosectl(&[
        "cluster",
        "init",
        "--name=new",
        "--members=127.0.0.1:1",
        "--dir",
        &settings,
    ])?;
    cluster.kill_member(1)?;
    fs::rename(cluster.dir().join("data-1"), cluster.dir().join("old-data-1"))?;
    let restored = cluster.restore(1, &backup, "test")?;
    assert!(restored.status.success(), "{restored:?}");
    // While these processes run, they may replace files.
    cluster.kill_agent("a")?;
    cluster.gateways[0].kill()?;

    let (mut accessible, mut count) = (Vec::new(), 0);
    for name in [
        "ca",
        "operator-tests",
        "control-1",
        "data-1",
        "old-data-1",
        "gateway-0",
        "state-gateway-0",
        "a",
        "state-a",
        "the.backup",
        "new",
    ] {
        count += find_accessible(&cluster.dir().join(name), &mut accessible)?;
    }
    assert!(accessible.is_empty(), "other users can access {accessible:#?}");
    assert!(count > 40, "only {count} files were checked");
    cluster.clean_up();
    Ok(())
}
