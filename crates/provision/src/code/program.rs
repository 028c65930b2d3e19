//! Runs a program with a time limit, and returns its output.

use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::{Child, Command};

use crate::secrets::Mask;

/// Maximum size of the output that is kept. Only the end is kept, because it explains errors.
const MAX_OUTPUT_BYTES: usize = 16 * 1024;

/// Exit status and output of a program.
pub(crate) struct ProgramResult {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// A program and its child processes. Dropping this kills all of them, unless the program has exited.
struct ProcessGroup {
    child: Child,
    /// ID of the program and its group. `None` after the program has exited.
    id: Option<u32>,
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let group = self
            .id
            .and_then(|id| i32::try_from(id).ok())
            .and_then(Pid::from_raw);
        if let Some(group) = group {
            // This fails with `ESRCH` if all processes have already exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// Runs `command` until it exits. If the future is dropped, the program is killed.
///
/// # Errors
///
/// Returns a message if the program cannot be started or takes longer than `timeout`.
pub(crate) async fn run_program(command: &mut Command, timeout: Duration) -> Result<ProgramResult, String> {
    run_and_observe(command, timeout, &Mask::default(), |_| {}).await
}

/// Like [`run_program`], but masks the standard error before it is cut, and calls `observe` with the end of the standard
/// output whenever it grows.
pub(crate) async fn run_and_observe(
    command: &mut Command,
    timeout: Duration,
    mask: &Mask,
    observe: impl Fn(&[u8]),
) -> Result<ProgramResult, String> {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true);
    let program = command.as_std().get_program().to_string_lossy().into_owned();
    let child = command
        .spawn()
        .map_err(|error| format!("cannot start {program}: {error}"))?;
    let id = child.id();
    let mut group = ProcessGroup { child, id };
    let (stdout, stderr) = (group.child.stdout.take(), group.child.stderr.take());
    let stderr = stderr.map(|pipe| mask.reader(pipe));
    let exited = async {
        tokio::join!(
            read_end(stdout, observe),
            read_end(stderr, |_| {}),
            group.child.wait()
        )
    };
    match tokio::time::timeout(timeout, exited).await {
        Ok((stdout, stderr, Ok(status))) => {
            group.id = None;
            Ok(ProgramResult {
                status,
                stdout,
                stderr,
            })
        }
        Ok((_, _, Err(error))) => Err(format!("cannot wait for {program}: {error}")),
        Err(_) => Err(format!("{program} did not finish within {timeout:?}")),
    }
}

/// Reads all output, and returns the last [`MAX_OUTPUT_BYTES`] of it.
async fn read_end(output: Option<impl AsyncRead + Unpin>, observe: impl Fn(&[u8])) -> String {
    let mut end = Vec::new();
    let Some(mut output) = output else {
        return String::new();
    };
    // An error has the same effect as the end of the output.
    while output.read_buf(&mut end).await.is_ok_and(|count| count > 0) {
        observe(&end);
        if end.len() > 2 * MAX_OUTPUT_BYTES {
            end.drain(..end.len() - MAX_OUTPUT_BYTES);
        }
    }
    end.drain(..end.len().saturating_sub(MAX_OUTPUT_BYTES));
    String::from_utf8_lossy(&end).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[tokio::test]
    async fn the_result_contains_the_exit_status_and_the_end_of_the_output() {
        let timeout = Duration::from_secs(30);
        let result = run_program(&mut shell("echo out; echo err >&2; exit 3"), timeout)
            .await
            .unwrap();
        assert_eq!(
            (result.status.code(), result.stdout, result.stderr),
            (Some(3), "out\n".into(), "err\n".into())
        );
        let result = run_program(&mut shell("seq 1 100000"), timeout).await.unwrap();
        assert!(result.stdout.len() <= MAX_OUTPUT_BYTES && result.stdout.ends_with("\n100000\n"));
        let missing = run_program(&mut Command::new("no-such-program"), timeout).await;
        assert!(missing.is_err_and(|error| error.starts_with("cannot start no-such-program: ")));
    }

    #[tokio::test]
    async fn a_program_that_exceeds_the_time_limit_is_killed_with_its_children() {
        let started = std::time::Instant::now();
        let result = run_program(&mut shell("sleep 300 & wait"), Duration::from_millis(50)).await;
        assert!(result.is_err_and(|error| error.contains("did not finish within 50ms")));
        assert!(started.elapsed() < Duration::from_secs(60));
    }
}
