//! Tests what a copy of an identity can do before and after `mosectl revoke`.

use std::path::Path;
use std::time::Instant;

use anyhow::Context as _;
use mosec_api::{TopologyCache, is_revoked};
use mosec_link::transport::{ListenerConfig, QuicListener};
use mosec_tests::{Cluster, Options, TIMEOUT, assert_contains, eventually, wait_until};
use mosec_tls::Identity;
use mosec_types::Incarnation;
use tokio::time::timeout;

use crate::copied_identity::{CopiedIdentity, end_of_link, end_of_stream, log_in, mosectl_as, state_of};
use crate::fixtures::pair_on_two_nodes;

/// Waits until a member rejects the identity because it is revoked.
async fn wait_for_rejection(cluster: &Cluster, member: u64, copy: &CopiedIdentity) -> anyhow::Result<()> {
    let address = cluster.member_address(member);
    eventually("the member rejects the identity", TIMEOUT, || async {
        copy.watch(&address).await.err().filter(is_revoked).map(drop)
    })
    .await
}

/// Prints a table with the time that each revocation takes.
#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_ends_the_calls_links_and_renewals_of_each_role() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(
        Options::default()
            .with_gateways(2)
            .with_agents(&["a", "b", "c"])
            .with_tokens("1h"),
    )
    .await?;
    cluster.deploy(&pair_on_two_nodes())?;
    let load = cluster.client(0).start_load("/pair", 2);
    for (role, name) in [("viewer", "vera"), ("deployer", "dan"), ("admin", "ada")] {
        log_in(&cluster, 1, role, name)?;
    }
    let (agent, leader) = (cluster.agent_address("a").to_owned(), cluster.leader()?);
    let followers: Vec<_> = (1..=3).filter(|member| *member != leader).collect();
    let (follower, removed) = (followers[0], followers[1]);
    let (address, member_name) = (cluster.member_address(follower), format!("control-{removed}"));
    let removed_number = removed.to_string();
    let mut copies = Vec::new();
    for name in ["vera", "dan", "ada", "gateway-1", "c", &member_name] {
        // The copy renews first, so its certificate is not the one that the owner has.
        let copy = CopiedIdentity::of(&cluster, name)?;
        copy.renew(&address).await?;
        let stream = copy.watch(&address).await?;
        let has_links = ["gateway-1", "c"].contains(&name);
        let link = if has_links {
            Some(copy.link(&agent).await?)
        } else {
            None
        };
        let command = match name == member_name {
            true => vec!["cluster", "remove", &removed_number],
            false => vec!["revoke", name],
        };
        let started = Instant::now();
        cluster.run_mosectl(&command)?;
        end_of_stream(stream).await?;
        if let Some(link) = link {
            end_of_link(link).await?;
        }
        let peer = copy.identity.current().peer().clone();
        eprintln!(
            "{peer}: stream and link ended {:?} after the command began",
            started.elapsed()
        );
        for member in [leader, follower] {
            wait_for_rejection(&cluster, member, &copy).await?;
        }
        assert!(copy.link(&agent).await.is_err(), "{peer} opens a link");
        assert_contains(
            &format!("{:#}", copy.renew(&address).await.unwrap_err()),
            &["was revoked"],
        );
        assert_eq!(state_of(&cluster, &peer.account()).as_deref(), Some("revoked"));
        copies.push(copy);
    }
    load.stop_and_expect_success().await;
    // Those who call the removed member must not take its revocation for their own.
    let status = copies[5].forward_call(&address).await.unwrap_err();
    assert_eq!(
        (status.code(), is_revoked(&status)),
        (tonic::Code::Unavailable, false)
    );

    // The owners are locked out, too, and say why.
    let error = mosectl_as(&cluster, leader, &cluster.dir().join("ada"), &["status"]).unwrap_err();
    assert_contains(
        &error,
        &["this identity of user/ada was revoked: ask an admin for a token"],
    );
    let mut revoked_agent = cluster.agents.remove("c").context("no agent")?;
    assert_eq!(revoked_agent.wait_for_exit(TIMEOUT).await?, Some(1));
    assert_contains(&revoked_agent.log(), &["this identity of agent/c was revoked"]);
    cluster.wait_for_member_removal(removed).await?;
    let audit = cluster.run_mosectl(&["audit"])?;
    for action in [
        "revoke user/ada",
        "revoke agent/c",
        "revoke the identity of member",
    ] {
        assert_contains(&audit, &[action]);
    }

    // An agent that restarts without a control plane still knows the revocations.
    wait_for_saved_revocation(&cluster, "a", &format!("control-plane/{member_name}")).await?;
    for member in [leader, follower] {
        cluster.kill_member(member)?;
    }
    cluster.restart_agent("a").await?;
    let valid = CopiedIdentity::of(&cluster, "gateway-0")?;
    eventually("the agent accepts links", TIMEOUT, || async {
        valid.link(&agent).await.ok().map(drop)
    })
    .await?;
    assert!(copies[3].link(&agent).await.is_err() && copies[4].link(&agent).await.is_err());

    for member in [leader, follower] {
        cluster.start_member(member)?;
    }
    cluster.wait_for_leader(TIMEOUT).await?;
    for copy in &copies {
        for member in [leader, follower] {
            wait_for_rejection(&cluster, member, copy).await?;
        }
    }
    // The name can return with a new token. Its copies stay locked out.
    let dir = log_in(&cluster, leader, "admin", "ada")?;
    assert_contains(
        &mosectl_as(&cluster, leader, &dir, &["whoami"]).unwrap(),
        &["admin/ada in cluster test"],
    );
    wait_for_rejection(&cluster, leader, &copies[2]).await?;
    cluster.clean_up();
    Ok(())
}

