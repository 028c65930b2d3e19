//! A simulated network between members. Loses, delays, duplicates and blocks messages. A seed determines the random
//! choices.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, pending};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mosec_control_plane::raft::describe::{DESCRIBE_TIMEOUT, DescribeMember, Description};
use mosec_control_plane::raft::leader_contact::LeaderContact;
use mosec_control_plane::raft::{MemberId, TypeConfig};
use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{AnyError, BasicNode};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Notify, oneshot};

use crate::member::Process;

/// Pause between attempts to reach a member, as in the real network.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Holds back all messages of a paused process without losing them.
#[derive(Default)]
pub struct PauseGate {
    paused: AtomicBool,
    resumed: Notify,
}

impl PauseGate {
    pub fn set_paused(&self, paused: bool) {
        self.paused.store(paused, Ordering::Relaxed);
        if !paused {
            self.resumed.notify_waiters();
        }
    }

    pub async fn wait_until_resumed(&self) {
        loop {
            let resumed = self.resumed.notified();
            if !self.paused.load(Ordering::Relaxed) {
                return;
            }
            resumed.await;
        }
    }
}

/// Probabilities of network errors.
#[derive(Debug, Clone, Copy, Default)]
pub struct NetworkErrors {
    pub loss: f64,
    pub duplicate: f64,
    /// Probability of a very long delay.
    pub delay: f64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MessageCounts {
    pub sent: u64,
    pub lost: u64,
    pub blocked: u64,
    pub duplicated: u64,
    pub delayed: u64,
}

pub struct Net {
    inner: Mutex<Inner>,
}

struct Inner {
    rng: StdRng,
    /// Current probabilities of network errors.
    errors: NetworkErrors,
    /// Directions in which all messages are lost.
    blocked: BTreeSet<(MemberId, MemberId)>,
    /// Directions with slow messages, which still arrive before their timeout.
    delays: BTreeMap<(MemberId, MemberId), Range<u64>>,
    processes: BTreeMap<MemberId, Arc<Process>>,
    /// Members that clients may contact, running or not.
    contacts: BTreeSet<MemberId>,
    counts: MessageCounts,
}

/// Reason for a missing response.
pub enum CallError {
    /// No process is listening.
    NotListening,
    Timeout,
}

pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

impl Net {
    pub fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self {
            inner: Mutex::new(Inner {
                rng: StdRng::seed_from_u64(seed),
                errors: NetworkErrors::default(),
                blocked: BTreeSet::new(),
                delays: BTreeMap::new(),
                processes: BTreeMap::new(),
                contacts: BTreeSet::new(),
                counts: MessageCounts::default(),
            }),
        })
    }

    pub fn set_errors(&self, errors: NetworkErrors) {
        self.inner.lock().errors = errors;
    }

    pub fn block(&self, from: MemberId, to: MemberId) {
        self.inner.lock().blocked.insert((from, to));
    }

    /// Sets the delay in one direction, in milliseconds.
    pub fn set_delay(&self, from: MemberId, to: MemberId, millis: Range<u64>) {
        self.inner.lock().delays.insert((from, to), millis);
    }

    /// Ends all blocks and long delays.
    pub fn heal(&self) {
        let mut inner = self.inner.lock();
        inner.blocked.clear();
        inner.delays.clear();
    }

    pub fn counts(&self) -> MessageCounts {
        self.inner.lock().counts
    }

    pub fn add_process(&self, process: Arc<Process>) {
        self.inner.lock().processes.insert(process.id(), process);
    }

    /// Adds a member to those that clients contact.
    pub fn add_contact(&self, member: MemberId) {
        self.inner.lock().contacts.insert(member);
    }

    /// Removes a member from those that clients contact.
    pub fn remove_contact(&self, member: MemberId) {
        self.inner.lock().contacts.remove(&member);
    }

    pub fn contacts(&self) -> Vec<MemberId> {
        self.inner.lock().contacts.iter().copied().collect()
    }

    pub fn remove_process(&self, member: MemberId) {
        self.inner.lock().processes.remove(&member);
    }

    pub fn process(&self, member: MemberId) -> Option<Arc<Process>> {
        self.inner.lock().processes.get(&member).cloned()
    }

    /// Returns the delay of a message, or `None` if it is lost.
    fn message_delay(&self, from: MemberId, to: MemberId) -> Option<Duration> {
        let mut inner = self.inner.lock();
        inner.counts.sent += 1;
        if inner.blocked.contains(&(from, to)) {
            inner.counts.blocked += 1;
            return None;
        }
        let errors = inner.errors;
        if inner.rng.random_bool(errors.loss) {
            inner.counts.lost += 1;
            return None;
        }
        if inner.rng.random_bool(errors.delay) {
            inner.counts.delayed += 1;
            return Some(Duration::from_millis(inner.rng.random_range(50..900)));
        }
        let millis = inner.delays.get(&(from, to)).cloned().unwrap_or(0..6);
        Some(Duration::from_millis(inner.rng.random_range(millis)))
    }

    fn is_duplicated(&self) -> bool {
        let mut inner = self.inner.lock();
        let probability = inner.errors.duplicate;
        let is_duplicate = inner.rng.random_bool(probability);
        inner.counts.duplicated += u64::from(is_duplicate);
        is_duplicate
    }

    fn is_blocked(&self, from: MemberId, to: MemberId) -> bool {
        self.inner.lock().blocked.contains(&(from, to))
    }

    /// Runs `work` on member `to` and waits up to `limit` for the response. The work continues after the
    /// timeout, and runs twice if the network duplicates the message.
    pub async fn call<T: Send + 'static>(
        self: &Arc<Self>,
        from: &Arc<Process>,
        to: MemberId,
        limit: Duration,
        may_duplicate: bool,
        work: impl Fn(Arc<Process>) -> BoxFuture<T>,
    ) -> Result<T, CallError> {
        let request = async {
            from.gate.wait_until_resumed().await;
            if from.killed.is_cancelled() {
                return pending().await;
            }
            let Some(target) = self.process(to) else {
                return Err(CallError::NotListening);
            };
            let (reply, response) = oneshot::channel();
            let duplicate = (may_duplicate && self.is_duplicated()).then(|| oneshot::channel().0);
            for reply in [Some(reply), duplicate].into_iter().flatten() {
                if let Some(delay) = self.message_delay(from.id(), to) {
                    let work = work(target.clone());
                    tokio::spawn(
                        self.clone()
                            .deliver(from.id(), target.clone(), delay, work, reply),
                    );
                }
            }
            match response.await {
                Ok(response) => {
                    from.gate.wait_until_resumed().await;
                    Ok(response)
                }
                // The message was lost. The sender only notices the timeout.
                Err(_) => pending().await,
            }
        };
        tokio::time::timeout(limit, request)
            .await
            .unwrap_or(Err(CallError::Timeout))
    }

    async fn deliver<T>(
        self: Arc<Self>,
        from: MemberId,
        target: Arc<Process>,
        delay: Duration,
        work: BoxFuture<T>,
        reply: oneshot::Sender<T>,
    ) {
        tokio::time::sleep(delay).await;
        target.gate.wait_until_resumed().await;
        if target.killed.is_cancelled() || self.is_blocked(from, target.id()) {
            return;
        }
        let response = tokio::select! {
            biased;
            () = target.killed.cancelled() => return,
            response = work => response,
        };
        target.gate.wait_until_resumed().await;
        if target.killed.is_cancelled() {
            return;
        }
        if let Some(delay) = self.message_delay(target.id(), from) {
            tokio::time::sleep(delay).await;
            // Sending fails if the caller no longer waits.
            drop(reply.send(response));
        }
    }
}

