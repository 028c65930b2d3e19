//! Tests specific sequences of faults that random histories rarely contain.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mosec_control_plane::raft::MemberId;
use mosec_control_plane::raft::members::Progress;
use mosec_scheduler::state::{Command, Proposal, Reply};
use mosec_types::{Incarnation, NodeId};
use openraft::{ChangeMembers, ServerState};
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::client::view_of;
use crate::faults::{ChangeKind, request_change_step};
use crate::member::Member;
use crate::net::Net;
use crate::run::{Setup, create_member, create_members, in_virtual_time};

/// Maximum virtual time to wait for an event.
pub const TIMEOUT: Duration = Duration::from_secs(20);

pub struct Cluster {
    pub net: Arc<Net>,
    pub members: BTreeMap<MemberId, Member>,
}

impl Cluster {
    pub async fn start(seed: u64) -> Self {
        Self::start_with(seed, |_| {}).await
    }

    pub async fn start_with(seed: u64, edit: impl Fn(&mut Member)) -> Self {
        let setup = Setup {
            members: 3,
            ..Setup::default()
        };
        Self::start_with_setup(seed, setup, edit).await
    }

    async fn start_with_setup(seed: u64, setup: Setup, edit: impl Fn(&mut Member)) -> Self {
        let (mut rng, net) = (StdRng::seed_from_u64(seed), Net::new(seed));
        let mut members = create_members(&mut rng, &net, setup);
        for member in members.values_mut() {
            edit(member);
            member.start().await.unwrap();
        }
        Self { net, members }
    }

    pub fn member(&mut self, id: MemberId) -> &mut Member {
        self.members.get_mut(&id).unwrap()
    }

