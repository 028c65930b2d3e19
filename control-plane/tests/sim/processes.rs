//! Runs control-plane members as real processes. Tests can block the network links between them.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use mosec_wire::control::proto::control_plane_client::ControlPlaneClient;
use mosec_wire::control::{ClientConfig, ControlClient, endpoint};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::loopback::unused_address;

/// Time limit for each operation. Long enough for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The members of a control plane. Dropping it kills all processes.
pub struct Members {
    addresses: BTreeMap<u64, String>,
    links: BTreeMap<(u64, u64), Link>,
    running: BTreeMap<u64, Child>,
    dirs: BTreeMap<u64, PathBuf>,
    dir: TempDir,
}

impl Members {
    /// Starts `count` members.
    pub async fn start(count: u64) -> Self {
        let mut members = Self::prepare(count).await;
        (1..=count).for_each(|member| members.start_process(member));
        members
    }

    /// Like [`Members::start`], but without starting the processes.
    pub async fn prepare(count: u64) -> Self {
        let addresses: BTreeMap<_, _> = (1..=count).map(|id| (id, unused_address())).collect();
        let dir = tempfile::tempdir().unwrap();
        let dirs = (1..=count)
            .map(|id| (id, dir.path().join(id.to_string())))
            .collect();
        let mut links = BTreeMap::new();
        for from in 1..=count {
            for to in (1..=count).filter(|&to| to != from) {
                links.insert((from, to), Link::open(addresses[&to].clone()).await);
            }
        }
        Self {
            addresses,
            links,
            running: BTreeMap::new(),
            dirs,
            dir,
        }
    }

    pub fn start_process(&mut self, member: u64) {
        let peer = |(&id, address): (&u64, &String)| match self.links.get(&(member, id)) {
            Some(link) => format!("{id}={}", link.address),
            None => format!("{id}={address}"),
        };
        let peers: Vec<_> = self.addresses.iter().map(peer).collect();
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log_path(member))
            .unwrap();
        let child = Command::new(env!("CARGO_BIN_EXE_mosec-control-plane"))
            .args([
                "--cluster-id",
                "test",
                "--insecure",
                "--log-level",
                "error",
                "--initial-members",
                &peers.join(","),
            ])
            .args([
                "--member-id",
                &member.to_string(),
                "--listen",
                &self.addresses[&member],
            ])
            .arg("--data-dir")
            .arg(&self.dirs[&member])
            .stderr(log)
            .stdout(std::process::Stdio::null())
            .spawn()
            .unwrap();
        self.running.insert(member, child);
    }

    fn log_path(&self, member: u64) -> PathBuf {
        self.dir.path().join(format!("{member}.log"))
    }

    /// Returns the member's log output.
    pub fn log(&self, member: u64) -> String {
        std::fs::read_to_string(self.log_path(member)).unwrap_or_default()
    }

    pub fn data_dir(&self, member: u64) -> &PathBuf {
        &self.dirs[&member]
    }

    pub fn ids(&self) -> Vec<u64> {
        self.addresses.keys().copied().collect()
    }

    pub fn running_members(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    /// Kills a member with SIGKILL.
    pub fn kill(&mut self, member: u64) {
        if let Some(mut child) = self.running.remove(&member) {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    pub fn send_signal(&self, member: u64, signal: Signal) {
        if let Some(child) = self.running.get(&member) {
            let pid = Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
            kill_process(pid, signal).unwrap();
        }
    }

    /// Waits for a member to exit by itself.
    pub async fn wait_until_exited(&mut self, member: u64) -> ExitStatus {
        let child = parking_lot::Mutex::new(self.running.remove(&member).unwrap());
        let poll = || std::future::ready(child.lock().try_wait().unwrap());
        wait_for("a member to exit", poll).await
    }

    /// Blocks or restores all links between `member` and the others.
    pub fn set_isolated(&self, member: u64, isolated: bool) {
        for ((from, to), link) in &self.links {
            if *from == member || *to == member {
                link.set_blocked(isolated);
            }
        }
    }

    pub fn client(&self) -> ControlClient {
        let mut config = ClientConfig::new(self.addresses.values().cloned().collect(), None);
        config.call_timeout = TIMEOUT;
        ControlClient::new(config).unwrap()
    }

    /// Returns a service client that connects to only one member.
    pub fn service(&self, member: u64) -> ControlPlaneClient<Channel> {
        ControlPlaneClient::new(endpoint::channel(&self.addresses[&member], None).unwrap())
    }

    /// Waits until any member can become the leader, because all of them have the whole log. Returns the current leader.
    pub async fn wait_until_in_sync(&self, client: &ControlClient) -> u64 {
        let poll = || async {
            let status = client.status().await.ok()?;
            let is_in_sync = |index: Option<u64>| index.is_some_and(|index| index >= status.version);
            let all_in_sync = status.members.iter().all(|member| is_in_sync(member.matched));
            all_in_sync.then_some(status.leader)
        };
        wait_for("the members to be in sync", poll).await
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        self.running_members()
            .into_iter()
            .for_each(|member| self.kill(member));
    }
}

/// Forwards connections from one member to another. While it is blocked, connections stay open but transfer
/// no data.
struct Link {
    address: String,
    blocked: watch::Sender<bool>,
}

impl Link {
    async fn open(to: String) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (blocked, receiver) = watch::channel(false);
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                tokio::spawn(forward(near, to.clone(), receiver.clone()));
            }
        });
        Self { address, blocked }
    }

    fn set_blocked(&self, blocked: bool) {
        self.blocked.send_replace(blocked);
    }
}

async fn forward(near: TcpStream, to: String, mut blocked: watch::Receiver<bool>) {
    if blocked.wait_for(|blocked| !blocked).await.is_err() {
        return;
    }
    let Ok(far) = TcpStream::connect(to).await else {
        return;
    };
    let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
    tokio::select! {
        () = copy(near_in, far_out, blocked.clone()) => {}
        () = copy(far_in, near_out, blocked) => {}
    }
}

/// Copies data in one direction. Waits while the link is blocked.
async fn copy(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut blocked: watch::Receiver<bool>) {
    let mut buffer = vec![0; 16 * 1024];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        if blocked.wait_for(|blocked| !blocked).await.is_err()
            || to.write_all(&buffer[..length]).await.is_err()
        {
            return;
        }
    }
}

/// Waits until `poll` returns a value. Panics after the time limit.
pub async fn wait_for<T, F: Future<Output = Option<T>>>(description: &str, poll: impl Fn() -> F) -> T {
    let end = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = poll().await {
            return found;
        }
        assert!(Instant::now() < end, "timed out waiting for {description}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
