//! Tests backups, and the restoration of a control plane that has lost all disks. Gateways and agents continue to serve.

use std::fs;
use std::path::Path;
use std::process::Output;

use mosec_tests::{Client, Cluster, Options, TIMEOUT, assert_contains, eventually};

const SERVICE: &str = r#"
from pathlib import Path

from mosec import Worker


class Text(Worker):
    def forward(self, data):
        return data | {"text": Path("text.txt").read_text()}
"#;

/// Writes a service that responds with `text`. Returns its manifest.
fn write_service(cluster: &Cluster, name: &str, text: &str) -> anyhow::Result<String> {
    let dir = cluster.dir().join(format!("service-{name}"));
    fs::create_dir_all(&dir)?;
    fs::write(dir.join("service.py"), SERVICE)?;
    fs::write(dir.join("text.txt"), text)?;
    Ok(format!(
        "pipeline: {name}\nsource: {}\nstages:\n  - name: only\n    worker: service:Text\n    replicas: 2\n\
         timeout: 20s\nroutes:\n  - {{path: /{name}, stages: [only]}}\n",
        dir.display()
    ))
}

async fn get_text(client: &Client, name: &str) -> Option<String> {
    let response = client.post(&format!("/{name}"), "{}").await.ok()?.json().ok()?;
    Some(response["text"].as_str()?.to_owned())
}

async fn wait_for_text(client: &Client, name: &str, text: &str) -> anyhow::Result<()> {
    eventually(text, TIMEOUT, || async {
        (get_text(client, name).await? == text).then_some(())
    })
    .await
}

fn error_of(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn control_plane_that_lost_all_disks_is_restored_under_load() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    for (name, text) in [("unchanged", "one"), ("updated", "one")] {
        cluster.deploy(&write_service(&cluster, name, text)?)?;
    }
    let client = cluster.client(0);
    let file = cluster.dir().join("the.backup");
    let path = file.to_string_lossy().into_owned();
    let created = cluster.mosectl(&["backup", &path])?;
    assert!(created.status.success(), "{}", error_of(&created));
    let checked = cluster.mosectl(&["backup", "--check", &path])?;
    assert_eq!(created.stdout, checked.stdout);
    let text = String::from_utf8_lossy(&created.stdout).into_owned();
    assert_contains(
        &text,
        &[
            "cluster test  taken ",
            "all checked",
            "unchanged",
            "updated",
            "nodes 2",
            "bundles 1",
        ],
    );
    let error = error_of(&cluster.mosectl(&["backup", &path])?);
    assert!(error.contains("already exists"), "{error}");

    // Make changes that are not in the backup.
    cluster.deploy(&write_service(&cluster, "updated", "two")?)?;
    wait_for_text(&client, "updated", "two").await?;
    cluster.deploy(&write_service(&cluster, "added", "added")?)?;
    wait_for_text(&client, "added", "added").await?;
    let added_revision = cluster.newest_revision("added")?;

    let restore = cluster.restore(1, &path, "test")?;
    assert!(!restore.status.success());
    let error = error_of(&restore);
    assert!(error.contains("data-1 is not empty: it contains "), "{error}");
    // A restore into an empty data directory is also rejected while other members are running.
    cluster.kill_member_and_delete_data(3)?;
    let error = error_of(&cluster.restore(3, &path, "test")?);
    assert!(
        error.contains("serves this cluster: to restore a backup, stop all members first"),
        "{error}"
    );
    assert!(!cluster.dir().join("data-3").exists());

    let load = cluster.client(0).start_load("/unchanged", 1);
    for member in [1, 2] {
        cluster.kill_member_and_delete_data(member)?;
    }
    check_that_invalid_backups_are_rejected(&cluster, &file)?;
    for member in 1..=3 {
        let restored = cluster.restore(member, &path, "test")?;
        assert!(restored.status.success(), "{}", error_of(&restored));
        // One restored member may already run. Two would elect a leader, which prevents the last restore.
        if member == 1 {
            cluster.start_member(1)?;
        }
    }
    cluster.start_member(2)?;
    cluster.start_member(3)?;
    cluster.wait_for_nodes(2, TIMEOUT).await?;
    wait_for_text(&client, "updated", "one").await?;
    client.post_until(404, "/added", "{}", TIMEOUT).await?;
    // The pipeline can be deployed again. New revision numbers are far above those in the backup, so that no number is
    // used twice.
    cluster.deploy(&write_service(&cluster, "added", "added again")?)?;
    wait_for_text(&client, "added", "added again").await?;
    assert!(cluster.newest_revision("added")? > added_revision + 1_000_000);
    assert!(load.stop_and_expect_success().await.succeeded > 0);

    // After the restore, a member that loses its disk can copy its data from the others.
    cluster.kill_member_and_delete_data(2)?;
    cluster.start_member(2)?;
    eventually("the member has the bundles", TIMEOUT, || async {
        let bundles = fs::read_dir(cluster.dir().join("data-2/bundles")).ok()?;
        (bundles.count() >= 2).then_some(())
    })
    .await?;
    cluster.clean_up();
    Ok(())
}

