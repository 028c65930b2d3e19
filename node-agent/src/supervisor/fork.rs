//! Asks a template for a worker, and watches and kills it. It is the child of the template, and not of the agent.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use mosec_os::{host, is_portable};
use mosec_shm_ring::Readable;
use mosec_types::resources::VISIBLE_DEVICES;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, getpid};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::inputs::Inputs;
use super::replica::Replica;
use crate::gpus::DEVICE_ORDER;

/// Time for a template to report the status of a fork that has ended. The requests of the fork wait during this time.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Receives the exit status of a fork from its template.
pub(super) type ForkStatus = watch::Receiver<Option<ExitStatus>>;

/// Environment variables that a fork sets, or removes if they have no value.
pub(super) type Variables = BTreeMap<&'static str, Option<String>>;
/// The file descriptors of a fork, with their purposes.
pub(super) type Descriptors = Vec<(&'static str, OwnedFd)>;

/// A template that is ready. Dropping this ends its process.
pub(super) struct Template {
    pub(super) inputs: Arc<Inputs>,
    pub(super) pid: u32,
    /// Private memory after its imports.
    pub(super) bytes: u64,
    pub(super) gpu_variables: Variables,
    pub(super) requests: mpsc::Sender<ForkRequest>,
    /// Until this is dropped, forks may use the temporary directories, even after the end of the process.
    pub(super) _in_use: oneshot::Sender<()>,
}

pub(super) struct ForkRequest {
    pub(super) env: Variables,
    pub(super) fds: Descriptors,
    pub(super) reply: ForkReply,
}

/// Gets the id of a fork, its pidfd, and its future status.
pub(super) type ForkReply = oneshot::Sender<(u32, OwnedFd, ForkStatus)>;

impl Template {
    pub(super) async fn fork(self: &Arc<Self>, env: Variables, fds: Descriptors) -> anyhow::Result<Fork> {
        let (reply, forked) = oneshot::channel();
        // An error drops `reply`.
        let _ = self.requests.send(ForkRequest { env, fds, reply }).await;
        let Ok((pid, pidfd, status)) = forked.await else {
            self.requests.closed().await;
            anyhow::bail!("the template has not forked a worker");
        };
        Fork::new(self.clone(), pid, pidfd, status).context("cannot watch the forked worker")
    }

    pub(super) fn has_ended(&self) -> bool {
        self.requests.is_closed()
    }

    /// Returns the variables in which `replica` differs from the one that has started the template.
    pub(super) fn changed_variables(&self, replica: &Replica) -> Variables {
        let mut variables = gpu_variables(replica);
        variables.retain(|name, value| self.gpu_variables.get(name) != Some(value));
        variables
    }
}

/// Returns the variables for GPUs that a new process of `replica` would have.
pub(super) fn gpu_variables(replica: &Replica) -> Variables {
    let assigned: HashMap<_, _> = replica.gpu_variables().into_iter().collect();
    let value = |name: &str| {
        let of_stage = replica.stage.env_of(replica.id).and_then(|env| env.get(name));
        of_stage
            .or(assigned.get(name))
            .cloned()
            .or_else(|| std::env::var(name).ok())
    };
    [VISIBLE_DEVICES, DEVICE_ORDER]
        .map(|name| (name, value(name)))
        .into()
}

/// A forked process.
pub(super) struct Fork {
    pub(super) pid: u32,
    pidfd: OwnedFd,
    readable: Readable,
    status: ForkStatus,
    ended_at: Option<Instant>,
    _template: Arc<Template>,
}

impl Fork {
    fn new(template: Arc<Template>, pid: u32, pidfd: OwnedFd, status: ForkStatus) -> io::Result<Self> {
        Ok(Self {
            pid,
            readable: Readable::new(pidfd.as_fd())?,
            pidfd,
            status,
            ended_at: None,
            _template: template,
        })
    }

    /// Waits for the end. Returns `None` if the template does not report the status. This method is cancel safe.
    pub(super) async fn wait(&mut self) -> io::Result<Option<ExitStatus>> {
        while !self.has_ended()? {
            self.readable.wait().await?;
        }
        let deadline = *self.ended_at.get_or_insert_with(Instant::now) + STATUS_TIMEOUT;
        let status = timeout_at(deadline, self.status.wait_for(Option::is_some)).await;
        Ok(status.ok().and_then(|status| *status.ok()?))
    }

    pub(super) fn kill(&self) {
        host::kill_pidfd(&self.pidfd);
    }

    fn has_ended(&self) -> io::Result<bool> {
        let mut fds = [PollFd::new(&self.pidfd, PollFlags::IN)];
        Ok(rustix::io::retry_on_intr(|| poll(&mut fds, Some(&Timespec::default())))? > 0)
    }
}

/// Returns the reason if this host cannot watch forks.
pub(super) fn check_support() -> Result<(), String> {
    if is_portable() {
        return Err("`preload` is unavailable on macOS, whose libraries do not survive a fork".into());
    }
    host::open_pidfd(getpid()).map(drop).map_err(|error| {
        format!(
            "cannot call pidfd_open ({error}): use Linux 5.3 or later, and allow the call in the container"
        )
    })
}

/// Returns a pidfd for a child of `parent`. A template runs code of the user, so it must not make the agent kill any other
/// process.
pub(super) fn open_child(pid: u32, parent: u32) -> io::Result<OwnedFd> {
    let id = pid
        .try_into()
        .ok()
        .and_then(Pid::from_raw)
        .ok_or(io::ErrorKind::InvalidData)?;
    let pidfd = host::open_pidfd(id)?;
    if host::process(id).is_none_or(|child| child.parent.cast_unsigned() != parent) {
        return Err(io::Error::other(format!(
            "process {pid} is no child of the template"
        )));
    }
    Ok(pidfd)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_children_of_the_template_are_accepted() {
        let (own, parent) = (std::process::id(), std::os::unix::process::parent_id());
        assert!(open_child(own, parent).is_ok());
        for pid in [own, 0, u32::MAX] {
            assert!(open_child(pid, own).is_err(), "{pid}");
        }
    }
}
