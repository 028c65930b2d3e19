//! A control-plane member with a simulated disk and network. Its Raft log, state machine and elections are the real
//! code.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use mosec_control_plane::Config;
use mosec_control_plane::raft::describe::Description;
use mosec_control_plane::raft::election::{self, ElectionTiming};
use mosec_control_plane::raft::handle::{ProposeError, RaftHandle};
use mosec_control_plane::raft::leader_contact::LeaderContact;
use mosec_control_plane::raft::members::{BundleStatus, MembershipChanger, finish_changes};
use mosec_control_plane::raft::peers::Peers;
use mosec_control_plane::raft::recovery::{self, OtherMembers, Recovery};
use mosec_control_plane::raft::store::blocking::Blocking;
use mosec_control_plane::raft::store::log_store::{LogStore, Owner};
use mosec_control_plane::raft::store::snapshot::StoredSnapshot;
use mosec_control_plane::raft::store::state_machine::{Snapshots, StateMachine};
use mosec_control_plane::raft::transport::inbox::Inbox;
use mosec_control_plane::raft::{MemberId, format_upgrade};
use mosec_control_plane::server::{QUORUM_TIMEOUT, bootstrap, raft_config};
use mosec_scheduler::state::{Formats, Model, Proposal, Reply};
use openraft::{BasicNode, Raft};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::disk::{Disk, DiskError};
use crate::net::{Net, Network, PauseGate};

/// Timeout for forwarding a call to the leader, as in the real API.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);

/// A member with its disk. Its process may restart several times.
pub struct Member {
    config: Config,
    net: Arc<Net>,
    pub disk: Disk,
    pub slow_disk: Arc<Mutex<bool>>,
    snapshot: Arc<Mutex<Option<StoredSnapshot>>>,
    rng: StdRng,
    starts: u64,
}

/// One process of a member.
pub struct Process {
    /// Number of times that this member has started, including this time.
    pub generation: u64,
    pub handle: RaftHandle,
    pub model: watch::Receiver<Arc<Model>>,
    pub inbox: Inbox,
    pub members: MembershipChanger<Network, NoBundles>,
    pub gate: Arc<PauseGate>,
    pub killed: CancellationToken,
}

/// Code bundles are not simulated, because they have their own tests.
#[derive(Clone)]
pub struct NoBundles;

impl BundleStatus for NoBundles {
    async fn missing_bundles(&self, _: MemberId, _: &str) -> Result<usize, String> {
        Ok(0)
    }
}

impl Member {
    pub fn new(config: Config, net: Arc<Net>, seed: u64, disk_error: DiskError) -> Self {
        Self {
            config,
            net,
            disk: Disk::new(disk_error),
            slow_disk: Arc::default(),
            snapshot: Arc::default(),
            rng: StdRng::seed_from_u64(seed),
            starts: 0,
        }
    }

    /// Changes the build that the member uses from its next start on.
    pub fn set_formats(&mut self, formats: Formats) {
        self.config.formats = formats;
    }

