//! Injects faults into members, disks and the network of a simulated cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use mosec_control_plane::raft::MemberId;
use mosec_control_plane::raft::members::{ChangeError, Progress};
use openraft::ServerState;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::member::{Member, Process};
use crate::net::{BoxFuture, Net, NetworkErrors, address};
use crate::run::create_member;

/// Maximum time for a membership change without faults: twice the time for elections and copying the state.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time for one step of a membership change.
const STEP_TIMEOUT: Duration = Duration::from_secs(6);

/// How often members lose their disks. Only one disk is lost at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DiskLoss {
    #[default]
    Never,
    /// Rarely, and not at the same time as other faults.
    Seldom,
    /// Often, while messages are in flight.
    Often,
}

/// Number of injected faults by kind.
pub type Faults = BTreeMap<&'static str, u64>;

pub struct FaultInjector {
    members: BTreeMap<MemberId, Member>,
    stopped: BTreeSet<MemberId>,
    paused: BTreeSet<MemberId>,
    net: Arc<Net>,
    rng: StdRng,
    disk_loss: DiskLoss,
    changes_members: bool,
    /// The current membership change.
    change: Option<Change>,
    /// The highest member number so far. Numbers are not reused.
    last_id: MemberId,
    /// Result of the last step of a membership change, for error messages.
    last_step_result: StepResult,
    faults: Faults,
}

/// Whether a membership change adds or removes a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    Add,
    Remove,
}

/// A member that is being added or removed.
struct Change {
    member: MemberId,
    kind: ChangeKind,
    /// The step that was requested from a leader.
    step: Option<JoinHandle<StepResult>>,
}

/// The leader's response to a step of a membership change. `None` if it did not respond.
type StepResult = Option<Result<Progress, StepError>>;

/// The reason why a leader did not perform a step.
#[derive(Debug)]
pub struct StepError {
    /// Whether the leader rejected the change. Otherwise, a retry may succeed.
    pub is_rejected: bool,
    pub reason: String,
}

impl FaultInjector {
    pub fn new(
        members: BTreeMap<MemberId, Member>,
        net: Arc<Net>,
        rng: StdRng,
        disk_loss: DiskLoss,
        changes_members: bool,
    ) -> Self {
        Self {
            changes_members,
            change: None,
            last_step_result: None,
            last_id: members.keys().next_back().copied().unwrap_or(0),
            members,
            stopped: BTreeSet::new(),
            paused: BTreeSet::new(),
            net,
            rng,
            disk_loss,
            faults: Faults::new(),
        }
    }

    pub fn faults(&self) -> Faults {
        self.faults.clone()
    }

    /// Returns the current members.
    pub fn members(&self) -> Vec<MemberId> {
        self.members.keys().copied().collect()
    }

    /// Starts all members. The member with the lowest ID starts last, because it bootstraps the cluster and needs
    /// the others.
    pub async fn start_all(&mut self) -> Result<(), String> {
        for member in self.members.values_mut().rev() {
            member.start().await?;
        }
        Ok(())
    }

    /// Injects faults until `end`.
    pub async fn run(&mut self, end: Instant) -> Result<(), String> {
        while Instant::now() < end {
            self.sleep_random(100..1500).await;
            if self.disk_loss == DiskLoss::Often && self.rng.random_bool(0.5) {
                self.lose_disk_with_messages_in_flight().await?;
            } else {
                self.inject_random_fault().await?;
            }
            self.check_raft()?;
            self.advance_membership_change().await?;
        }
        Ok(())
    }

    async fn sleep_random(&mut self, millis: Range<u64>) {
        let pause = Duration::from_millis(self.rng.random_range(millis));
        tokio::time::sleep(pause).await;
    }

    /// Continues the current membership change. If there is none, sometimes starts one.
    async fn advance_membership_change(&mut self) -> Result<(), String> {
        if !self.changes_members {
            return Ok(());
        }
        let Some(change) = &mut self.change else {
            if self.rng.random_bool(0.3) {
                self.start_membership_change().await?;
            }
            return Ok(());
        };
        let (member, kind) = (change.member, change.kind);
        if let Some(step) = change.step.take_if(|step| step.is_finished())
            && let Ok(response) = step.await
        {
            self.last_step_result = response;
            if !matches!(self.last_step_result, Some(Ok(Progress::Done))) {
                return Ok(());
            }
            self.change = None;
            match kind {
                ChangeKind::Add => self.count_fault("member added"),
                ChangeKind::Remove => {
                    self.remove_member(member);
                    self.count_fault("member removed");
                }
            }
            return Ok(());
        }
        if let Some(leader) = self.leader().and_then(|id| self.net.process(id))
            && let Some(change) = &mut self.change
            && change.step.is_none()
        {
            change.step = Some(tokio::spawn(request_change_step(
                self.net.clone(),
                leader,
                member,
                kind,
            )));
        }
        Ok(())
    }

