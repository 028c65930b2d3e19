//! Tests agents with `--leave-on-stop`, and tokens with which they join again and again.

use std::fs;

use mosec_api::{ClientConfig, ControlClient};
use mosec_tests::{Cluster, Daemon, Options, TIMEOUT, assert_contains, binary, service_manifest};
use mosec_tls::Identity;
use mosec_types::{Incarnation, NodeId};
use rustix::process::Signal;

/// Starts a cluster whose only agent, `pod-a`, serves `/gated`. Workers cannot start while the file `gate` exists.
async fn start_cluster(members: usize, flag: &'static str) -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(Options {
        members,
        agents: vec!["pod-a"],
        agent_flags: vec![flag],
        cert_ttl: Some("1h"),
        ..Options::default()
    })
    .await?;
    let token = cluster.run("token create --role agent --ttl never --uses unlimited --names pod-*")?;
    for name in ["pod-a", "pod-b"] {
        fs::write(cluster.path(&format!("{name}.token")), &token)?;
    }
    let gate = cluster.path("gate");
    let stages = format!("stages:\n  - {{name: only, worker: \"gated:Gated\", env: {{GATE: {gate}}}}}\n");
    cluster.deploy(&service_manifest("gated", &stages))?;
    Ok(cluster)
}

async fn wait_for_nodes(cluster: &Cluster, expected: &[&str]) -> anyhow::Result<()> {
    let are_listed = |nodes: Vec<(String, String)>| {
        let nodes = nodes
            .iter()
            .map(|(name, health)| (name.as_str(), health.as_str()));
        nodes.eq(expected.iter().map(|name| (*name, "up")))
    };
    let description = format!("the nodes are {expected:?}");
    cluster
        .wait_for_status(&description, TIMEOUT, |status| are_listed(status.nodes()))
        .await
        .map(drop)
}

async fn begin_to_leave(cluster: &Cluster, agent: &str) -> anyhow::Result<()> {
    cluster.agents[agent].signal(Signal::TERM)?;
    cluster.wait_for_output("node list", "drain").await.map(drop)
}

