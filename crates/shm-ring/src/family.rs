//! Finds and ends all processes that a worker has started, directly or through others (ADR 37).
//!
//! A process can leave its group and session, lose its parent, and clear or overwrite its environment. But it inherits
//! its resource limits. The agent therefore marks each worker with a unique value of `RLIMIT_LOCKS`, which Linux has not
//! enforced since 2.4.25, and shows in `/proc/PID/limits`. On macOS, or if the host forbids this, a variable is the mark.

use std::collections::HashSet;
use std::io;
use std::time::{Duration, Instant};

use mosec_os::host::Process;
use mosec_os::{host, is_portable};
use rustix::process::{
    Pid, Signal, getpgrp, getpid, kill_process, kill_process_group, test_kill_process_group,
};

/// Set in each mark. The lowest bits contain the id of the worker, and those between are random.
const MARK_BIT: u64 = 1 << 62;
/// Linux has at most 2^22 process ids.
const PID_MASK: u64 = (1 << 22) - 1;
/// Pause between two searches while processes end.
const SEARCH_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time to wait for killed processes. The kernel needs seconds to free the memory of a large model.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Part of the command of Python's helpers that delete the shared memory of killed processes. They ignore SIGTERM, and
/// exit when these processes have ended.
const TRACKER_COMMAND: &str = "resource_tracker import main";
const TRACKER_TIMEOUT: Duration = Duration::from_secs(1);

/// A worker, the processes of its process group, and all processes with its mark.
#[derive(Debug, Clone, Copy)]
pub struct Family {
    worker: Pid,
    mark: Option<u64>,
    /// Value of [`Self::VARIABLE`].
    variable: Option<u64>,
}

impl Family {
    /// Environment variable with a unique number, which marks a worker if its limit cannot.
    pub const VARIABLE: &str = "MOSEC_INTERNAL_MARK";

    /// Returns whether workers need [`Self::VARIABLE`], as on macOS and under gVisor.
    pub fn needs_variable() -> bool {
        !host::can_mark()
    }

    /// Adds the processes that have started with this value of [`Self::VARIABLE`].
    #[must_use]
    pub fn with_variable(self, variable: Option<u64>) -> Self {
        Self { variable, ..self }
    }

    /// Returns the family of a process that leads its group. It only contains this group until it is marked.
    pub fn of_group(worker: Pid) -> Self {
        Self {
            worker,
            mark: None,
            variable: None,
        }
    }

    /// Marks the worker, which must not have started other processes yet. `random` makes the mark unique. The portable
    /// code has only the variable.
    ///
    /// # Errors
    ///
    /// Returns an error if the hard limit is not `unlimited`, or if the system forbids the call.
    pub fn mark(&mut self, random: u64) -> io::Result<()> {
        if is_portable() {
            return Ok(());
        }
        let mark = MARK_BIT | (random & (MARK_BIT - 1) & !PID_MASK) | pid_bits(self.worker);
        host::set_mark(self.worker, mark)?;
        self.mark = Some(mark);
        Ok(())
    }

    /// Returns the family of this process, or `None` if no agent has started it.
    pub(crate) fn own() -> Option<Self> {
        let worker = getpid();
        // An inherited mark belongs to another worker.
        let is_own = |mark: &u64| mark & MARK_BIT != 0 && mark & PID_MASK == pid_bits(worker);
        let mark = host::mark_of(worker).filter(is_own);
        let variable = std::env::var(Self::VARIABLE).ok().and_then(|it| it.parse().ok());
        (getpgrp() == worker).then_some(Self {
            worker,
            mark,
            variable,
        })
    }

    /// Sends SIGTERM once to each process, and kills those that still run after `grace`. Blocks until all have ended, and
    /// returns the number of those that did not.
    ///
    /// Servers such as Gunicorn and vLLM stop their children in order. In the first quarter of `grace`, a process therefore
    /// gets the signal only if its parent has ended.
    pub fn stop(self, grace: Duration) -> usize {
        if host::process(getpid()).is_none() {
            self.stop_group(grace);
        }
        let all_at = Instant::now() + grace / 4;
        let mut signalled = HashSet::new();
        let has_ended = self.wait(grace, |members| {
            let is_late = Instant::now() >= all_at;
            for member in members {
                let has_parent = members
                    .iter()
                    .any(|other| other.pid.as_raw_pid() == member.parent);
                if (is_late || !has_parent) && signalled.insert(member.pid) {
                    send(member.pid, Signal::TERM);
                    // A suspended process would not handle the signal.
                    send(member.pid, Signal::CONT);
                }
            }
        });
        if has_ended
            || self.wait(TRACKER_TIMEOUT, kill_except_trackers)
            || self.wait(KILL_TIMEOUT, |_| self.kill())
        {
            self.kill_group();
            return 0;
        }
        self.members().len()
    }

    /// Kills all processes except the calling one, without waiting for their end.
    pub fn kill(self) {
        self.kill_group();
        // A process may start another one between the search and its end.
        let mut killed = HashSet::new();
        loop {
            let mut members = self.members();
            members.retain(|member| killed.insert(member.pid));
            if members.is_empty() {
                break;
            }
            members.iter().for_each(|member| send(member.pid, Signal::KILL));
        }
    }

    /// Kills the running processes, except those that delete the shared memory of the others. Does not wait.
    pub fn kill_except_trackers(self) {
        kill_except_trackers(&self.members());
    }

    /// Returns the ids of the running processes.
    pub fn pids(self) -> Vec<Pid> {
        self.members().iter().map(|member| member.pid).collect()
    }