/// Creates the connections of one member. Raft needs this before the member's process is registered in `net`, so
/// connections look up the process for each call.
#[derive(Clone)]
pub struct Network {
    pub net: Arc<Net>,
    pub from: MemberId,
    pub generation: u64,
    pub leader_contact: Arc<LeaderContact>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: MemberId, _: &BasicNode) -> Connection {
        Connection {
            net: self.net.clone(),
            from: self.from,
            generation: self.generation,
            leader_contact: self.leader_contact.clone(),
            target,
        }
    }
}

impl DescribeMember for Network {
    async fn describe(&self, member_address: &str) -> Result<Description, String> {
        // Tasks of a stopped process may still run. They must not send anything.
        let Some(from) = self
            .net
            .process(self.from)
            .filter(|process| process.generation == self.generation)
        else {
            return pending().await;
        };
        let member = (1..=MAX_ID).find(|&member| address(member) == member_address);
        let work = |to: Arc<Process>| -> BoxFuture<Result<Description, String>> {
            Box::pin(async move { to.description().await })
        };
        let response = self
            .net
            .call(&from, member.unwrap_or(0), DESCRIBE_TIMEOUT, false, work);
        match response.await {
            Ok(response) => response,
            Err(CallError::NotListening) => Err("connection refused".into()),
            Err(CallError::Timeout) => Err("no response in time".into()),
        }
    }
}