/// Waits until an agent has exited without an error, and returns its log.
async fn wait_for_exit(cluster: &mut Cluster, name: &str) -> anyhow::Result<String> {
    let mut agent = cluster.agents.remove(name).expect("the agent has started");
    assert_eq!(agent.wait_for_exit(TIMEOUT).await?, Some(0), "{}", agent.log());
    Ok(agent.log())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_is_removed_even_if_its_replicas_cannot_move_or_its_agent_is_killed() -> anyhow::Result<()>
    {
        let mut cluster = start_cluster(1, "--leave-on-stop=4s").await?;
        cluster.agents["pod-a"].signal(Signal::TERM)?;
        let log = wait_for_exit(&mut cluster, "pod-a").await?;
        assert_contains(
            &log,
            &[
                "--leave-on-stop has expired after 4s",
                "the node has left the cluster",
            ],
        );
        wait_for_nodes(&cluster, &[]).await?;

        cluster.start_agent("pod-b")?;
        cluster.client(0).post_until(200, "/gated", "{}", TIMEOUT).await?;
        begin_to_leave(&cluster, "pod-b").await?;
        cluster.kill_agent("pod-b")?;
        cluster.start_agent("pod-a")?;
        wait_for_nodes(&cluster, &["pod-a"]).await?;
        cluster.clean_up();
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_agent_does_not_wait_for_a_stopped_control_plane() -> anyhow::Result<()> {
        let mut cluster = start_cluster(1, "--leave-on-stop=1h").await?;
        cluster.kill_member(1)?;
        cluster.agents["pod-a"].signal(Signal::TERM)?;
        let log = wait_for_exit(&mut cluster, "pod-a").await?;
        assert_contains(&log, &["because the control plane is unavailable"]);
        cluster.clean_up();
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn agents_replace_each_other_without_a_failed_request() -> anyhow::Result<()> {
        let mut cluster = start_cluster(3, "--leave-on-stop=2m").await?;
        let load = cluster.client(0).start_load("/gated", 4);
        // The successor comes late and starts slowly, and the leader fails meanwhile.
        fs::write(cluster.path("gate"), "")?;
        begin_to_leave(&cluster, "pod-a").await?;
        cluster.start_agent("pod-b")?;
        let is_moving = |status: &mosec_tests::Status| status.workers("gated", "only").len() == 2;
        cluster
            .wait_for_status("the replica moves", TIMEOUT, is_moving)
            .await?;
        cluster.kill_member(cluster.leader()?)?;
        cluster.wait_for_leader(TIMEOUT).await?;
        load.wait_for_requests(200, TIMEOUT).await?;
        assert!(!cluster.agents["pod-a"].log().contains("all replicas have moved"));
        fs::remove_file(cluster.path("gate"))?;
        assert_contains(
            &wait_for_exit(&mut cluster, "pod-a").await?,
            &["all replicas have moved"],
        );
        wait_for_nodes(&cluster, &["pod-b"]).await?;

        // The first name returns without its disk.
        fs::remove_dir_all(cluster.path("pod-a"))?;
        fs::remove_dir_all(cluster.path("state-pod-a"))?;
        cluster.start_agent("pod-a")?;
        cluster.agents["pod-b"].signal(Signal::TERM)?;
        wait_for_exit(&mut cluster, "pod-b").await?;
        wait_for_nodes(&cluster, &["pod-a"]).await?;

        // The second one returns with its disk.
        cluster.start_agent("pod-b")?;
        cluster.agents["pod-a"].signal(Signal::TERM)?;
        wait_for_exit(&mut cluster, "pod-a").await?;
        wait_for_nodes(&cluster, &["pod-b"]).await?;
        load.wait_for_requests(50, TIMEOUT).await?;
        load.stop_and_expect_success().await;
        assert_contains(
            &cluster.run_mosectl(&["token", "list"])?,
            &["pod-*", "2/unlimited", "never"],
        );
        cluster.clean_up();
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_certificate_authority_locks_out_only_hosts_that_have_left() -> anyhow::Result<()> {
    let mut cluster = start_cluster(1, "--leave-on-stop=2m").await?;
    cluster.start_agent("pod-b")?;
    wait_for_nodes(&cluster, &["pod-a", "pod-b"]).await?;
    cluster.agents["pod-b"].signal(Signal::TERM)?;
    wait_for_exit(&mut cluster, "pod-b").await?;
    let token = cluster.run("token create --role gateway --ttl never --uses unlimited --names edge-*")?;
    let args = [
        "--name=edge-1".to_owned(),
        "--address=127.0.0.1".to_owned(),
        "--port=0".to_owned(),
        format!("--control-plane={}", cluster.member_address(1)),
        format!("--identity={}", cluster.path("edge-1")),
        format!("--join-token={}", token.trim()),
    ];
    let mut edge = Daemon::start("edge-1", cluster.dir(), &binary("mosec-gateway"), &args)?;
    cluster
        .wait_for_status("both gateways report", TIMEOUT, |it| it.gateways().len() == 2)
        .await?;
    edge.kill()?;
    cluster.run_mosectl(&["ca", "rotate", "--dir", &cluster.path("new-ca")])?;
    let error = cluster.run("ca rotate --finish").unwrap_err();
    assert_contains(&format!("{error:#}"), &["gateway/edge-1 would be locked out"]);
    cluster.run("revoke gateway/edge-1")?;
    cluster.run_mosectl(&["ca", "rotate", "--finish"])?;
    cluster.client(0).post_until(200, "/gated", "{}", TIMEOUT).await?;
    cluster.clean_up();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_node_keeps_its_name_and_no_other_agent_can_remove_it() -> anyhow::Result<()> {
    let mut cluster = start_cluster(1, "--leave-on-stop=2m").await?;
    let member = cluster.member_address(1);
    cluster.issue_certificate_to("agent", "other", "other")?;
    let identity = Identity::load(cluster.path("other").as_ref())?;
    let other = ControlClient::new(ClientConfig::new(vec![member.clone()], Some(identity)))?;
    let refused = other.leave(&NodeId::new("pod-a")?, Incarnation(1), true).await;
    assert_eq!(
        refused.unwrap_err().to_string(),
        "node other may not act for node pod-a"
    );

    let args = [
        "--listen=127.0.0.1:0".to_owned(),
        "--name=pod-a".to_owned(),
        format!("--control-plane={member}"),
        format!("--identity={}", cluster.path("namesake")),
        format!("--join-token=@{}", cluster.path("pod-a.token")),
    ];
    let namesake = Daemon::start("namesake", cluster.dir(), &binary("mosec-node-agent"), &args)?;
    let problem = namesake
        .wait_for_log("cannot join the cluster; trying again", "error")
        .await?;
    assert_eq!(
        problem,
        "agent/pod-a is running: stop it, or choose another --name"
    );
    cluster.kill_agent("pod-a")?;
    namesake.wait_for_log("node registered", "node").await?;

    for (flags, expected) in [
        (
            "--role admin --ttl never",
            "found never: only tokens for agents and gateways can last longer",
        ),
        (
            "--role control-plane --uses unlimited",
            "expected agent or gateway",
        ),
        ("--role viewer --names *", "expected agent or gateway"),
        (
            "--role agent --uses 257",
            "expected 1 to 256 or unlimited, found 257",
        ),
        ("--role agent --names pod", "such as 'spot-*'"),
    ] {
        let args: Vec<_> = ["token", "create"].into_iter().chain(flags.split(' ')).collect();
        let output = cluster.mosectl(&args)?;
        assert!(!output.status.success(), "{flags}");
        assert_contains(&String::from_utf8_lossy(&output.stderr), &[expected]);
    }
    cluster.clean_up();
    Ok(())
}
