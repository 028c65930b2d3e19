//! Explains how a worker or an engine ended. Pure.

use mosec_dispatch::retry::WorkerEnd;
use rustix::process::Signal;

use super::engine_report::EngineEnd;

/// How a process ended.
pub(crate) struct Exit {
    /// Description for logs and for the status of the worker.
    pub(crate) text: String,
    pub(crate) end: WorkerEnd,
}

/// Signals that end a process because of its own defect.
const FAULTS: [Signal; 7] = [
    Signal::ABORT,
    Signal::BUS,
    Signal::FPE,
    Signal::ILL,
    Signal::SEGV,
    Signal::SYS,
    Signal::TRAP,
];

/// Describes how a process ended. `explain_kill`: only called if signal 9 has killed the process.
pub(super) fn describe_exit(
    status: std::process::ExitStatus,
    explain_kill: impl FnOnce() -> (String, WorkerEnd),
) -> Exit {
    use std::os::unix::process::ExitStatusExt as _;
    let (text, end) = match (status.code(), status.signal()) {
        (Some(code), _) => (format!("the process exited with code {code}"), WorkerEnd::Crashed),
        (None, Some(9)) => {
            let (reason, end) = explain_kill();
            (format!("the process was killed by signal 9, {reason}"), end)
        }
        (None, Some(signal)) => (
            format!("the process was killed by signal {signal}"),
            end_by(signal),
        ),
        (None, None) => ("the process ended".into(), WorkerEnd::Killed),
    };
    Exit { text, end }
}

/// Describes the end of a fork whose template could not report it. It counts as killed, so no request is blamed.
pub(super) fn describe_lost_status((reason, end): (String, WorkerEnd)) -> Exit {
    let text = match end {
        WorkerEnd::OutOfMemory => format!("the process ended, {reason}"),
        _ => "the process ended, and its template has not reported how".into(),
    };
    Exit { text, end }
}

/// Describes how an engine ended. `report`: the text from `engine_process.py`.
pub(super) fn describe_engine_failure(
    report: String,
    explain_kill: impl FnOnce() -> (String, WorkerEnd),
) -> Exit {
    let Some(signal) = EngineEnd::from_report(&report).and_then(EngineEnd::signal) else {
        return Exit {
            text: report,
            end: WorkerEnd::Crashed,
        };
    };
    if signal == Signal::KILL.as_raw() {
        let (reason, end) = explain_kill();
        if end == WorkerEnd::OutOfMemory {
            let text = format!("{report}, {reason}");
            return Exit { text, end };
        }
    }
    Exit {
        text: report,
        end: end_by(signal),
    }
}

fn end_by(signal: i32) -> WorkerEnd {
    if FAULTS.iter().any(|fault| fault.as_raw() == signal) {
        WorkerEnd::Crashed
    } else {
        WorkerEnd::Killed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engine_has_crashed_unless_another_process_has_killed_it() {
        use WorkerEnd::{Crashed, Killed, OutOfMemory};
        for (report, of_kill, expected) in [
            ("the engine exited with code 0", Killed, Crashed),
            ("the engine exited with code 255", Killed, Crashed),
            ("the engine exited with code 139", Killed, Crashed),
            ("the engine exited with code 137", Killed, Killed),
            ("the engine was killed by signal 6", OutOfMemory, Crashed),
            ("the engine was killed by signal 15", Killed, Killed),
            ("the engine was killed by signal 9", Killed, Killed),
            ("the engine was killed by signal 9", OutOfMemory, OutOfMemory),
            ("restarting the engine: /health did not respond", Killed, Crashed),
        ] {
            let exit = describe_engine_failure(report.into(), || (String::new(), of_kill));
            assert_eq!(exit.end, expected, "{report}");
        }
    }
}