/// Highest member number that `describe` finds.
const MAX_ID: MemberId = 1000;

/// Returns a member's address.
pub fn address(member: MemberId) -> String {
    format!("member-{member}:7000")
}

pub struct Connection {
    net: Arc<Net>,
    from: MemberId,
    generation: u64,
    leader_contact: Arc<LeaderContact>,
    target: MemberId,
}

type RpcError<E = openraft::error::Infallible> = RPCError<MemberId, BasicNode, RaftError<MemberId, E>>;

impl Connection {
    #[expect(clippy::result_large_err, reason = "openraft's own error")]
    async fn send<T: Send + 'static, E: std::error::Error + Send + 'static>(
        &self,
        action: RPCTypes,
        option: &RPCOption,
        may_duplicate: bool,
        work: impl Fn(Arc<Process>) -> BoxFuture<Result<T, RaftError<MemberId, E>>>,
    ) -> Result<T, RpcError<E>> {
        let (id, target, timeout) = (self.from, self.target, option.hard_ttl());
        // Tasks of a stopped process may still run. They must not send anything.
        let Some(from) = self
            .net
            .process(id)
            .filter(|process| process.generation == self.generation)
        else {
            tokio::time::sleep(timeout).await;
            return Err(unreachable("the sender has stopped"));
        };
        match self.net.call(&from, target, timeout, may_duplicate, work).await {
            Ok(response) => response.map_err(|error| RemoteError::new(target, error).into()),
            Err(CallError::NotListening) => Err(unreachable("connection refused")),
            Err(CallError::Timeout) => Err(Timeout {
                action,
                id,
                target,
                timeout,
            }
            .into()),
        }
    }
}

fn unreachable<E: std::error::Error>(reason: &str) -> RpcError<E> {
    Unreachable::new(&AnyError::error(reason)).into()
}

impl RaftNetwork<TypeConfig> for Connection {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<MemberId>, RpcError> {
        let work = |to: Arc<Process>| -> BoxFuture<_> {
            let rpc = rpc.clone();
            Box::pin(async move { to.inbox.append_entries(rpc).await })
        };
        self.send(RPCTypes::AppendEntries, &option, true, work).await
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<MemberId>,
        option: RPCOption,
    ) -> Result<VoteResponse<MemberId>, RpcError> {
        let work = |to: Arc<Process>| -> BoxFuture<_> {
            let rpc = rpc.clone();
            Box::pin(async move { to.inbox.vote(rpc).await })
        };
        let response = self.send(RPCTypes::Vote, &option, true, work).await?;
        self.leader_contact.record_vote_response(&rpc, &response);
        Ok(response)
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<MemberId>, RpcError<InstallSnapshotError>> {
        let work = |to: Arc<Process>| -> BoxFuture<_> {
            let rpc = rpc.clone();
            Box::pin(async move { to.inbox.install_snapshot(rpc).await })
        };
        self.send(RPCTypes::InstallSnapshot, &option, false, work).await
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY_PAUSE))
    }
}
