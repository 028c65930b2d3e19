//! Tests that workers get no secrets of their agent, that agents reject forged batches, and that stolen certificates can
//! be invalidated.

use std::collections::BTreeMap;
use std::time::Duration;

use mosec_link::frame::Frame;
use mosec_link::transport::{LinkSettings, QuicConnector};
use mosec_link::{Batch, Item, Payload};
use mosec_tests::{Cluster, Options, service_manifest};
use mosec_tls::Identity;
use mosec_types::{ErrorCode, RequestId, Revision, RouteIndex, StageIndex, StageKey};

use crate::fixtures::small_pair;

#[tokio::test(flavor = "multi_thread")]
async fn workers_get_only_the_documented_variables_of_their_agent() -> anyhow::Result<()> {
    let options = Options {
        agent_env: vec![
            ("MOSEC_JOIN_TOKEN", "secret"),
            ("MOSEC_WORKER_ENV", "MODEL_STORE,AWS_REGION*"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("PIP_INDEX_URL", "secret"),
            ("MODEL_STORE", "s3"),
            ("HF_HOME", "/models"),
            ("TORCH_HOME", "/agent"),
        ],
        ..Options::minimal()
    };
    let cluster = Cluster::start(options).await?;
    let manifest = service_manifest(
        "environment",
        "stages:
  - {name: only, worker: \"environment:Environment\", env: {TORCH_HOME: /stage}}
",
    );
    cluster.deploy(&manifest)?;
    let response = cluster.client(0).post("/environment", "{}").await?;
    let variables: BTreeMap<String, String> = serde_json::from_slice(&response.body)?;
    for (name, value) in [
        ("MODEL_STORE", "s3"),
        ("HF_HOME", "/models"),
        ("TORCH_HOME", "/stage"),
    ] {
        assert_eq!(variables.get(name).map(String::as_str), Some(value), "{name}");
    }
    let expected = match mosec_os::is_portable() {
        true => &["MOSEC_INTERNAL_MARK", "MOSEC_TEST_PORTABLE"][..],
        false => &[],
    };
    let others = variables
        .iter()
        .filter(|(name, _)| !expected.contains(&name.as_str()));
    let leaked = others.filter(|(name, value)| {
        // The agent inherits the variables that Cargo sets for this process, but workers must not get them.
        name.starts_with("MOSEC_") || name.starts_with("CARGO") || *value == "secret"
    });
    assert_eq!(leaked.count(), 0, "{variables:#?}");
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_reject_batches_that_the_role_of_the_sender_does_not_allow() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal()).await?;
    cluster.deploy(&small_pair())?;
    let revision = Revision(cluster.newest_revision("pair")?);
    // If a worker unpickles this payload, it creates a file.
    let unpickled = cluster.dir().join("unpickled");
    let payload = format!("cos\nsystem\n(S'touch {}'\ntR.", unpickled.display());
    // Gateways may send only to the first stage of a route, and agents only to later ones.
    for (role, stage, payload) in [("gateway", 1, payload.as_str()), ("agent", 0, "{\"id\": 1}")] {
        let dir = format!("stolen-{role}");
        cluster.issue_certificate_to(role, "stolen", &dir)?;
        let identity = Identity::load(&cluster.dir().join(dir))?;
        let connector = QuicConnector::new(&identity, LinkSettings::default())?;
        let mut link = connector.connect(cluster.agent_address("a"), None).await?;
        let batch = Batch {
            number: 1,
            part: None,
            is_movable: false,
            stage: StageKey {
                revision,
                stage: StageIndex(stage),
            },
            items: vec![Item {
                id: RequestId(1),
                route: RouteIndex(0),
                remaining: Duration::from_secs(20),
                losses: 0,
                traced: false,
                affinity: None,
                headers: Default::default(),
                payload: Payload::Bytes(payload.to_owned().into()),
            }],
        };
        link.sender.send(Frame::Batch(batch))?;
        let responses = loop {
            match link.receiver.next().await? {
                Some(Frame::Responses { responses, .. }) => break responses,
                Some(_) => {}
                None => panic!("the agent sent no response to the {role}"),
            }
        };
        let text = String::from_utf8_lossy(&responses[0].payload);
        assert_eq!(responses[0].code, ErrorCode::Internal, "{role}: {text}");
        assert!(text.starts_with("batch rejected: "), "{role}: {text}");
    }
    assert!(!unpickled.exists());
    let log = cluster.agents["a"].log();
    assert_eq!(log.matches("rejecting batches").count(), 2, "{log}");
    assert!(log.contains("stolen"), "the log should name the sender: {log}");
    // Requests through the gateway still succeed.
    let response = cluster.client(0).post("/pair", "{\"id\": 1}").await?;
    assert_eq!(response.status, 200);
    cluster.clean_up();
    Ok(())
}

/// Follows the steps in `docs/guides/access.md` for a stolen certificate.
#[tokio::test(flavor = "multi_thread")]
async fn new_certificate_authority_invalidates_stolen_certificates() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options::minimal()).await?;
    let manifest = service_manifest("pair", "stages: [{name: first, worker: 'pair:First'}]\n");
    cluster.deploy(&manifest)?;
    let (ca, stolen) = (cluster.path("ca"), cluster.dir().join("stolen"));
    let daemons = cluster.members.values_mut().chain(&mut cluster.gateways);
    for daemon in daemons.chain(cluster.agents.values_mut()) {
        daemon.kill()?;
    }
    std::fs::rename(cluster.path("operator-tests"), &stolen)?;
    std::fs::remove_dir_all(&ca)?;

    cluster.run_mosectl(&["ca", "init", "--dir", &ca])?;
    for (role, name, dir) in [
        ("control-plane", "control-1", "control-1"),
        ("gateway", "gateway-0", "gateway-0"),
        ("agent", "a", "a"),
        ("admin", "tests", "operator-tests"),
    ] {
        let _ = std::fs::remove_dir_all(cluster.path(dir));
        cluster.issue_certificate_to(role, name, dir)?;
    }
    cluster.start_member(1)?;
    cluster.start_agent("a")?;
    cluster.restart_gateway(0).await?;
    let client = cluster.client(0);
    client
        .post_until(200, "/pair", "{\"id\": 1}", Duration::from_secs(60))
        .await?;
    let output = cluster.mosectl(&["status", &format!("--identity={}", stolen.display())])?;
    assert!(!output.status.success(), "{output:?}");
    cluster.clean_up();
    Ok(())
}