    /// Starts the member's process in the same way as `ControlPlane::build` and `run`.
    pub async fn start(&mut self) -> Result<(), String> {
        let to_text = |error: &dyn std::fmt::Display| error.to_string();
        self.starts += 1;
        let gate = Arc::new(PauseGate::default());
        let log_disk = Blocking::Inline(self.disk_delay(&gate, 4));
        // Snapshots take longer to write than log entries.
        let snapshot_disk = Blocking::Inline(self.disk_delay(&gate, 100));
        let (config, member) = (&self.config, self.config.member);
        let owner = Owner {
            cluster_id: config.cluster_id.clone(),
            member,
        };
        let snapshots = Snapshots::Memory(self.snapshot.clone());
        let (machine, model) =
            StateMachine::open_on(snapshot_disk, snapshots, config.formats).map_err(|e| to_text(&e))?;
        let saved = Some(machine.last_snapshot());
        let log = LogStore::open_on(log_disk, self.disk.open(), &owner, config.formats, saved)
            .map_err(|e| to_text(&e))?;
        let leader_contact = Arc::new(LeaderContact::default());
        let network = Network {
            net: self.net.clone(),
            from: member,
            generation: self.starts,
            leader_contact: leader_contact.clone(),
        };
        let raft = raft_config(config).map_err(|e| to_text(&e))?;
        let raft = Raft::new(member, Arc::new(raft), network.clone(), log.clone(), machine)
            .await
            .map_err(|e| to_text(&e))?;
        let handle = RaftHandle {
            raft: raft.clone(),
            member,
            peers: Arc::new(Peers::new(config.initial_members.clone(), None)),
            quorum_timeout: QUORUM_TIMEOUT,
            change_lock: Arc::default(),
            lease: ElectionTiming::lease(config.raft.heartbeat),
            model: model.clone(),
        };
        handle.peers.set_raft_metrics(raft.metrics());
        let process = Arc::new(Process {
            generation: self.starts,
            members: MembershipChanger {
                cluster_id: config.cluster_id.clone(),
                handle: handle.clone(),
                describer: network.clone(),
                bundles: NoBundles,
            },
            handle: handle.clone(),
            model,
            inbox: Inbox {
                raft: raft.clone(),
                leader_contact,
                recovery: Arc::new(Recovery::new(log.is_catching_up())),
                formats: config.formats,
                unsupported_format: Arc::default(),
            },
            gate: gate.clone(),
            killed: CancellationToken::new(),
        });
        self.net.add_process(process.clone());
        let bootstraps = config.initial_members.keys().next() == Some(&member);
        let heartbeat = config.raft.heartbeat;
        let nodes: BTreeMap<_, _> = config
            .initial_members
            .iter()
            .map(|(&id, address)| (id, BasicNode::new(address)))
            .collect();
        let describer = network;
        let others = OtherMembers {
            describer: describer.clone(),
            cluster_id: config.cluster_id.clone(),
            member,
            initial_members: nodes.clone(),
            seeds: config.seeds.clone(),
        };
        let (inbox, killed) = (process.inbox.clone(), process.killed.clone());
        spawn_pausable(
            &gate,
            election::run(inbox.clone(), member, heartbeat, killed.clone()),
        );
        spawn_pausable(&gate, finish_changes(handle.clone(), killed.clone()));
        let upgrade = format_upgrade::run(
            handle,
            config.cluster_id.clone(),
            config.formats,
            describer,
            killed.clone(),
        );
        spawn_pausable(&gate, upgrade);
        spawn_pausable(&gate, async move {
            recovery::run(&inbox.recovery, &inbox.raft, &log, others, &killed).await;
            if bootstraps && inbox.recovery.is_in_sync() {
                // Fails if the process has stopped.
                bootstrap(&inbox.raft, nodes).await.ok();
            }
        });
        Ok(())
    }

    /// Returns a function that waits as long as a disk write takes: a random time up to `millis`, or up to
    /// one second on a slow disk.
    fn disk_delay(
        &mut self,
        gate: &Arc<PauseGate>,
        millis: u64,
    ) -> mosec_control_plane::raft::store::blocking::SyncDelay {
        let rng = Arc::new(Mutex::new(StdRng::seed_from_u64(self.rng.random())));
        let (slow, gate) = (self.slow_disk.clone(), gate.clone());
        Arc::new(move || {
            let max_millis = if *slow.lock() {
                (millis * 100).min(1000)
            } else {
                millis
            };
            let delay = Duration::from_millis(rng.lock().random_range(0..max_millis));
            let gate = gate.clone();
            Box::pin(async move {
                tokio::time::sleep(delay).await;
                gate.wait_until_resumed().await;
            })
        })
    }

    /// Stops the process immediately. With `with_power_loss`, the machine also loses power, and with it data that
    /// is not synced.
    pub fn kill(&mut self, with_power_loss: bool) {
        if with_power_loss {
            self.disk.lose_power(&mut self.rng);
        } else {
            self.disk.stop_process();
        }
        self.stop_process();
    }

    /// Stops the process and deletes its disk.
    pub fn wipe(&mut self) {
        self.disk.wipe();
        self.stop_process();
        self.snapshot = Arc::default();
    }

    fn stop_process(&mut self) {
        if let Some(process) = self.net.process(self.config.member) {
            process.killed.cancel();
            // Open the gate, because tasks of a stopped process would otherwise wait forever.
            process.gate.set_paused(false);
            let raft = process.handle.raft.clone();
            tokio::spawn(async move { raft.shutdown().await.ok() });
        }
        self.net.remove_process(self.config.member);
        // Copy the snapshot, so that remaining tasks of the stopped process cannot change it.
        let snapshot = self.snapshot.lock().clone();
        self.snapshot = Arc::new(Mutex::new(snapshot));
    }
}