/// Tries to restore damaged copies of a valid backup, and to restore it into another cluster.
fn check_that_invalid_backups_are_rejected(cluster: &Cluster, valid_backup: &Path) -> anyhow::Result<()> {
    let restore_error = |path: &Path, cluster_id: &str| -> anyhow::Result<String> {
        let output = cluster.restore(1, &path.to_string_lossy(), cluster_id)?;
        assert!(!output.status.success());
        assert!(
            !cluster.dir().join("data-1").exists(),
            "restore must not write anything"
        );
        Ok(error_of(&output))
    };
    let error = restore_error(valid_backup, "other")?;
    assert!(
        error.contains("the backup is from cluster \"test\", not from \"other\""),
        "{error}"
    );
    let valid = fs::read(valid_backup)?;
    let bad = cluster.dir().join("bad.backup");
    fs::write(&bad, &valid[..valid.len() - 20])?;
    let error = restore_error(&bad, "test")?;
    assert_contains(&error, &["bad.backup is truncated in the final checksum"]);
    let mut flipped = valid;
    let middle = flipped.len() / 2;
    flipped[middle] ^= 1;
    fs::write(&bad, &flipped)?;
    let error = restore_error(&bad, "test")?;
    assert!(error.contains("bad.backup is damaged in "), "{error}");
    fs::write(&bad, b"something else")?;
    let error = restore_error(&bad, "test")?;
    assert!(
        error.contains("bad.backup is not a backup: it does not start with the signature of backups"),
        "{error}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_fails_only_if_the_bundle_of_a_running_revision_is_missing() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options::minimal()).await?;
    let client = cluster.client(0);
    let bundles = cluster.dir().join("data-1/bundles");
    cluster.deploy(&write_service(&cluster, "updated", "one")?)?;
    let first = cluster.newest_revision("updated")?;
    let first_bundle: Vec<_> = fs::read_dir(&bundles)?.collect::<Result<_, _>>()?;
    cluster.deploy(&write_service(&cluster, "updated", "two")?)?;
    wait_for_text(&client, "updated", "two").await?;
    let second = cluster.newest_revision("updated")?;
    eventually("the first revision is retired", TIMEOUT, || async {
        let status = cluster.run_json("status").ok()?;
        (!status.to_string().contains(&format!("\"revision\":{first},"))).then_some(())
    })
    .await?;
    for file in first_bundle {
        fs::remove_file(file.path())?;
    }
    let usable = cluster.path("usable.backup");
    let created = cluster.mosectl(&["backup", &usable])?;
    let warning = error_of(&created);
    assert!(created.status.success(), "{warning}");
    let expected_warning = format!("warning: the code of updated {first} is missing: bundle ");
    assert!(warning.starts_with(&expected_warning), "{warning}");
    let text = String::from_utf8_lossy(&created.stdout).into_owned();
    assert!(text.contains("bundles 1 (1 missing)"), "{text}");

    for file in fs::read_dir(&bundles)? {
        fs::remove_file(file?.path())?;
    }
    let incomplete = cluster.path("incomplete.backup");
    let rejected = cluster.mosectl(&["backup", &incomplete])?;
    let error = error_of(&rejected);
    assert_eq!(rejected.status.code(), Some(1), "{error}");
    assert_contains(
        &error,
        &[
            &*format!("the code of updated {second} is missing (needed to run updated {second})"),
            "the backup lacks 1 of the code bundles that revisions need",
            "--allow-missing",
        ],
    );
    assert!(!Path::new(&incomplete).exists());
    let created = cluster.mosectl(&["backup", "--allow-missing", &incomplete])?;
    assert!(created.status.success(), "{}", error_of(&created));
    let checked = cluster.mosectl(&["backup", "--check", &incomplete])?;
    assert_eq!(checked.status.code(), Some(1), "{}", error_of(&checked));

    cluster.kill_member_and_delete_data(1)?;
    let restored = cluster.restore(1, &usable, "test")?;
    let warning = error_of(&restored);
    assert!(
        restored.status.success() && warning.starts_with(&expected_warning),
        "{warning}"
    );
    cluster.clean_up();
    Ok(())
}
