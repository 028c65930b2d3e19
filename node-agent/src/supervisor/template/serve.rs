//! The process of a template, and the task that owns it when it is ready.

use std::collections::HashMap;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::TaskTracker;

use super::directories::Directories;
use super::socket::{Socket, TemplateMessage};
use crate::host::memory_guard::KillOrder;
use crate::host::usage::private_bytes;
use crate::logs::LogCapture;
use crate::supervisor::fork::{ForkReply, ForkRequest, Template, Variables, gpu_variables, open_child};
use crate::supervisor::inputs::Inputs;
use crate::supervisor::process::Process;
use crate::supervisor::replica::Replica;

/// A fork takes about 10 ms for each GiB of the template.
const FORK_TIMEOUT: Duration = Duration::from_secs(5);

/// The process of a template. Dropping this kills it, but not its forks.
pub(super) struct TemplateProcess {
    pub(super) process: Process,
    pub(super) socket: Socket,
    pub(super) capture: Option<LogCapture>,
    inputs: Arc<Inputs>,
    gpu_variables: Variables,
}

impl TemplateProcess {
    pub(super) fn start(replica: &Replica, inputs: Arc<Inputs>) -> anyhow::Result<Self> {
        let (socket, other_end) = Socket::pair().context("cannot create the socket for the template")?;
        let mut process = Process::start_template(replica, &inputs, other_end)?;
        Ok(Self {
            capture: process.capture_output(replica),
            gpu_variables: gpu_variables(replica),
            process,
            socket,
            inputs,
        })
    }

    /// Starts the task for a process that has reported that it is ready. The task calls `on_end` when it stops forking.
    pub(super) fn serve(
        mut self,
        replica: &Replica,
        directories: Vec<PathBuf>,
        tasks: &TaskTracker,
        on_end: impl FnOnce() + Send + 'static,
    ) -> Arc<Template> {
        // The task handles one request at a time.
        let (requests, receiver) = mpsc::channel(1);
        let pid = self.process.pid().unwrap_or_default();
        let only_in = self.inputs.sandbox.as_ref().map(|sandbox| &*sandbox.temp_dir);
        let directories = Directories::new(directories, only_in);
        let (in_use, unused) = oneshot::channel();
        let template = Template {
            inputs: self.inputs.clone(),
            pid,
            bytes: private_bytes(pid),
            gpu_variables: self.gpu_variables.clone(),
            requests,
            _in_use: in_use,
        };
        let stage = replica.pool.stage;
        let pipeline = replica.pool.spec.name.clone();
        tasks.spawn(async move {
            if let Err(error) = self.fork_workers(pid, receiver).await {
                tracing::warn!(%pipeline, %stage, pid, %error, "template failed; the next start creates a new one");
            }
            on_end();
            self.end().await;
            unused.await.ok();
            mosec_tasks::spawn_blocking(move || drop(directories)).await.ok();
        });
        Arc::new(template)
    }

    /// Handles requests and exit statuses, until the [`Template`] is dropped.
    async fn fork_workers(
        &mut self,
        own_pid: u32,
        mut requests: mpsc::Receiver<ForkRequest>,
    ) -> io::Result<()> {
        let mut forks = HashMap::new();
        let mut pending = None::<ForkReply>;
        let mut deadline = Instant::now();
        loop {
            self.process.set_rank(if forks.is_empty() {
                KillOrder::UnusedTemplate
            } else {
                KillOrder::TemplateWithForks
            });
            tokio::select! {
                request = requests.recv(), if pending.is_none() => {
                    let Some(ForkRequest { env, fds, reply }) = request else { return Ok(()) };
                    self.socket.request_fork(&env, fds)?;
                    pending = Some(reply);
                    deadline = Instant::now() + FORK_TIMEOUT;
                }
                message = self.socket.receive() => match message? {
                    TemplateMessage::Forked { pid } => {
                        let reply = pending.take().ok_or(io::ErrorKind::InvalidData)?;
                        // If the replica has stopped waiting, the fork ends because its control socket is closed.
                        if !reply.is_closed() {
                            let (sender, status) = watch::channel(None);
                            let _ = reply.send((pid, open_child(pid, own_pid)?, status));
                            forks.insert(pid, sender);
                        }
                    }
                    TemplateMessage::Ended { pid, status } => if let Some(sender) = forks.remove(&pid) {
                        sender.send_replace(Some(ExitStatus::from_raw(status)));
                    },
                    _ => return Err(io::ErrorKind::InvalidData.into()),
                },
                () = sleep_until(deadline), if pending.is_some() => {
                    return Err(io::Error::other(format!("no fork within {FORK_TIMEOUT:?}")));
                }
                exit = self.process.wait() => return Err(io::Error::other(exit.text)),
            }
        }
    }

    /// Kills the template and the processes that its module has started, and reads the rest of their output.
    pub(super) async fn end(mut self) {
        self.process.kill();
        self.process.stop_others(Duration::ZERO).await;
        self.process.remove_socket_dir().await;
        if let Some(capture) = self.capture {
            capture.finish().await;
        }
    }
}
