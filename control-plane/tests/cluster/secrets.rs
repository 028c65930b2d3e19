//! Tests of secrets and their keys.

use std::fmt::Debug;
use std::path::Path;

use mosec_api::{ControlClient, ControlError, MAX_SECRET_BYTES, proto};
use mosec_control_plane::backup::{self, RestoreOptions};
use mosec_tls::keyring::Keyring;
use mosec_tls::{ClusterCa, Role};
use mosec_types::secret::SecretValue;
use mosec_types::spec::SecretUse;
use mosec_types::{PipelineSpec, Revision, SecretName, StageIndex, StageKey, WorkerState};
use tonic::Code;

use crate::agents::Agent;
use crate::backup::save_backup;
use crate::harness::{Cluster, Watch, pipeline, wait_for};

const VALUE: &str = "the first value of the secret";

fn name(text: &str) -> SecretName {
    text.parse().unwrap()
}

/// Returns a pipeline that uses the secret `hf`.
fn user(pipeline_name: &str, as_file: bool) -> PipelineSpec {
    let mut spec = pipeline(pipeline_name, 1);
    let used = SecretUse {
        name: name("hf"),
        as_file,
    };
    spec.stages[0].secrets.insert("TOKEN".into(), used);
    spec
}

async fn set(client: &ControlClient, secret: &str, value: &str) -> Result<(), ControlError> {
    client
        .set_secret(&name(secret), Some(&SecretValue::new(value)), None)
        .await
}

async fn get(client: &ControlClient, revision: Revision) -> Result<String, ControlError> {
    let stage = StageKey {
        revision,
        stage: StageIndex(0),
    };
    let values = client.get_secrets(stage).await?;
    assert_eq!(Vec::from_iter(values.keys()), [&name("hf")]);
    Ok(String::from_utf8(values[&name("hf")].expose().into()).unwrap())
}

#[track_caller]
fn assert_rejected(result: Result<impl Debug, ControlError>, expected: Code, words: &str) {
    let is_expected = matches!(&result, Err(ControlError::Rejected { code, message }) if *code == expected && message.contains(words));
    assert!(is_expected, "{result:?}");
}

async fn restart_with(cluster: &mut Cluster, member: u64, keyring: &Keyring) {
    cluster.stop(member).await;
    cluster.configure(member, |config| config.keyring = keyring.clone());
    cluster.restart(member).await;
}

