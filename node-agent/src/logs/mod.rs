//! Worker logs: the standard output and standard error of workers, and messages of the agent about them.
//!
//! The agent copies the lines of workers to its own output with their [`origin`], and stores the last lines. Two tasks for each
//! worker process read its pipes ([`LogCapture`]). One task for each request sends stored lines to the member of the control
//! plane that has requested them ([`publisher`]). The tasks share a [`store`], in which writers never wait for readers.

mod line;
mod publisher;
mod store;
mod tail;
mod worker_names;

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mosec_api::proto;
use mosec_api::proto::OutputStream;
use mosec_provision::isolation;
use mosec_tasks::boxed;
use mosec_telemetry::{atomic_pieces, log_timestamp, logs_are_json, now_unix_ms};
use mosec_types::{NodeId, PipelineName};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::io::InspectReader;

use self::line::{LineSplitter, LogLine};
pub(crate) use self::publisher::publish_logs;
pub(crate) use self::store::LogKey;
pub use self::store::LogLimits;
use self::store::{LogReader, LogStore};
use self::tail::Tail;
use self::worker_names::{Style, WorkerNames};

/// Maximum size of one read from a pipe. A pipe can contain 64 KiB.
const READ_BYTES: usize = 8 * 1024;
/// Maximum size of a worker's line in the output of the agent. Enough for a record with a long traceback.
const COPIED_LINE_BYTES: usize = 256 * 1024;
/// Time to read the pipes of a process after it has ended. The rest of its output is available immediately, but a child
/// process that still runs can keep the pipes open forever.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// An output stream of a process.
pub(crate) trait Pipe: AsyncRead + Unpin + Send + 'static {}

impl<T: AsyncRead + Unpin + Send + 'static> Pipe for T {}

/// The logs of all workers on this node. Clones share them.
#[derive(Clone)]
pub(crate) struct WorkerLogs(Arc<LogsState>);

struct LogsState {
    store: Mutex<LogStore>,
    /// Notifies readers of new lines.
    changes: watch::Sender<()>,
    /// The standard output of the agent. One task writes at a time. The others stop reading in the meantime. Their
    /// workers may therefore have to wait, as if they wrote to a slow pipe.
    stdout: tokio::sync::Mutex<tokio::io::Stdout>,
    stderr: tokio::sync::Mutex<tokio::io::Stderr>,
    is_stderr_terminal: bool,
}

impl WorkerLogs {
    pub(crate) fn new(limits: LogLimits) -> Self {
        Self(Arc::new(LogsState {
            store: Mutex::new(LogStore::new(limits)),
            changes: watch::Sender::new(()),
            stdout: tokio::sync::Mutex::new(tokio::io::stdout()),
            stderr: tokio::sync::Mutex::new(tokio::io::stderr()),
            is_stderr_terminal: std::io::stderr().is_terminal(),
        }))
    }

    /// Opens the log of a replica. Dropping the returned value marks the replica as ended. Its log is then kept for a
    /// limited time.
    pub(crate) fn open(
        &self,
        replica: LogKey,
        rank: Option<u32>,
        pipeline: &PipelineName,
        stage: &str,
        node: &NodeId,
    ) -> WorkerLog {
        self.0.store.lock().open(replica, pipeline, stage);
        self.0.changes.send_replace(());
        WorkerLog {
            logs: self.clone(),
            origin: Arc::new(WorkerNames::new(replica, rank, pipeline, stage, node)),
        }
    }

    /// Removes logs of replicas that ended long ago.
    pub(crate) fn remove_expired(&self) {
        self.0.store.lock().remove_expired(Instant::now());
    }

    /// Returns the size of all stored lines.
    pub(crate) fn bytes(&self) -> usize {
        self.0.store.lock().bytes()
    }

    fn push(&self, origin: &WorkerNames, stream: OutputStream, text: Box<str>, cut_bytes: u32) {
        let line = LogLine {
            at_unix_ms: now_unix_ms(),
            stream,
            text,
            cut_bytes,
            rank: origin.rank,
        };
        self.0.store.lock().push(origin.replica, line);
        self.0.changes.send_replace(());
    }

    fn read(&self, reader: &mut LogReader, max_bytes: usize) -> Vec<proto::WorkerOutput> {
        reader.read(&self.0.store.lock(), max_bytes)
    }
}

/// The log of one replica. It continues when the worker process restarts.
pub(crate) struct WorkerLog {
    logs: WorkerLogs,
    origin: Arc<WorkerNames>,
}

impl WorkerLog {
    /// Adds a message of the agent about the worker.
    pub(crate) fn add_message(&self, text: &str) {
        let mut splitter = LineSplitter::new(self.logs.0.store.lock().limits().line_bytes);
        let mut push = |text, cut_bytes| self.logs.push(&self.origin, OutputStream::Agent, text, cut_bytes);
        splitter.push(text.as_bytes(), &mut push);
        splitter.finish(&mut push);
    }