    async fn start_membership_change(&mut self) -> Result<(), String> {
        let count = self.members.len();
        let kind = if count <= 2 || (count < 6 && self.rng.random_bool(0.5)) {
            ChangeKind::Add
        } else {
            ChangeKind::Remove
        };
        let member = match kind {
            ChangeKind::Add => {
                self.last_id += 1;
                let id = self.last_id;
                let mut member =
                    create_member(id, self.rng.random(), &self.net, self.members.keys().copied());
                member.start().await?;
                self.members.insert(id, member);
                self.net.add_contact(id);
                id
            }
            ChangeKind::Remove => self.random_member(),
        };
        self.change = Some(Change {
            member,
            kind,
            step: None,
        });
        Ok(())
    }

    /// Permanently stops a member that was removed.
    fn remove_member(&mut self, member: MemberId) {
        self.net.remove_contact(member);
        self.stopped.remove(&member);
        self.paused.remove(&member);
        if let Some(mut retired) = self.members.remove(&member) {
            retired.kill(false);
        }
    }

    /// Ends all faults, restarts all members and completes the current membership change.
    pub async fn heal(&mut self) -> Result<(), String> {
        self.net.heal();
        self.net.set_errors(NetworkErrors::default());
        for member in self.members.values() {
            *member.slow_disk.lock() = false;
        }
        self.resume_all();
        self.restart_all().await?;
        let end = Instant::now() + CHANGE_TIMEOUT;
        while self.change.is_some() {
            self.advance_membership_change().await?;
            if Instant::now() > end {
                let members = self.members.keys().filter_map(|&id| self.net.process(id));
                let members: Vec<_> = members.map(|process| process.debug_state()).collect();
                let change = self.change.as_ref().map(|change| (change.member, change.kind));
                return Err(format!(
                    "the change {change:?} ({:?}) did not complete within {CHANGE_TIMEOUT:?}: {members:#?}",
                    self.last_step_result
                ));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        self.check_raft()
    }

    /// Injects a random fault, or ends existing faults.
    async fn inject_random_fault(&mut self) -> Result<(), String> {
        match self.rng.random_range(0..100) {
            0..14 => {
                if let Some(leader) = self.leader() {
                    let with_power_loss = self.rng.random_bool(0.7);
                    self.kill(
                        leader,
                        if with_power_loss {
                            "leader lost power"
                        } else {
                            "leader killed"
                        },
                        with_power_loss,
                    );
                }
            }
            14..24 => {
                let member = self.random_member();
                self.kill(member, "member lost power", true);
            }
            24..28 => {
                for member in self.running_members() {
                    self.kill(member, "all members lost power", true);
                }
            }
            28..46 => self.restart_all().await?,
            46..54 => {
                let leader = self.leader();
                let member = if self.rng.random_bool(0.6) {
                    leader
                } else {
                    Some(self.random_member())
                };
                self.pause_member(member);
            }
            54..62 => self.resume_all(),
            62..69 => {
                if let Some(leader) = self.leader() {
                    self.partition("leader isolated", &BTreeSet::from([leader]));
                }
            }
            69..75 => {
                let side = self
                    .members
                    .keys()
                    .copied()
                    .filter(|_| self.rng.random_bool(0.5))
                    .collect();
                self.partition("partition", &side);
            }
            75..79 => {
                let (from, to) = (self.random_member(), self.random_member());
                self.net.block(from, to);
                self.count_fault("one direction cut");
            }
            79..88 => {
                self.net.heal();
                self.count_fault("network restored");
            }
            88..94 => {
                let mut random_up_to = |max: f64| self.rng.random_range(0.0..max);
                let errors = NetworkErrors {
                    loss: random_up_to(0.2),
                    duplicate: random_up_to(0.2),
                    delay: random_up_to(0.2),
                };
                self.net.set_errors(errors);
                self.count_fault("unreliable network");
            }
            94..97 => {
                let member = self.random_member();
                let slow = &self.members[&member].slow_disk;
                let before = *slow.lock();
                *slow.lock() = !before;
                self.count_fault("disk speed changed");
            }
            _ => {
                self.net.set_errors(NetworkErrors::default());
                if self.disk_loss != DiskLoss::Never {
                    self.net.heal();
                    self.lose_disk().await?;
                }
            }
        }
        Ok(())
    }

    fn count_fault(&mut self, fault: &'static str) {
        *self.faults.entry(fault).or_default() += 1;
    }

    fn random_member(&mut self) -> MemberId {
        let members = self.members();
        members[self.rng.random_range(0..members.len())]
    }

    fn running_members(&self) -> Vec<MemberId> {
        let is_running = |id: &&MemberId| !self.stopped.contains(id);
        self.members.keys().filter(is_running).copied().collect()
    }

    /// Returns a member that considers itself the leader. If there are several, returns the one with the
    /// newest term.
    fn leader(&self) -> Option<MemberId> {
        let terms = self.running_members().into_iter().filter_map(|id| {
            let metrics = self.net.process(id)?.handle.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.state == ServerState::Leader).then_some((metrics.current_term, id))
        });
        terms.max().map(|(_, id)| id)
    }

    fn kill(&mut self, member: MemberId, fault: &'static str, with_power_loss: bool) {
        if self.stopped.insert(member) {
            self.paused.remove(&member);
            if let Some(killed) = self.members.get_mut(&member) {
                killed.kill(with_power_loss);
            }
            self.count_fault(fault);
        }
    }

    async fn restart_all(&mut self) -> Result<(), String> {
        for member in std::mem::take(&mut self.stopped) {
            if let Some(started) = self.members.get_mut(&member) {
                started
                    .start()
                    .await
                    .map_err(|error| format!("member {member} did not start: {error}"))?;
            }
            self.count_fault("member restarted");
        }
        Ok(())
    }

    fn pause_member(&mut self, member: Option<MemberId>) {
        let process = member.and_then(|member| self.net.process(member));
        if let Some(process) = process {
            process.gate.set_paused(true);
            self.paused.insert(process.id());
            self.count_fault("member paused");
        }
    }

    fn resume_all(&mut self) {
        for member in std::mem::take(&mut self.paused) {
            if let Some(process) = self.net.process(member) {
                process.gate.set_paused(false);
            }
            self.count_fault("member resumed");
        }
    }

    fn partition(&mut self, fault: &'static str, side: &BTreeSet<MemberId>) {
        for &one in side {
            for &other in self.members.keys().filter(|other| !side.contains(other)) {
                self.net.block(one, other);
                self.net.block(other, one);
            }
        }
        self.count_fault(fault);
    }

    /// Deletes one member's disk while messages are in flight, and stops or isolates the leader soon
    /// afterwards.
    async fn lose_disk_with_messages_in_flight(&mut self) -> Result<(), String> {
        self.net.heal();
        let members = self.members();
        for &from in &members {
            for &to in &members {
                if self.rng.random_bool(0.4) {
                    self.net.set_delay(from, to, 0..200);
                }
            }
        }
        self.sleep_random(0..600).await;
        self.lose_disk().await?;
        self.sleep_random(0..600).await;
        if let Some(leader) = self.leader() {
            if self.rng.random_bool(0.5) {
                self.kill(leader, "leader killed", false);
            } else {
                let other = self.random_member();
                self.partition("leader isolated", &BTreeSet::from([leader, other]));
            }
        }
        Ok(())
    }

    /// Deletes one member's disk while all members are running and in sync.
    async fn lose_disk(&mut self) -> Result<(), String> {
        self.resume_all();
        self.restart_all().await?;
        let member = self.random_member();
        let is_in_sync = |id: &MemberId| {
            self.net
                .process(*id)
                .is_some_and(|process| process.inbox.recovery.is_in_sync())
        };
        // Keep the disks during a membership change. Also keep them if there are only two members, because
        // every majority then needs both disks.
        if self.change.is_some() || self.members.len() < 3 || !self.members.keys().all(is_in_sync) {
            return Ok(());
        }
        self.count_fault("disk lost");
        if let Some(wiped) = self.members.get_mut(&member) {
            wiped.wipe();
            wiped
                .start()
                .await
                .map_err(|error| format!("member {member} did not start empty: {error}"))?;
        }
        Ok(())
    }

    /// Returns an error if Raft has stopped on a running member. This is always a defect, because simulated disks
    /// never fail.
    fn check_raft(&self) -> Result<(), String> {
        let processes = self
            .running_members()
            .into_iter()
            .filter_map(|id| self.net.process(id));
        let failed = processes
            .filter_map(|process| Some((process.id(), process.raft_error()?)))
            .next();
        match failed {
            Some((member, reason)) => Err(format!("raft stopped on member {member}: {reason}")),
            None => Ok(()),
        }
    }
}

/// Requests the next step of a membership change from a leader.
pub async fn request_change_step(
    net: Arc<Net>,
    leader: Arc<Process>,
    member: MemberId,
    kind: ChangeKind,
) -> StepResult {
    let work = |leader: Arc<Process>| -> BoxFuture<StepResult> {
        Box::pin(async move {
            // The simulation does not record changes in the audit trail.
            let record_change = async || Ok::<_, ChangeError>(());
            let result = match kind {
                ChangeKind::Add => leader.members.add(member, &address(member), record_change).await,
                ChangeKind::Remove => leader.members.remove(member, record_change).await,
            };
            Some(result.map_err(|error| StepError {
                is_rejected: matches!(error, ChangeError::Rejected(_)),
                reason: error.to_string(),
            }))
        })
    };
    net.call(&leader, leader.id(), STEP_TIMEOUT, false, work)
        .await
        .unwrap_or_default()
}