/// Waits until the topology in the data directory of a process contains a revocation.
async fn wait_for_saved_revocation(cluster: &Cluster, process: &str, account: &str) -> anyhow::Result<()> {
    let identity = Identity::load(&cluster.dir().join(process))?;
    let cache = TopologyCache::open(Path::new(&cluster.path(&format!("state-{process}"))), identity)?;
    let is_saved = || cache.load().trust.revoked.contains_key(account);
    wait_until("the process saves the revocation", TIMEOUT, is_saved).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn gateways_leave_a_revoked_agent_even_if_they_were_offline() -> anyhow::Result<()> {
        let mut cluster = Cluster::start(Options::default().with_gateways(2).with_tokens("1h")).await?;
        cluster.deploy(&pair_on_two_nodes())?;
        cluster.gateways[1].kill()?;
        // The copy takes the address of the agent, and gets the link of the running gateway.
        let copy = CopiedIdentity::of(&cluster, "a")?;
        cluster.kill_agent("a")?;
        let address = cluster.agent_address("a").parse()?;
        let listener = eventually("the port is free", TIMEOUT, || async {
            QuicListener::bind(address, ListenerConfig::new(&copy.identity, Incarnation(1))).ok()
        })
        .await?;
        let link = timeout(TIMEOUT, listener.accept()).await?.context("no link")?;
        assert_eq!(link.peer.name.as_str(), "gateway-0");
        cluster.run_mosectl(&["revoke", "agent/a"])?;
        end_of_link(link).await?;
        assert_contains(
            &cluster.gateways[0].log(),
            &["the identity of agent/a was revoked"],
        );

        let leader = cluster.leader()?;
        cluster.kill_member(leader)?;
        cluster.restart_gateway(1).await?;
        wait_for_saved_revocation(&cluster, "gateway-1", "agent/a").await?;
        for member in (1..=3).filter(|member| *member != leader) {
            wait_for_rejection(&cluster, member, &copy).await?;
        }
        cluster.clean_up();
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_owner_and_a_copy_cannot_both_renew() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::minimal().with_tokens("1h")).await?;
    // A new cluster records renewals from the moment at which it has raised its format.
    let records_identities = || state_of(&cluster, "control-plane/control-1").is_some();
    wait_until("the member is listed", TIMEOUT, records_identities).await?;
    let dir = log_in(&cluster, 1, "deployer", "dan")?;
    let copy = CopiedIdentity::of(&cluster, "dan")?;
    let run = |dir, args| mosectl_as(&cluster, 1, dir, args);
    run(&copy.dir, &["login", "--renew"]).unwrap();
    assert_contains(&run(&dir, &["whoami"]).unwrap(), &["a newer key has this name"]);
    assert_contains(
        &run(&dir, &["login", "--renew"]).unwrap_err(),
        &["run `mosectl revoke user/dan`"],
    );
    assert_eq!(state_of(&cluster, "user/dan").as_deref(), Some("copied"));
    assert_contains(&cluster.run_mosectl(&["audit"])?, &["renew deployer/dan"]);

    // Identities from `mosectl ca issue` and those of members are listed when they have connected.
    for name in [
        "user/tests",
        "control-plane/control-1",
        "agent/a",
        "gateway/gateway-0",
    ] {
        let is_listed = || state_of(&cluster, name).as_deref() == Some("valid");
        wait_until("the identity is listed", TIMEOUT, is_listed).await?;
    }
    for (name, expected) in [
        ("dann", "did you mean dan?"),
        ("tests", "your own identity"),
        ("control-1", "run `mosectl cluster remove 1`"),
    ] {
        assert_contains(
            &format!("{:#}", cluster.run_mosectl(&["revoke", name]).unwrap_err()),
            &[expected],
        );
    }
    cluster.clean_up();
    Ok(())
}
