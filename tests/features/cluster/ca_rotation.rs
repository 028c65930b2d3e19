//! Tests the replacement of the certificate authority.

use std::path::Path;

use mosec_tests::{Cluster, Options, TIMEOUT, assert_contains, eventually, wait_until};
use mosec_tls::{ClusterCa, Identity};

use crate::copied_identity::{CopiedIdentity, end_of_link, end_of_stream, log_in, mosectl_as, state_of};
use crate::fixtures::pair_on_two_nodes;

/// Returns whether the identity in `dir` is from this authority, and trusts no other.
fn has_only(ca: &ClusterCa, dir: &Path) -> bool {
    Identity::load(dir).is_ok_and(|identity| {
        identity.authorities().fingerprints() == [ca.fingerprint()]
            && identity.certificate().issuer == Some(ca.fingerprint())
    })
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_authority_is_replaced_under_load_without_failed_requests() -> anyhow::Result<()> {
        let mut cluster = Cluster::start(Options::default().with_tokens("1h").with_gateways(2)).await?;
        // These requests are not sent again, so each link that is cut would fail some.
        let manifest =
            pair_on_two_nodes().replace("node_selector:", "delivery: at_most_once, node_selector:");
        assert_ne!(manifest, pair_on_two_nodes());
        cluster.deploy(&manifest)?;
        let (ann, bob) = (
            log_in(&cluster, 1, "viewer", "ann")?,
            log_in(&cluster, 1, "viewer", "bob")?,
        );
        let (agent, member) = (cluster.agent_address("a").to_owned(), cluster.member_address(1));
        let old = CopiedIdentity::of(&cluster, "gateway-0")?;
        let old_link = old.link(&agent).await?;
        cluster.gateways[1].kill()?;
        let load = cluster.client(0).start_load("/pair", 8);

        let new_dir = cluster.path("new-ca");
        let output = cluster.run_mosectl(&["ca", "rotate", "--dir", &new_dir])?;
        assert_contains(
            &output,
            &["not renewed yet: gateway/gateway-1, user/ann, user/bob"],
        );
        let new = ClusterCa::load(Path::new(&new_dir))?;
        // The replacement continues after a crash of the leader, and includes those who return or join meanwhile.
        let leader = cluster.leader()?;
        cluster.kill_member(leader)?;
        cluster.start_member(leader)?;
        cluster.restart_gateway(1).await?;
        cluster.wait_for_leader(TIMEOUT).await?;
        let running = 1 + leader % 3;
        assert_contains(
            &mosectl_as(&cluster, running, &ann, &["whoami"]).unwrap(),
            &["run `mosectl login --renew`"],
        );
        mosectl_as(&cluster, running, &ann, &["login", "--renew"]).unwrap();
        let cy = log_in(&cluster, running, "viewer", "cy")?;
        let has_renewed = || state_of(&cluster, "gateway/gateway-1").as_deref() == Some("valid");
        wait_until("the gateway renews", TIMEOUT, has_renewed).await?;
        let error = cluster.run_mosectl(&["ca", "rotate", "--finish"]).unwrap_err();
        assert_contains(&format!("{error:#}"), &["user/bob would be locked out"]);
        let old_stream = eventually("the member responds", TIMEOUT, || async {
            old.watch(&member).await.ok()
        })
        .await?;
        cluster.run_mosectl(&["ca", "rotate", "--finish", "--force"])?;

        let processes = [
            "control-1",
            "control-2",
            "control-3",
            "gateway-0",
            "gateway-1",
            "a",
            "b",
        ];
        let have_switched = || {
            processes
                .iter()
                .all(|name| has_only(&new, &cluster.dir().join(name)))
        };
        wait_until(
            "all processes trust only the new authority",
            TIMEOUT,
            have_switched,
        )
        .await?;
        end_of_stream(old_stream).await?;
        end_of_link(old_link).await?;
        load.wait_for_requests(200, TIMEOUT).await?;
        load.stop_and_expect_success().await;
        // If an upstream learns of the new authority seconds after a node, the node drains their link.
        let ends = [
            "replacing a link from before the new certificate authority",
            "link closed: the node has drained",
        ];
        for daemon in [&cluster.gateways[0], &cluster.agents["a"]] {
            let is_replaced = || ends.iter().any(|end| daemon.log().contains(end));
            wait_until("the old links end", TIMEOUT, is_replaced).await?;
        }

        // The old identities are refused, even if they trust the new authority.
        let current = old.identity.current();
        let old = CopiedIdentity {
            identity: Identity::from_pem(new.ca_pem(), current.cert_pem(), current.key_pem())?.into(),
            ..old
        };
        assert!(old.watch(&member).await.is_err() && old.link(&agent).await.is_err());
        assert!(mosectl_as(&cluster, 1, &bob, &["whoami"]).is_err());
        for dir in [&ann, &cy, &log_in(&cluster, 1, "viewer", "bob")?] {
            mosectl_as(&cluster, 1, dir, &["status"]).unwrap();
            assert!(has_only(&new, dir), "{}", dir.display());
        }
        let audit = cluster.run_mosectl(&["audit"])?;
        for action in ["also trust", "sign with", "renew the members with", "trust only"] {
            assert_contains(
                &audit,
                &[&format!("{action} the CA {:.16}", new.fingerprint().to_string())],
            );
        }
        let ca_dir = cluster.dir().join("ca");
        let is_promoted = || ClusterCa::load(&ca_dir).is_ok_and(|ca| ca.fingerprint() == new.fingerprint());
        wait_until("the members delete the old key", TIMEOUT, is_promoted).await?;

        // The saved topology is found under the new authority, and the members start with it.
        cluster.kill_members()?;
        cluster.restart_gateway(0).await?;
        cluster.restart_agent("a").await?;
        cluster
            .client(0)
            .post_until(200, "/pair", "{\"id\": 0}", TIMEOUT)
            .await?;
        cluster.start_members()?;
        cluster.wait_for_leader(TIMEOUT).await?;
        let error = cluster
            .run_mosectl(&["ca", "rotate", "--dir", &new_dir])
            .unwrap_err();
        assert_contains(&format!("{error:#}"), &["the cluster already has this CA"]);
        cluster.clean_up();
        Ok(())
    }
}