    /// Starts to read the pipes of a new process.
    pub(crate) fn capture(
        &self,
        stdout: Option<impl Pipe>,
        stderr: Option<impl Pipe>,
        is_isolated: bool,
    ) -> LogCapture {
        let mut tasks = JoinSet::new();
        let tail = Tail::default();
        let keep_tail = || {
            let tail = tail.clone();
            move |bytes: &[u8]| tail.push(bytes)
        };
        if let Some(pipe) = stdout {
            let logs = self.logs.clone();
            let origin = self.origin.clone();
            let pipe = InspectReader::new(pipe, keep_tail());
            tasks.spawn(boxed(async move {
                let agent_output = &logs.0.stdout;
                logs.read_pipe(&origin, OutputStream::Stdout, pipe, agent_output, is_isolated)
                    .await;
            }));
        }
        if let Some(pipe) = stderr {
            let logs = self.logs.clone();
            let origin = self.origin.clone();
            let pipe = InspectReader::new(pipe, keep_tail());
            tasks.spawn(boxed(async move {
                let agent_output = &logs.0.stderr;
                logs.read_pipe(&origin, OutputStream::Stderr, pipe, agent_output, is_isolated)
                    .await;
            }));
        }
        LogCapture { tasks, tail }
    }
}

impl Drop for WorkerLog {
    fn drop(&mut self) {
        self.logs
            .0
            .store
            .lock()
            .close(self.origin.replica, Instant::now());
    }
}

impl WorkerLogs {
    /// Reads a pipe until its end, stores its lines, and copies them to the output of the agent.
    ///
    /// Only complete lines are copied, so that lines of different workers do not mix. The first denied access of an
    /// isolated process gets a hint, because the agent sees errors of `forward` and of engines only here.
    async fn read_pipe(
        &self,
        origin: &WorkerNames,
        stream: OutputStream,
        mut pipe: impl AsyncRead + Unpin,
        agent_output: &tokio::sync::Mutex<impl AsyncWrite + Unpin>,
        is_isolated: bool,
    ) {
        let mut hint = is_isolated.then_some(isolation::HINT);
        let line_bytes = self.0.store.lock().limits().line_bytes;
        let mut splitter = LineSplitter::new(line_bytes);
        let style = self.style(stream);
        let mut copied = LineSplitter::new(COPIED_LINE_BYTES).keeping_returns(style == Style::Json);
        let copy = |lines: &mut String, text: Box<str>, cut_bytes| {
            let text = match cut_bytes {
                0 => text.into_string(),
                _ => format!("{text} [{cut_bytes} more bytes]"),
            };
            origin.write(lines, style, stream, &log_timestamp(), &text);
        };
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let bytes = match pipe.read(&mut buffer).await {
                Ok(0) => break,
                Ok(length) => &buffer[..length],
                Err(error) => {
                    let (stage, replica) = origin.replica;
                    tracing::debug!(%stage, %replica, %error, "cannot read the output of a worker");
                    break;
                }
            };
            splitter.push(bytes, |text, cut_bytes| {
                self.push(origin, stream, text, cut_bytes)
            });
            let mut lines = String::new();
            copied.push(bytes, |text, cut_bytes| copy(&mut lines, text, cut_bytes));
            if let Some(hint) = hint.take_if(|_| isolation::mentions_denial(&lines)) {
                self.push(origin, OutputStream::Agent, hint.into(), 0);
            }
            write_to(agent_output, lines.as_bytes()).await;
        }
        splitter.finish(|text, cut_bytes| self.push(origin, stream, text, cut_bytes));
        let mut lines = String::new();
        copied.finish(|text, cut_bytes| copy(&mut lines, text, cut_bytes));
        write_to(agent_output, lines.as_bytes()).await;
    }

    fn style(&self, stream: OutputStream) -> Style {
        if logs_are_json() {
            Style::Json
        } else if stream == OutputStream::Stderr && self.0.is_stderr_terminal {
            Style::Text
        } else {
            Style::Mixed
        }
    }
}

async fn write_to(agent_output: &tokio::sync::Mutex<impl AsyncWrite + Unpin>, bytes: &[u8]) {
    if bytes.is_empty() {
        return;
    }
    let mut output = agent_output.lock().await;
    // Standard output and standard error may be the same pipe.
    for piece in atomic_pieces(bytes) {
        // The output of the agent may be closed. The lines are stored anyway.
        let _ = output.write_all(piece).await;
    }
    let _ = output.flush().await;
}

/// The tasks that read the pipes of a process. Dropping this stops them.
pub(crate) struct LogCapture {
    tasks: JoinSet<()>,
    tail: Tail,
}

impl LogCapture {
    /// Copies the pipes of a process to the output of this one, and stores nothing. Prompts appear before their line ends.
    pub(crate) fn pass_on(mut stdout: impl Pipe, mut stderr: impl Pipe) -> Self {
        let mut tasks = JoinSet::new();
        let tail = Tail::default();
        // After an error, the worker gets the same error as if it wrote to a closed output itself.
        tasks.spawn(boxed(async move {
            drop(tokio::io::copy(&mut stdout, &mut tokio::io::stdout()).await)
        }));
        tasks.spawn(boxed(async move {
            drop(tokio::io::copy(&mut stderr, &mut tokio::io::stderr()).await)
        }));
        Self { tasks, tail }
    }

    pub(crate) fn last_line(&self) -> String {
        self.tail.last_line()
    }

    /// Reads the rest of the output of a process that has ended, and returns its last line.
    pub(crate) async fn finish(mut self) -> String {
        let finished = async { while self.tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(CLOSE_TIMEOUT, finished).await.is_err() {
            tracing::debug!("a child process keeps the output of its ended worker open");
        }
        self.last_line()
    }
}

#[cfg(test)]
mod tests;
