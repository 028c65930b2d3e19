//! Worker status that nodes report to the control plane.

use std::borrow::Cow;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::{ReplicaId, StageKey};
use crate::text::{first_bytes, last_bytes};
use crate::topology::RunId;

/// State of a worker process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkerState {
    /// The process is starting or warming up.
    Starting,
    /// The worker serves requests.
    Ready,
    /// A `forward` call has exceeded its timeout and is still running. The worker gets no new requests until
    /// the call returns.
    Overdue,
    /// The process has exited and will be restarted after a delay.
    BackOff,
    /// The worker finishes its requests and gets no new ones.
    Draining,
    /// The worker has reached a limit of its stage. It finishes its requests while a new worker starts.
    Replacing,
}

impl WorkerState {
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::Overdue => "overdue",
            Self::BackOff => "back-off",
            Self::Draining => "draining",
            Self::Replacing => "replacing",
        }
    }

    /// Returns whether the worker counts as available. If a stage has an available worker, requests wait for it or
    /// for its replacement. Otherwise they fail.
    pub fn is_available(self) -> bool {
        matches!(self, Self::Ready | Self::Replacing)
    }
}

/// Maximum length of an error text in a worker's status. The beginning of longer texts is removed, because the
/// most useful part of a traceback, the exception, is at its end.
pub const MAX_ERROR_BYTES: usize = 16 * 1024;

/// Maximum number of warnings in a worker's status, and maximum length of each. All heartbeats contain them.
const MAX_WARNINGS: usize = 8;
const MAX_WARNING_BYTES: usize = 1000;

/// Resources used by a worker and its child processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerUsage {
    /// Private memory. Excludes mapped files and the memory that workers share with their agent.
    pub memory_bytes: u64,
    /// CPU usage during the last few seconds. 100 is one full CPU.
    pub cpu_percent: u32,
}

/// Phase of a replica until it is ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartPhase {
    /// The node downloads the code.
    Downloading,
    /// The node installs the requirements.
    Installing,
    /// Other workers of the node start first.
    Waiting,
    /// The process imports the code and creates the worker, or an engine is not healthy yet.
    Loading,
    /// The worker runs its examples.
    WarmingUp,
}

impl StartPhase {
    pub const ALL: [Self; 5] = [
        Self::Downloading,
        Self::Installing,
        Self::Waiting,
        Self::Loading,
        Self::WarmingUp,
    ];

    /// Returns the name for users and in messages between processes, which never changes.
    pub fn name(self) -> &'static str {
        match self {
            Self::Downloading => "downloading",
            Self::Installing => "installing",
            Self::Waiting => "waiting",
            Self::Loading => "loading",
            Self::WarmingUp => "warming up",
        }
    }
}

/// Progress of a replica that starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartProgress {
    pub phase: StartPhase,
    /// Time since this start began.
    pub elapsed: Duration,
    /// The last line of the process's output, which may contain escape sequences. Empty if there is none.
    pub last_line: String,
}

/// The progress of one rank of a replica on several nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RankState {
    /// The rank has its files, and waits for the next run of its group.
    Waiting,
    /// The rank with this `number` has a process in `run`.
    Running { number: u32, run: RunId },
}

/// Status of a worker as reported by its node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerStatus {
    pub stage: StageKey,
    pub replica: ReplicaId,
    pub state: WorkerState,
    pub pid: Option<u32>,
    /// Number of restarts.
    pub restarts: u32,
    /// Number of consecutive failed starts. Reset when the worker is ready.
    pub failed_starts: u32,
    /// Set while the replica fails its requests although others succeed: the number of restarts because of this.
    #[serde(default)]
    pub failing: Option<u32>,
    /// Whether it fails far more of its requests than the others. Unlike `failing`, this has no effect on the replica.
    #[serde(default)]
    pub flaky: bool,
    /// Why the last process exited or failed to start, with the Python traceback, or why the replica is `failing` or `flaky`.
    pub last_error: Option<String>,
    /// `None` if the process is not running or has not been measured yet.
    #[serde(default)]
    pub usage: Option<WorkerUsage>,
    /// `None` unless the replica is starting.
    #[serde(default)]
    pub start: Option<StartProgress>,
    /// Faults of the current process that its responses do not show. Only [`WorkerStatus::add_warning`] adds one.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Numbers of the reserved GPUs that the current process has not used, although it has served requests.
    #[serde(default)]
    pub unused_gpus: Vec<u32>,
    /// `None` without `nodes`, and while a rank neither runs nor can start.
    #[serde(default)]
    pub rank: Option<RankState>,
}

