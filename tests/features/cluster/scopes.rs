//! Tests API keys and deployers that are limited to some pipelines.

use std::fmt::Debug;

use anyhow::Context as _;
use hyper::Method;
use mosec_api::{ClientConfig, ControlClient, ControlError};
use mosec_tests::{Cluster, Options, Response, TIMEOUT, assert_contains, eventually, services};
use mosec_tls::Identity;
use mosec_types::secret::SecretValue;
use mosec_types::{PipelineName, PipelineSpec, Revision};
use tonic::Code;

const SCOPE: &str = "chat,team-a-*";
const OUTSIDE: &str = "pipeline payroll is outside your pipelines (chat,team-a-*): choose one of them";

/// The limited deployer, who talks to one member.
struct Deployer<'a> {
    cluster: &'a Cluster,
    flags: [String; 2],
    client: ControlClient,
}

impl<'a> Deployer<'a> {
    /// Runs `mosectl login` with `option`.
    fn log_in(cluster: &'a Cluster, member: u64, option: &str) -> anyhow::Result<Self> {
        let (address, dir) = (cluster.member_address(member), cluster.path("ann"));
        let flags = [format!("--control-plane={address}"), format!("--identity={dir}")];
        cluster.run_mosectl(&["login", option, &flags[0], &flags[1]])?;
        let identity = Identity::load(dir.as_ref())?;
        let client = ControlClient::new(ClientConfig::new(vec![address], Some(identity)))?;
        Ok(Self {
            cluster,
            flags,
            client,
        })
    }

    fn run(&self, command: &str) -> anyhow::Result<String> {
        let args = command.split(' ').chain(self.flags.iter().map(String::as_str));
        self.cluster.run_mosectl(&Vec::from_iter(args))
    }

    fn assert_fails(&self, command: &str, text: &str) {
        assert_contains(&self.run(command).expect_err(command).to_string(), &[text]);
    }
}

/// Writes a manifest and its code into a new directory, and returns the path of the manifest.
fn write_pipeline(cluster: &Cluster, name: &str, path: &str, env: &str) -> anyhow::Result<String> {
    let dir = cluster.dir().join(name);
    std::fs::create_dir_all(&dir)?;
    std::fs::copy(services().join("logging_worker.py"), dir.join("worker.py"))?;
    // If the worker fails, its log has the ID of the request.
    let manifest = format!(
        "pipeline: {name}\nkeys: required\ntimeout: 20s\nroutes: [{{path: {path}}}]\nrollout: {{min_healthy_time: 0s}}\n\
         stages: [{{name: {name}-model, worker: \"worker:LoggingWorker\", env: {{{env}}}}}]\n"
    );
    std::fs::write(dir.join("pipeline.yaml"), manifest)?;
    Ok(dir.join("pipeline.yaml").display().to_string())
}

async fn post_until(
    cluster: &Cluster,
    status: u16,
    path: &str,
    key: &str,
    body: &str,
) -> anyhow::Result<Response> {
    let (client, header) = (cluster.client(0), [("authorization", &*format!("Bearer {key}"))]);
    eventually(&format!("{path} responds with {status}"), TIMEOUT, || async {
        let response = client
            .send(Method::POST, path, &header, body.to_owned().into())
            .await;
        response.ok().filter(|response| response.status == status)
    })
    .await
}

#[track_caller]
fn assert_denied(result: Result<impl Debug, ControlError>, text: &str) {
    let Err(ControlError::Rejected {
        code: Code::PermissionDenied,
        message,
    }) = result
    else {
        panic!("expected {text:?}, found {result:?}");
    };
    assert_contains(&message, &[text]);
}