    /// Performs the steps of a membership change until it completes or is rejected.
    async fn change_membership(&self, member: MemberId, kind: ChangeKind) -> Result<(), String> {
        let steps = async {
            loop {
                if let Some(leader) = self.leader().and_then(|id| self.net.process(id)) {
                    match request_change_step(self.net.clone(), leader, member, kind).await {
                        Some(Ok(Progress::Done)) => return Ok(()),
                        Some(Err(error)) if error.is_rejected => return Err(error.reason),
                        _ => {}
                    }
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, steps)
            .await
            .expect("the membership change should complete")
    }

    /// Starts a new member and adds it to the cluster.
    async fn add_member(&mut self, member: MemberId) {
        let mut added = create_member(member, member, &self.net, self.members.keys().copied());
        added.start().await.unwrap();
        self.members.insert(member, added);
        self.change_membership(member, ChangeKind::Add).await.unwrap();
    }

    /// Removes a member and stops its process.
    async fn remove_member(&mut self, member: MemberId) {
        self.change_membership(member, ChangeKind::Remove).await.unwrap();
        self.members.remove(&member).unwrap().kill(false);
    }

    fn leader(&self) -> Option<MemberId> {
        self.members.keys().copied().find(|&id| {
            let raft = self.net.process(id).map(|process| process.handle.raft.metrics());
            raft.is_some_and(|metrics| metrics.borrow().state == ServerState::Leader)
        })
    }

    /// Registers a node through any member. Returns the version of the state that contains it.
    pub async fn register_node(&self, node: &str) -> u64 {
        let command = Command::RegisterNode {
            id: NodeId::new(node).unwrap(),
            incarnation: Incarnation(1),
            address: "host:7443".into(),
            labels: BTreeMap::new(),
            capacity: Default::default(),
            build: None,
        };
        let attempts = async {
            loop {
                for id in self.members.keys() {
                    let Some(process) = self.net.process(*id) else {
                        continue;
                    };
                    let reply = process
                        .propose(self.net.clone(), Proposal::from(command.clone()))
                        .await;
                    if let Some(Reply::Done { version }) = reply {
                        return version;
                    }
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, attempts)
            .await
            .expect("a registration should succeed")
    }

    /// Registers a node, waits until all members have it, and returns the nodes that each of them knows.
    async fn register_everywhere(&self, node: &str) -> Vec<Vec<String>> {
        self.wait_for_nodes(self.register_node(node).await).await
    }

    /// Waits until all members have applied `version`, and returns the nodes that each of them knows.
    pub async fn wait_for_nodes(&self, version: u64) -> Vec<Vec<String>> {
        let mut all = Vec::new();
        for id in self.members.keys() {
            let mut model = self.net.process(*id).unwrap().model.clone();
            let in_sync =
                tokio::time::timeout(TIMEOUT, model.wait_for(|model| model.version >= version)).await;
            let state = view_of(&in_sync.expect("the members should be in sync").unwrap());
            all.push(state.nodes.into_keys().collect());
        }
        all
    }
}

#[test]
fn leader_that_lost_log_entries_does_not_reuse_their_numbers() {
    for seed in 0..20 {
        in_virtual_time(async {
            let mut cluster = Cluster::start(seed).await;
            cluster.register_node("a").await;
            let leader = cluster.leader().expect("there should be a leader");
            // The followers form the majority. The leader's own disk is slow and may lose entries that are
            // not synced.
            *cluster.members[&leader].slow_disk.lock() = true;
            cluster.register_node("b").await;
            let restarted = cluster.member(leader);
            *restarted.slow_disk.lock() = false;
            restarted.kill(true);
            restarted.start().await.unwrap();
            let nodes = cluster.register_everywhere("c").await;
            assert_eq!(nodes, vec![["a", "b", "c"]; 3], "seed {seed}");
        });
    }
}

#[test]
fn members_are_replaced_one_by_one() {
    in_virtual_time(async {
        let mut cluster = Cluster::start(7).await;
        cluster.register_node("n0").await;
        for (old, new) in [(1, 4), (2, 5), (3, 6)] {
            cluster.add_member(new).await;
            cluster.remove_member(old).await;
        }
        let version = cluster.register_node("n1").await;
        assert_eq!(cluster.wait_for_nodes(version).await, vec![["n0", "n1"]; 3]);
        cluster.remove_member(4).await;
        cluster.remove_member(5).await;
        let version = cluster.register_node("n2").await;
        assert_eq!(cluster.wait_for_nodes(version).await, vec![["n0", "n1", "n2"]]);
        let result = cluster.change_membership(6, ChangeKind::Remove).await;
        assert_eq!(
            result,
            Err("member 6 is the only member, so it cannot be removed".to_owned())
        );
    });
}

#[test]
fn next_leader_completes_an_interrupted_membership_change() {
    for seed in 0..10 {
        in_virtual_time(async {
            let mut cluster = Cluster::start(seed).await;
            cluster.register_everywhere("a").await;
            let leader = cluster.leader().expect("there should be a leader");
            let (removed, remaining) = (leader % 3 + 1, (leader + 1) % 3 + 1);
            // Only responses to the leader are lost: the other member receives the first step of the membership change,
            // but the leader does not know this.
            cluster.net.block(remaining, leader);
            let raft = cluster.net.process(leader).unwrap().handle.raft.clone();
            cluster.member(removed).kill(false);
            let removal = ChangeMembers::RemoveVoters([removed].into());
            let request = tokio::spawn(async move { raft.change_membership(removal, false).await });
            let mut metrics = cluster.net.process(remaining).unwrap().handle.raft.metrics();
            let is_joint = |sets: &Vec<_>| sets.len() > 1;
            let joint =
                metrics.wait_for(|raft| is_joint(raft.membership_config.membership().get_joint_config()));
            tokio::time::timeout(TIMEOUT, joint).await.unwrap().unwrap();
            cluster.member(leader).kill(false);
            request.abort();
            cluster.net.heal();
            cluster.member(removed).start().await.unwrap();
            cluster.member(leader).start().await.unwrap();
            let voters = [leader.min(remaining), leader.max(remaining)];
            let ended = metrics.wait_for(|raft| {
                let membership = raft.membership_config.membership();
                !is_joint(membership.get_joint_config()) && membership.voter_ids().eq(voters)
            });
            let ended = tokio::time::timeout(TIMEOUT, ended).await;
            assert!(ended.is_ok(), "seed {seed}");
        });
    }
}

#[test]
fn a_member_with_an_empty_disk_forms_no_majority_with_an_outdated_one() {
    for seed in 0..10 {
        in_virtual_time(async {
            let mut cluster = Cluster::start(seed).await;
            cluster.register_everywhere("a").await;
            let leader = cluster.leader().expect("there should be a leader");
            let (outdated, empty) = (leader % 3 + 1, (leader + 1) % 3 + 1);
            cluster.member(outdated).kill(false);
            let version = cluster.register_node("b").await;
            cluster.member(leader).kill(false);
            cluster.member(empty).wipe();
            cluster.member(empty).start().await.unwrap();
            cluster.member(outdated).start().await.unwrap();
            tokio::time::sleep(TIMEOUT).await;
            assert_eq!(cluster.leader(), None, "seed {seed}");
            cluster.member(leader).start().await.unwrap();
            let later = cluster.register_node("c").await;
            assert!(later > version);
            assert_eq!(
                cluster.wait_for_nodes(later).await,
                vec![["a", "b", "c"]; 3],
                "seed {seed}"
            );
        });
    }
}

/// Virtual time that a member with an empty disk needs to catch up without faults.
const CATCH_UP_TIME: Duration = Duration::from_millis(1900);

/// Tests that votes of a lost disk do not count twice.
///
/// A candidate gets the vote of a member that then loses its disk. Before the candidate gets its last vote,
/// the member without its disk could help the former leader to commit a write.
async fn check_vote_after_disk_loss(seed: u64, size: u64) {
    let setup = Setup {
        members: size,
        // Votes are valid for three heartbeats, which leaves enough time for the other steps.
        heartbeat: Some(Duration::from_secs(1)),
        ..Setup::default()
    };
    let mut cluster = Cluster::start_with_setup(seed, setup, |_| {}).await;
    cluster.register_everywhere("a").await;
    assert_eq!(
        cluster.leader(),
        Some(1),
        "the initial member should be the first leader"
    );
    let half = size / 2;
    // Members with low numbers campaign first, so the candidate campaigns long before the members whose votes are
    // delayed.
    let (candidate, empty) = (2, half + 2);
    let with_leader: Vec<_> = [1].into_iter().chain(3..half + 2).collect();
    let delayed: Vec<_> = (half + 3..=size).collect();
    let net = cluster.net.clone();
    let block = |some: &[MemberId], others: &[MemberId]| {
        for &one in some {
            for &other in others {
                net.block(one, other);
                net.block(other, one);
            }
        }
    };
    block(&with_leader, &[&delayed[..], &[candidate, empty]].concat());
    delayed
        .iter()
        .for_each(|&to| net.set_delay(candidate, to, 2000..2001));
    let mut votes = net.process(empty).unwrap().handle.raft.metrics();
    let voted = votes.wait_for(|raft| raft.vote.leader_id.voted_for() == Some(candidate));
    tokio::time::timeout(TIMEOUT, voted).await.unwrap().unwrap();
    // Wait until the vote has arrived.
    tokio::time::sleep(Duration::from_millis(20)).await;
    net.heal();
    block(&with_leader, &delayed);
    block(&[candidate], &[&with_leader[..], &[empty]].concat());
    cluster.member(empty).wipe();
    cluster.member(empty).start().await.unwrap();
    let is_acknowledged = tokio::time::timeout(CATCH_UP_TIME, cluster.register_node("b"))
        .await
        .is_ok();
    tokio::time::sleep(Duration::from_secs(1)).await;
    net.heal();
    for nodes in cluster.register_everywhere("c").await {
        assert!(
            !is_acknowledged || nodes.iter().any(|node| node == "b"),
            "seed {seed} of {size} members: an acknowledged write was lost"
        );
    }
}

#[test]
fn votes_of_lost_disks_do_not_count_with_five_members() {
    (0..10).for_each(|seed| in_virtual_time(check_vote_after_disk_loss(seed, 5)));
}

#[test]
fn votes_of_lost_disks_do_not_count_with_seven_members() {
    (0..10).for_each(|seed| in_virtual_time(check_vote_after_disk_loss(seed, 7)));
}

#[test]
fn crash_during_snapshot_installation_loses_nothing() {
    for seed in 0..30 {
        in_virtual_time(async {
            let mut cluster = Cluster::start(seed).await;
            cluster.register_everywhere("first").await;
            let outdated = cluster.leader().expect("there should be a leader") % 3 + 1;
            cluster.member(outdated).kill(false);
            // Enough entries that the leader purges those that the member is missing.
            for node in 0..40 {
                cluster.register_node(&format!("n{node}")).await;
            }
            cluster.member(outdated).start().await.unwrap();
            tokio::time::sleep(Duration::from_millis(seed * 20)).await;
            cluster.member(outdated).kill(seed % 2 == 0);
            let started = cluster.member(outdated).start().await;
            assert_eq!(started, Ok(()), "seed {seed}");
            for nodes in cluster.register_everywhere("last").await {
                assert_eq!(nodes.len(), 42, "seed {seed}");
            }
        });
    }
}
