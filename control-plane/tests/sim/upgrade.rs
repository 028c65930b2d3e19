//! Tests control planes whose members have different builds.

use std::collections::BTreeMap;
use std::time::Duration;

use mosec_scheduler::state::{Command, Format, Formats};
use mosec_types::{Incarnation, NodeId};

use crate::directed::{Cluster, TIMEOUT};
use crate::run::in_virtual_time;

/// Formats that an older build supports.
const OLDER_FORMATS: Formats = Formats {
    min: Format(1),
    max: Format(2),
};
/// Formats that a newer build supports.
const NEWER_FORMATS: Formats = Formats {
    min: Format(1),
    max: Format(3),
};
/// Maximum time for a format upgrade. The leader checks every second, but there may be an election first.
const UPGRADE_TIME: Duration = Duration::from_secs(5);

impl Cluster {
    async fn start_older(seed: u64) -> Self {
        let cluster = Self::start_with(seed, |member| member.set_formats(OLDER_FORMATS)).await;
        cluster.wait_for_format(2, &[1, 2, 3]).await;
        cluster
    }

    /// Kills a member and restarts it with another build.
    async fn change_build(&mut self, member: u64, formats: Formats) -> Result<(), String> {
        self.member(member).kill(false);
        self.member(member).set_formats(formats);
        self.member(member).start().await
    }

    fn current_format(&self, member: u64) -> u8 {
        self.net.process(member).unwrap().model.borrow().format.0
    }

    async fn wait_for_format(&self, format: u8, members: &[u64]) {
        for &id in members {
            let mut model = self.net.process(id).unwrap().model.clone();
            let changed =
                tokio::time::timeout(TIMEOUT, model.wait_for(|model| model.format == Format(format))).await;
            changed.expect("the format should be upgraded").unwrap();
        }
    }
}

#[test]
fn members_can_be_upgraded_one_by_one_during_writes() {
    for seed in 0..10 {
        in_virtual_time(async {
            let mut cluster = Cluster::start_older(seed).await;
            let mut names = Vec::new();
            for upgraded in 1..=3 {
                assert_eq!(
                    cluster.current_format(upgraded),
                    2,
                    "seed {seed}: the format changed before member {upgraded} was upgraded"
                );
                for phase in ["before", "after"] {
                    if phase == "after" {
                        cluster.change_build(upgraded, NEWER_FORMATS).await.unwrap();
                    }
                    for n in 0..10 {
                        names.push(format!("{phase}-{upgraded}-{n}"));
                        cluster.register_node(names.last().unwrap()).await;
                    }
                }
                if upgraded < 3 {
                    tokio::time::sleep(UPGRADE_TIME).await;
                }
            }
            cluster.wait_for_format(3, &[1, 2, 3]).await;
            let version = cluster.register_node("last").await;
            names.push("last".into());
            names.sort();
            assert_eq!(
                cluster.wait_for_nodes(version).await,
                vec![names; 3],
                "seed {seed}"
            );
        });
    }
}

#[test]
fn format_is_not_upgraded_while_a_member_is_down() {
    in_virtual_time(async {
        let mut cluster = Cluster::start_older(1).await;
        cluster.member(3).kill(false);
        for member in [1, 2] {
            cluster.change_build(member, NEWER_FORMATS).await.unwrap();
        }
        cluster.register_node("a").await;
        tokio::time::sleep(UPGRADE_TIME).await;
        assert_eq!(cluster.current_format(1), 2);
        cluster.member(3).set_formats(NEWER_FORMATS);
        cluster.member(3).start().await.unwrap();
        cluster.wait_for_format(3, &[1, 2, 3]).await;
    });
}

#[test]
fn a_newer_member_uses_the_format_of_older_members() {
    for newer in 1..=3 {
        in_virtual_time(async {
            let mut cluster = Cluster::start_older(newer).await;
            cluster.change_build(newer, NEWER_FORMATS).await.unwrap();
            // The newer member must also work as the leader. It can become the leader when the others restart.
            for other in (1..=3).filter(|&other| other != newer) {
                cluster.change_build(other, OLDER_FORMATS).await.unwrap();
                let version = cluster.register_node(&format!("n{other}")).await;
                cluster.wait_for_nodes(version).await;
                tokio::time::sleep(UPGRADE_TIME).await;
            }
            for member in 1..=3 {
                assert_eq!(cluster.current_format(member), 2);
                assert_eq!(cluster.net.process(member).unwrap().raft_error(), None);
            }
        });
    }
}

#[test]
fn a_new_leader_uses_the_current_format_before_it_has_applied_its_log() {
    for seed in 0..10 {
        in_virtual_time(async {
            let mut cluster = Cluster::start(seed).await;
            cluster.wait_for_format(Formats::BUILD.max.0, &[1, 2, 3]).await;
            // After all members have restarted, none of them knows at first how much of its log was committed.
            for member in 1..=3 {
                cluster.member(member).kill(true);
            }
            for member in 1..=3 {
                cluster.member(member).start().await.unwrap();
            }
            let command = Command::RegisterNode {
                id: NodeId::new("a").unwrap(),
                incarnation: Incarnation(1),
                address: "host:7443".into(),
                labels: BTreeMap::new(),
                capacity: Default::default(),
                build: Some("1.2.3".into()),
            };
            let registration = async {
                loop {
                    for member in 1..=3 {
                        let handle = cluster.net.process(member).unwrap().handle.clone();
                        if handle.register(command.clone()).await.is_ok() {
                            return handle;
                        }
                    }
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            let leader = tokio::time::timeout(TIMEOUT, registration).await.unwrap();
            let model = leader.model.borrow().clone();
            let node = model.nodes.values().next().unwrap();
            assert_eq!(
                node.build.as_deref(),
                Some("1.2.3"),
                "seed {seed}: the leader used an older format, which has no build"
            );
        });
    }
}

#[test]
fn a_build_that_does_not_support_the_current_format_reports_an_error_and_applies_nothing() {
    in_virtual_time(async {
        let mut cluster = Cluster::start_with(1, |member| member.set_formats(NEWER_FORMATS)).await;
        cluster.wait_for_format(3, &[1, 2, 3]).await;
        // Start with the existing disk.
        let error = cluster.change_build(3, OLDER_FORMATS).await.unwrap_err();
        assert!(
            error.starts_with("the cluster is at format 3, and this build"),
            "{error}"
        );
        // Start with an empty disk, which contains no format.
        cluster.member(3).wipe();
        cluster.member(3).start().await.unwrap();
        let process = cluster.net.process(3).unwrap();
        let error = tokio::time::timeout(TIMEOUT, process.inbox.unsupported_format.wait()).await;
        let text = error.expect("the member should learn the format").to_string();
        assert!(
            text.starts_with("the cluster is at format 3, and this build"),
            "{text}"
        );
        assert_eq!(
            process.model.borrow().version,
            0,
            "the member should apply nothing"
        );
        // The other members work without member 3.
        cluster.register_node("a").await;
    });
}