/// Uses the API directly, because `mosectl` ends at the first rejected call.
async fn assert_cannot_change(client: &ControlClient, other: &PipelineSpec) -> anyhow::Result<()> {
    let (name, revision) = (&other.name, Revision(1));
    assert_denied(client.deploy(other, None).await, OUTSIDE);
    assert_denied(client.plan(other).await, OUTSIDE);
    assert_denied(client.rollback(name, None, None).await, OUTSIDE);
    assert_denied(client.restart(name, None, false).await, OUTSIDE);
    assert_denied(client.history(name).await, OUTSIDE);
    assert_denied(client.delete(name).await, OUTSIDE);
    assert_denied(client.promote(name, revision).await, OUTSIDE);
    assert_denied(client.abort(name, revision).await, OUTSIDE);
    assert_denied(client.set_traffic(name, revision, 5).await, OUTSIDE);
    assert_denied(
        client.scale(name, &[("payroll-model".into(), 2)].into()).await,
        OUTSIDE,
    );

    let mut copy = other.clone();
    copy.name = PipelineName::new("team-a-copy")?;
    copy.routes[0].path = "/%70ayroll".into();
    assert_denied(
        client.deploy(&copy, None).await,
        "is already used outside your pipelines",
    );
    copy.routes[0].path = "/copy".into();
    assert_denied(client.deploy(&copy, None).await, "you have not uploaded bundle");
    assert!(
        !client
            .has_bundle(&other.source.bundle.context("no bundle")?)
            .await?
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_and_a_deployer_stay_within_their_pipelines() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::default().with_tokens("1h").with_agents(&["a"])).await?;
    let payroll = write_pipeline(&cluster, "payroll", "/payroll", "")?;
    cluster.run_mosectl(&["deploy", &payroll])?;
    let create_key = |args: &[&str]| cluster.run_mosectl(&[&["key", "create"], args].concat());
    let wide_key = create_key(&["--name=payroll-app"])?;
    let key = create_key(&["--name=team-a", "--pipelines", SCOPE])?;
    let token = cluster.run(&format!(
        "token create --role=deployer --name=ann --pipelines {SCOPE}"
    ))?;
    let value = SecretValue::new(b"a value");
    let admin = Identity::load(cluster.path("operator-tests").as_ref())?;
    let leader = cluster.leader()?;
    let admin = ControlClient::new(ClientConfig::new(
        vec![cluster.member_address(leader)],
        Some(admin),
    ))?;
    admin
        .set_secret(&"payroll-db".parse()?, Some(&value), None)
        .await?;
    let follower = leader % 3 + 1;

    // The deployer manages its own pipeline through a follower.
    let ann = Deployer::log_in(&cluster, follower, &format!("--token={}", token.trim()))?;
    let own = write_pipeline(&cluster, "team-a-x", "/first", "")?;
    ann.run(&format!("plan -f {own}"))?;
    ann.run(&format!("deploy {own}"))?;
    write_pipeline(&cluster, "team-a-x", "/second", "TOKEN: {secret: team-a-db}")?;
    ann.client
        .set_secret(&"team-a-db".parse()?, Some(&value), None)
        .await?;
    ann.run(&format!("deploy {own}"))?;
    ann.run("rollback team-a-x")?;
    ann.run("rollout restart team-a-x")?;
    ann.run("scale team-a-x team-a-x-model=1")?;
    assert_contains(
        &ann.run("describe team-a-x")?,
        &["deploy team-a-x", "restart team-a-x", "scale team-a-x"],
    );

    post_until(&cluster, 200, "/first", key.trim(), r#"{"text": "hello"}"#).await?;
    let response = post_until(&cluster, 403, "/payroll", key.trim(), "{}").await?;
    assert_contains(&response.text(), &["the API key is limited to other pipelines"]);
    let mut searches = Vec::new();
    for path in ["/first", "/payroll"] {
        let failed = post_until(&cluster, 500, path, wide_key.trim(), "{}").await?;
        let id = failed.headers["x-request-id"].to_str()?.to_owned();
        cluster
            .wait_for_output(&format!("logs --request {id}"), &id)
            .await?;
        searches.push(id);
    }

    let status = admin.status().await?;
    let mut deployments = status
        .deployments
        .into_iter()
        .filter_map(|status| status.deployment);
    let other = deployments.next().context("no deployment")?;
    let (other_revision, other) = (
        other.revision,
        PipelineSpec::try_from(other.spec.context("no spec")?)?,
    );

    // The limit holds on each member, with the first certificate and with a renewed one.
    let check = async |ann: &Deployer<'_>| {
        assert_cannot_change(&ann.client, &other).await?;
        for command in ["describe", "logs", "rollout status", "rollout promote"] {
            ann.assert_fails(&format!("{command} payroll"), OUTSIDE);
        }
        ann.assert_fails(&format!("deploy {payroll}"), OUTSIDE);
        let secret = "payroll-db".parse()?;
        assert_denied(
            ann.client.set_secret(&secret, Some(&value), None).await,
            "outside your scope",
        );
        assert_denied(ann.client.delete_secret(&secret).await, "outside your scope");
        let reader = write_pipeline(&cluster, "chat", "/chat", "TOKEN: {secret: payroll-db}")?;
        for command in ["deploy", "plan -f"] {
            ann.assert_fails(&format!("{command} {reader}"), "secret payroll-db ");
        }
        let status = ann.client.status().await?;
        let mut workers = status.nodes.iter().flat_map(|node| &node.workers);
        assert!(workers.all(|worker| worker.revision != other_revision));
        let secrets = format!("{:?}", ann.client.secrets().await?);
        for seen in [
            format!("{status:?}"),
            secrets,
            ann.run("key list")?,
            ann.run("describe node a")?,
        ] {
            assert!(seen.contains("team-a-") && !seen.contains("payroll"), "{seen}");
        }
        let records = ann.client.audit(None).await?;
        assert!(records.iter().all(|record| record.by == "ann"), "{records:?}");
        assert_contains(&ann.run("logs team-a-x")?, &["received hello"]);
        for (id, is_own) in searches.iter().zip([true, false]) {
            let lines = ann.run(&format!("logs --request {id}")).unwrap_or_default();
            assert_eq!(lines.contains(id), is_own, "{lines}");
        }
        anyhow::Ok(())
    };
    check(&ann).await?;
    let ann = Deployer::log_in(&cluster, leader, "--renew")?;
    check(&ann).await?;

    ann.run("delete team-a-x")?;
    let audit = cluster.run_mosectl(&["audit"])?;
    assert_contains(
        &audit,
        &["create key team-a (pipelines: chat,team-a-*)", "delete team-a-x"],
    );
    assert!(
        audit
            .lines()
            .any(|line| line.contains("token") && line.contains(SCOPE)),
        "{audit}"
    );
    assert!(
        !audit.contains(key.trim()) && !audit.contains(token.trim()),
        "{audit}"
    );
    assert!(
        !audit.contains("a value") && !audit.contains("delete payroll"),
        "{audit}"
    );
    assert_contains(&cluster.members[&follower].log(), &["call rejected", OUTSIDE]);
    let keys = cluster.run_json("key list")?;
    assert!(
        keys[0]["pipelines"].is_null() && keys[1]["pipelines"][1] == "team-a-*",
        "{keys}"
    );
    cluster.clean_up();
    Ok(())
}
