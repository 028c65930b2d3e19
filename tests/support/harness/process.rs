//! Runs daemons and reads information about processes from the kernel.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::Context as _;
use mosec_os::host;
use rustix::process::{Pid, Signal, kill_process};

use crate::{TIMEOUT, eventually};

/// A process that is killed when this is dropped.
pub struct Process(pub Child);

impl Process {
    /// Returns the lines of standard output, which must be a pipe.
    pub fn lines(&mut self) -> mpsc::Receiver<String> {
        let out = BufReader::new(self.0.stdout.take().expect("stdout should be a pipe"));
        let (sender, lines) = mpsc::channel();
        let mut out = out.lines().map_while(Result::ok);
        std::thread::spawn(move || out.try_for_each(|line| sender.send(line)));
        lines
    }

    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        kill_process(to_pid(self.0.id())?, signal).context("cannot send a signal")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A [`Process`] whose output goes to a log file.
pub struct Daemon {
    pub name: String,
    process: Process,
    log: PathBuf,
}

impl Daemon {
    /// Starts `program`. Appends its output to `<name>.log` in `dir`.
    pub fn start(name: &str, dir: &Path, program: &Path, args: &[String]) -> anyhow::Result<Self> {
        Self::start_with_env(name, dir, program, args, &[])
    }

    /// Like [`Daemon::start`], with additional environment variables.
    pub fn start_with_env(
        name: &str,
        dir: &Path,
        program: &Path,
        args: &[String],
        env: &[(&str, &str)],
    ) -> anyhow::Result<Self> {
        let log = dir.join(format!("{name}.log"));
        let file = File::options().create(true).append(true).open(&log)?;
        let child = Command::new(program)
            .args(args)
            .envs(env.iter().copied())
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()
            .with_context(|| format!("cannot start {}", program.display()))?;
        Ok(Self {
            name: name.to_owned(),
            process: Process(child),
            log,
        })
    }

    pub fn pid(&self) -> u32 {
        self.process.0.id()
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        self.process.signal(signal).context(self.name.clone())
    }

    /// Kills the process, if it is still running, and waits for it to exit.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.process.0.kill()?;
        self.process.0.wait()?;
        Ok(())
    }

    /// Waits for the process to exit without killing it. Returns its exit code.
    pub async fn wait_for_exit(&mut self, timeout: Duration) -> anyhow::Result<Option<i32>> {
        let child = std::cell::RefCell::new(&mut self.process.0);
        let status = eventually("the process exits", timeout, || async {
            child.borrow_mut().try_wait().ok().flatten()
        })
        .await?;
        Ok(status.code())
    }

    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits for a JSON log line with this message. Returns the value of `field` in the newest such line.
    pub async fn wait_for_log(&self, message: &str, field: &str) -> anyhow::Result<String> {
        let value = eventually(message, TIMEOUT, || async {
            self.log().lines().rev().find_map(|line| {
                let line: serde_json::Value = serde_json::from_str(line).ok()?;
                let fields = &line["fields"];
                (fields["message"] == message).then(|| fields[field].as_str().map(str::to_owned))?
            })
        });
        value
            .await
            .with_context(|| format!("log of {}:\n{}", self.name, self.log()))
    }
}

fn to_pid(pid: u32) -> anyhow::Result<Pid> {
    Pid::from_raw(i32::try_from(pid)?).context("zero is not a process id")
}

/// Kills a process.
pub fn kill(pid: u32) -> anyhow::Result<()> {
    Ok(kill_process(to_pid(pid)?, Signal::KILL)?)
}

/// Returns whether a process exists and is not a zombie.
pub fn process_exists(pid: u32) -> bool {
    if cfg!(target_os = "macos") {
        return parents().contains_key(&pid);
    }
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ")
        .is_some_and(|(_, rest)| !rest.starts_with('Z'))
}

/// Returns the direct and indirect child processes of `pid`.
pub fn descendants(pid: u32) -> Vec<u32> {
    let mut descendants = Vec::new();
    let mut unvisited = vec![pid];
    while let Some(parent) = unvisited.pop() {
        if cfg!(target_os = "macos") {
            unvisited.extend(
                parents()
                    .into_iter()
                    .filter_map(|(child, of)| (of == parent).then_some(child)),
            );
        }
        for thread in threads(parent) {
            let children = fs::read_to_string(thread.join("children")).unwrap_or_default();
            unvisited.extend(
                children
                    .split_whitespace()
                    .filter_map(|child| child.parse::<u32>().ok()),
            );
        }
        descendants.push(parent);
    }
    descendants.retain(|&descendant| descendant != pid);
    descendants
}

/// Returns the parent of each process that is not a zombie.
fn parents() -> BTreeMap<u32, u32> {
    let processes = host::pids().into_iter().filter_map(host::process);
    processes
        .filter(|process| !process.has_ended)
        .map(|process| (process.pid.as_raw_pid() as u32, process.parent as u32))
        .collect()
}

/// Returns the directories of a process's threads in `/proc`.
fn threads(pid: u32) -> Vec<PathBuf> {
    fs::read_dir(format!("/proc/{pid}/task"))
        .map(|entries| entries.flatten().map(|entry| entry.path()).collect())
        .unwrap_or_default()
}

/// Returns the memory of a process in bytes, without files and shared memory.
pub fn private_memory(pid: u32) -> anyhow::Result<u64> {
    memory(pid, "RssAnon:")
}

/// Returns all resident memory of a process in bytes.
pub fn resident_memory(pid: u32) -> anyhow::Result<u64> {
    memory(pid, "VmRSS:")
}

fn memory(pid: u32, key: &str) -> anyhow::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib = status.lines().find_map(|line| {
        let value = line.strip_prefix(key)?.strip_suffix("kB")?;
        value.trim().parse::<u64>().ok()
    });
    Ok(kib.with_context(|| format!("no {key} in {status}"))? * 1024)
}

/// Returns the CPU time that a process has used so far.
pub fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, fields) = stat.rsplit_once(") ").context("the process has no name")?;
    let ticks = fields.split(' ').skip(11).take(2).map(str::parse::<u32>);
    Ok(Duration::from_millis(10) * ticks.sum::<Result<u32, _>>()?)
}

/// Returns the number of files, sockets and blocks of shared memory that a process has open.
pub fn open_files(pid: u32) -> anyhow::Result<usize> {
    Ok(fs::read_dir(format!("/proc/{pid}/fd"))?.count())
}

/// Returns the names of the files in `/dev/shm` that a process has created.
pub fn shared_memory_files(pid: u32) -> Vec<String> {
    let entries = fs::read_dir("/dev/shm")
        .map(|entries| entries.flatten().collect::<Vec<_>>())
        .unwrap_or_default();
    let names = entries
        .iter()
        .map(|entry| entry.file_name().to_string_lossy().into_owned());
    names
        .filter(|name| name.starts_with(&format!("mosec-{pid}-")))
        .collect()
}