/// Returns whether any file in or at `path` contains `bytes`.
fn contains(path: &Path, bytes: &[u8]) -> bool {
    match std::fs::read_dir(path) {
        Ok(mut entries) => entries.any(|entry| contains(&entry.unwrap().path(), bytes)),
        Err(_) => std::fs::read(path)
            .unwrap()
            .windows(bytes.len())
            .any(|part| part == bytes),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_agent_of_a_stage_gets_the_value_of_its_revision() {
    let keyring = Keyring::temporary().unwrap();
    let mut cluster = Cluster::start_with(3, ClusterCa::create().ok(), |config| {
        config.keyring = keyring.clone()
    })
    .await;
    let admin = cluster.client(&cluster.followers().await);
    let client_as =
        |cluster: &Cluster, role, name| cluster.client_as(&[1, 2, 3], Some(cluster.issue(role, name)));
    let (a, spec) = (client_as(&cluster, Role::Agent, "a"), user("p", false));
    let agent = Agent::start(&a, "a", 1);
    assert_rejected(
        admin.plan(&spec).await,
        Code::FailedPrecondition,
        "secret hf does not exist",
    );
    set(&admin, "hf", "a\0b").await.unwrap();
    assert_rejected(
        admin.deploy(&spec, None).await,
        Code::FailedPrecondition,
        "null byte",
    );
    admin.plan(&user("p", true)).await.unwrap();
    set(&admin, "hf", VALUE).await.unwrap();
    set(&admin, "unused", VALUE).await.unwrap();
    let old = admin.deploy(&spec, None).await.unwrap();
    agent.report(old, 1, WorkerState::Ready, None);
    let mut watch = Watch::new(&admin);
    watch.wait_until_serving(old).await;
    assert_rejected(
        get(&client_as(&cluster, Role::Agent, "b"), old).await,
        Code::PermissionDenied,
        "not placed on node b",
    );
    for role in Role::ALL.into_iter().filter(|role| *role != Role::Agent) {
        assert_rejected(
            get(&client_as(&cluster, role, "a"), old).await,
            Code::PermissionDenied,
            "expected agent",
        );
    }
    assert_rejected(
        admin.delete_secret(&name("hf")).await,
        Code::FailedPrecondition,
        "is used by p",
    );
    set(&admin, "hf", "second").await.unwrap();
    assert_eq!(admin.secrets().await.unwrap()[0].outdated, ["p"]);
    let new = admin.restart(&spec.name, None, false).await.unwrap();
    watch
        .wait_for_revision(new, |deployment| !deployment.placements.is_empty())
        .await;
    assert_eq!(
        [get(&a, old).await.unwrap(), get(&a, new).await.unwrap()],
        [VALUE, "second"]
    );

    // A member without the key sends the agent to another one, and no value is added that it could not read.
    let follower = cluster.followers().await[0];
    restart_with(&mut cluster, follower, &Keyring::default()).await;
    let mut behind = Watch::new(&cluster.client(&[follower]));
    behind.wait_for_revision(new, |_| true).await;
    let request = proto::GetSecretsRequest {
        revision: old.0,
        stage: 0,
    };
    let mut service = cluster.service(follower, Some(&cluster.issue(Role::Agent, "a")));
    let status = service.get_secrets(request).await.unwrap_err();
    assert!(
        status.code() == Code::Unavailable && status.message().contains("has no key"),
        "{status}"
    );
    assert_eq!(get(&a, old).await.unwrap(), VALUE);
    let is_heard = || async {
        admin
            .members()
            .await
            .unwrap()
            .members
            .iter()
            .all(|it| it.report.is_some())
            .then_some(())
    };
    wait_for("all members", is_heard).await;
    assert_rejected(
        set(&admin, "hf", "third").await,
        Code::FailedPrecondition,
        &format!("member {follower} has no key"),
    );
    cluster.stop(follower).await;
    set(&cluster.client(&cluster.members()), "hf", "third")
        .await
        .unwrap();
    let data = cluster.bundle_dir(follower).parent().unwrap().to_owned();
    assert!(contains(&data, keyring.ids()[0].as_bytes()) && !contains(&data, VALUE.as_bytes()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_is_only_used_when_all_members_have_it_and_can_be_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let [new_path, old_path, both_path] = ["new", "old", "both"].map(|name| dir.path().join(name));
    let [new, old] = [&new_path, &old_path].map(|path| Keyring::create(path).unwrap());
    std::fs::write(
        &both_path,
        [new_path, old_path]
            .map(|path| std::fs::read(path).unwrap())
            .concat(),
    )
    .unwrap();
    let mut cluster = Cluster::start_with(3, None, |config| config.keyring = old.clone()).await;
    let client = cluster.client(&[1, 2, 3]);
    let follower = cluster.followers().await[0];
    client.deploy(&pipeline("p", 1), None).await.unwrap();
    cluster.stop(follower).await;
    assert_rejected(
        set(&client, "a", VALUE).await,
        Code::FailedPrecondition,
        "does not respond",
    );
    cluster.restart(follower).await;
    // Each of these values fills a log entry.
    let largest = "x".repeat(MAX_SECRET_BYTES);
    for secret in ["a".repeat(63), "b".into()] {
        wait_for("all members", || async {
            set(&client, &secret, &largest).await.ok()
        })
        .await;
    }
    assert_rejected(
        set(&client, "c", &(largest + "x")).await,
        Code::InvalidArgument,
        "found 24577",
    );
    cluster.configure(1, |config| config.keyring = new.clone());
    cluster.start_new_member(4, &[1, 2, 3]).await;
    assert_rejected(
        cluster.add_member(&client, 4).await,
        Code::FailedPrecondition,
        "but member 4 has only",
    );
    cluster.stop(4).await;

    for member in 1..=3 {
        restart_with(&mut cluster, member, &Keyring::load(&both_path).unwrap()).await;
    }
    let is_done = || async { client.rekey_secrets().await.ok().filter(|step| step.changed == 0) };
    assert_eq!(wait_for("the new key", is_done).await.unreadable, [""; 0]);
    for member in 1..=3 {
        restart_with(&mut cluster, member, &new).await;
    }
    let secrets = client.secrets().await.unwrap();
    assert!(
        secrets.len() == 2 && secrets.iter().all(|secret| secret.is_readable),
        "{secrets:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_restored_with_or_without_the_key() {
    let keyring = Keyring::temporary().unwrap();
    let mut cluster = Cluster::start_with(1, None, |config| config.keyring = keyring.clone()).await;
    let (client, spec) = (cluster.client(&[1]), user("p", false));
    let agent = Agent::start(&client, "a", 1);
    set(&client, "hf", VALUE).await.unwrap();
    let old = client.deploy(&spec, None).await.unwrap();
    agent.report(old, 1, WorkerState::Ready, None);
    Watch::new(&client).wait_until_serving(old).await;
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    save_backup(&cluster, 1, &backup).await;
    assert!(contains(&backup, keyring.ids()[0].as_bytes()) && !contains(&backup, VALUE.as_bytes()));
    cluster.stop(1).await;
    cluster.delete_data(1);
    let options = RestoreOptions {
        backup,
        data_dir: cluster.bundle_dir(1).parent().unwrap().to_owned(),
        cluster_id: "test".into(),
        member: 1,
        initial_members: Default::default(),
        new_members: false,
        attempt: 1,
    };
    backup::restore(&options).unwrap();
    cluster.restart(1).await;
    assert_eq!(get(&client, old).await.unwrap(), VALUE);

    restart_with(&mut cluster, 1, &Keyring::temporary().unwrap()).await;
    assert!(!client.secrets().await.unwrap()[0].is_readable);
    assert_rejected(
        client.restart(&spec.name, None, false).await,
        Code::FailedPrecondition,
        "If the key is lost",
    );
    set(&client, "hf", "second").await.unwrap();
    let new = client.restart(&spec.name, None, false).await.unwrap();
    Watch::new(&client)
        .wait_for_revision(new, |deployment| !deployment.placements.is_empty())
        .await;
    assert_eq!(get(&client, new).await.unwrap(), "second");
}