    /// Sends SIGTERM to the group and waits for its end, on a host that does not list processes.
    fn stop_group(self, grace: Duration) {
        let deadline = Instant::now() + grace;
        // These calls fail if all processes have ended. macOS reports this as `EPERM` while there are zombies.
        let _ = [Signal::TERM, Signal::CONT].map(|signal| kill_process_group(self.worker, signal));
        while test_kill_process_group(self.worker).is_ok() && Instant::now() < deadline {
            std::thread::sleep(SEARCH_INTERVAL);
        }
    }

    /// Kills the group of the worker, unless it is that of the caller. This works even if `/proc` cannot be read.
    fn kill_group(self) {
        if getpgrp() != self.worker {
            // This fails if all its processes have ended.
            let _ = kill_process_group(self.worker, Signal::KILL);
        }
    }

    /// Calls `action` with the running processes until there are none. Returns false if `timeout` expires first.
    fn wait(self, timeout: Duration, mut action: impl FnMut(&[Process])) -> bool {
        let deadline = Instant::now() + timeout;
        loop {
            let members = self.members();
            if members.is_empty() {
                return true;
            }
            action(&members);
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(SEARCH_INTERVAL);
        }
    }

    /// Returns the running processes except the calling one. Asks twice about each process of the host.
    fn members(self) -> Vec<Process> {
        let own = getpid();
        let variable = self.variable.map(|it| format!("{}={it}", Self::VARIABLE));
        let is_member = |process: &Process| {
            process.group == self.worker.as_raw_pid()
                || (self.mark.is_some() && host::mark_of(process.pid) == self.mark)
                || variable
                    .as_ref()
                    .is_some_and(|it| host::has_variable(process.pid, it))
        };
        let all = host::pids().into_iter().filter_map(host::process);
        Vec::from_iter(all.filter(|it| it.pid != own && !it.has_ended && is_member(it)))
    }
}

fn kill_except_trackers(members: &[Process]) {
    for member in members.iter().filter(|member| !is_tracker(member.pid)) {
        send(member.pid, Signal::KILL);
    }
}

fn pid_bits(pid: Pid) -> u64 {
    u64::from(pid.as_raw_pid().unsigned_abs()) & PID_MASK
}

fn send(pid: Pid, signal: Signal) {
    // This fails if the process has ended, or belongs to another user.
    let _ = kill_process(pid, signal);
}

fn is_tracker(pid: Pid) -> bool {
    host::command_contains(pid, TRACKER_COMMAND)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _, Write as _};
    use std::os::unix::process::CommandExt as _;
    use std::process::{Child, ChildStdout, Command, Stdio};
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// Runs a script as a worker, and waits for its first line. The output ends when all its processes have ended.
    fn start(script: &str) -> (Child, Family, BufReader<ChildStdout>) {
        let mut command = Command::new("sh");
        command
            .args(["-c", &format!("read line; {script}")])
            .process_group(0);
        static STARTS: AtomicU64 = AtomicU64::new(0);
        let unique = (u64::from(std::process::id()) << 8) + STARTS.fetch_add(1, Ordering::Relaxed);
        let variable = Family::needs_variable().then_some(unique);
        command.envs(variable.map(|it| (Family::VARIABLE, it.to_string())));
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut family = Family::of_group(Pid::from_child(&child)).with_variable(variable);
        family.mark(u64::MAX).unwrap();
        writeln!(child.stdin.take().unwrap()).unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        output.read_line(&mut String::new()).unwrap();
        (child, family, output)
    }

    #[test]
    fn a_daemon_without_an_environment_gets_sigterm_and_other_families_do_not() {
        check_daemon(
            r#"env -i setsid sh -c 'trap "echo stopped; exit" TERM; echo; while :; do sleep 1 & wait; done' &"#,
        );
    }

    #[test]
    fn a_daemon_with_its_environment_gets_sigterm_and_other_families_do_not() {
        check_daemon(
            "python3 -uc 'import os, signal as s; os.setsid(); s.pthread_sigmask(s.SIG_BLOCK, [15]); \
             print(); s.sigwait([15]); print(\"stopped\")' &",
        );
    }

    fn check_daemon(daemon: &str) {
        let (mut worker, family, mut output) = start(daemon);
        let (mut other_worker, other, _other_output) = start(daemon);
        worker.wait().unwrap();
        other_worker.wait().unwrap();
        assert_eq!(family.stop(Duration::from_secs(60)), 0);
        let mut text = String::new();
        output.read_to_string(&mut text).unwrap();
        assert_eq!(text, "stopped\n");
        assert!(!other.members().is_empty());
        other.kill();
        assert!(other.wait(Duration::from_secs(60), |_| {}));
    }

    #[test]
    fn processes_that_ignore_sigterm_are_killed() {
        let (mut worker, family, mut output) = start(
            "trap '' TERM; python3 -uc 'import os, time; os.setsid(); print(); time.sleep(100)' & wait; echo survived",
        );
        assert_eq!(family.stop(Duration::from_millis(50)), 0);
        assert_eq!(output.read_to_string(&mut String::new()).unwrap(), 0);
        worker.wait().unwrap();
    }

    #[test]
    fn a_group_gets_sigterm_without_a_list_of_processes() {
        let (mut worker, family, _output) = start("trap 'exit 7' TERM; echo; while :; do sleep 0.1; done");
        let status = std::thread::spawn(move || worker.wait().unwrap());
        family.stop_group(Duration::from_secs(1));
        assert_eq!(status.join().unwrap().code(), Some(7));
    }
}