impl Process {
    pub fn id(&self) -> MemberId {
        self.handle.member
    }

    /// Writes like the API: on this member if it is the leader, otherwise through the leader. Returns `None` if the
    /// result is unknown.
    pub async fn propose(self: Arc<Self>, net: Arc<Net>, proposal: Proposal) -> Option<Reply> {
        let leader = match self.handle.propose(proposal.clone()).await {
            Ok(reply) => return Some(reply),
            Err(ProposeError::NotLeader { leader }) => leader?.id,
            Err(_) => return None,
        };
        if leader == self.id() {
            return None;
        }
        let work = |to: Arc<Self>| -> crate::net::BoxFuture<Option<Reply>> {
            let proposal = proposal.clone();
            Box::pin(async move { to.handle.propose(proposal).await.ok() })
        };
        // Treats rejections and timeouts as missing responses.
        net.call(&self, leader, FORWARD_TIMEOUT, false, work)
            .await
            .unwrap_or_default()
    }

    /// Reads like the API. If `with_barrier` is false, returns this member's local state, which may be outdated.
    pub async fn read(self: Arc<Self>, net: Arc<Net>, with_barrier: bool) -> Option<Arc<Model>> {
        let leader = match self.clone().read_locally(with_barrier).await {
            Ok(model) => return Some(model),
            Err(ProposeError::NotLeader { leader }) => leader?.id,
            Err(_) => return None,
        };
        if leader == self.id() {
            return None;
        }
        let work = |to: Arc<Self>| -> crate::net::BoxFuture<Option<Arc<Model>>> {
            Box::pin(async move { to.read_locally(with_barrier).await.ok() })
        };
        net.call(&self, leader, FORWARD_TIMEOUT, false, work)
            .await
            .unwrap_or_default()
    }

    async fn read_locally(self: Arc<Self>, with_barrier: bool) -> Result<Arc<Model>, ProposeError> {
        if with_barrier {
            self.handle.read_barrier().await?;
        }
        Ok(self.model.borrow().clone())
    }

    /// Returns the member's description for other members.
    pub async fn description(&self) -> Result<Description, String> {
        let position = self.inbox.position().await.map_err(|error| error.to_string())?;
        let metrics = self.handle.raft.metrics();
        let metrics = metrics.borrow();
        Ok(Description {
            cluster_id: "sim".into(),
            member: self.id(),
            process: 0,
            copies: Vec::new(),
            build: String::new(),
            formats: self.inbox.formats,
            format: self.model.borrow().format,
            is_in_sync: self.inbox.recovery.is_in_sync(),
            has_ca_key: false,
            secrets_keys: Vec::new(),
            admin: None,
            leader: metrics.current_leader,
            last_applied: metrics.last_applied,
            position,
        })
    }

    /// Returns the member's state for error messages.
    pub fn debug_state(&self) -> String {
        let metrics = self.handle.raft.metrics();
        let metrics = metrics.borrow();
        format!(
            "member {} {:?}, vote {}, log to {:?}, applied {:?}, leader {:?}, {:?}",
            self.id(),
            metrics.state,
            metrics.vote,
            metrics.last_log_index,
            metrics.last_applied,
            metrics.current_leader,
            metrics.running_state,
        )
    }

    /// Returns the error if Raft has stopped.
    pub fn raft_error(&self) -> Option<String> {
        let metrics = self.handle.raft.metrics();
        let state = metrics.borrow().running_state.clone();
        let has_ended = metrics.has_changed().is_err();
        match state {
            Err(fatal) => Some(fatal.to_string()),
            Ok(()) if has_ended => Some("its task panicked".into()),
            Ok(()) => None,
        }
    }
}

fn spawn_pausable(gate: &Arc<PauseGate>, work: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(PausableTask {
        gate: gate.clone(),
        work: Box::pin(work),
        waiting: None,
    });
}

/// A task that pauses while its process is paused.
struct PausableTask {
    gate: Arc<PauseGate>,
    work: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// The wait for the gate, if the process is paused.
    waiting: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl Future for PausableTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let gate = self.gate.clone();
        let mut waiting = self
            .waiting
            .take()
            .unwrap_or_else(|| Box::pin(async move { gate.wait_until_resumed().await }));
        if pin!(&mut waiting).poll(context).is_pending() {
            self.waiting = Some(waiting);
            return Poll::Pending;
        }
        self.work.as_mut().poll(context)
    }
}