impl WorkerStatus {
    /// Adds a warning, unless the status already has it or has too many.
    pub fn add_warning(&mut self, text: &str) {
        let text = first_bytes(text, MAX_WARNING_BYTES).to_owned();
        if self.warnings.len() < MAX_WARNINGS && !self.warnings.contains(&text) {
            self.warnings.push(text);
        }
    }

    /// Returns whether this status equals `other`, except for `usage` and `start`, which change constantly.
    pub fn equals_except_usage(&self, other: &Self) -> bool {
        let Self {
            stage,
            replica,
            state,
            pid,
            restarts,
            failed_starts,
            failing,
            flaky,
            last_error,
            usage: _,
            start: _,
            warnings,
            unused_gpus,
            rank,
        } = self;
        (stage, replica, state, pid) == (&other.stage, &other.replica, &other.state, &other.pid)
            && (flaky, warnings, unused_gpus) == (&other.flaky, &other.warnings, &other.unused_gpus)
            && *rank == other.rank
            && (restarts, failed_starts, failing, last_error)
                == (
                    &other.restarts,
                    &other.failed_starts,
                    &other.failing,
                    &other.last_error,
                )
    }
}

/// Returns the warning for [`WorkerStatus::unused_gpus`]. Like all warnings, it follows the name of a replica.
pub fn describe_unused_gpus(numbers: &[u32]) -> String {
    let numbers = Vec::from_iter(numbers.iter().map(u32::to_string));
    let noun = if numbers.len() == 1 { "GPU" } else { "GPUs" };
    format!(
        "has served requests without using its reserved {noun} {}: check that the model is moved to CUDA, and that \
         its packages are built for CUDA, or lower `gpus`",
        numbers.join(", ")
    )
}

/// Removes the beginning of `text` if it is longer than [`MAX_ERROR_BYTES`].
pub fn trim_error(text: &str) -> String {
    if text.len() <= MAX_ERROR_BYTES {
        return text.to_owned();
    }
    format!("...{}", last_bytes(text, MAX_ERROR_BYTES))
}

/// Replaces a Python traceback in `text` with its last line, which names the exception.
pub fn without_traceback(text: &str) -> Cow<'_, str> {
    let Some(start) = text.find("Traceback (most recent call last):") else {
        return text.into();
    };
    let exception = text.trim_end().lines().next_back().unwrap_or_default();
    format!("{}{exception}", &text[..start]).into()
}

/// The process from which a node forks the workers of a stage with `preload`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TemplateStatus {
    pub stage: StageKey,
    /// `None` if the template was refused, like its memory.
    pub pid: Option<u32>,
    pub memory_bytes: Option<u64>,
    /// Why the workers start without a template.
    pub refusal: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracebacks_are_reduced_to_the_exception() {
        let traceback = "Traceback (most recent call last):\n  File \"a.py\", line 1\nValueError: x\n";
        assert_eq!(without_traceback(traceback), "ValueError: x");
        let reason = format!("a/1 failed to start: {traceback}");
        assert_eq!(without_traceback(&reason), "a/1 failed to start: ValueError: x");
        assert_eq!(without_traceback("two\nlines"), "two\nlines");
    }

    #[test]
    fn long_errors_are_truncated_at_the_start() {
        assert_eq!(trim_error("short"), "short");
        let long = format!("{}é the end", "ä".repeat(MAX_ERROR_BYTES));
        let trimmed = trim_error(&long);
        assert!(trimmed.len() <= MAX_ERROR_BYTES + 3 && trimmed.ends_with("é the end"));
    }
}
