//! Runs the `mosectl` command as a user with separate directories.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

/// Time limit for each step. It is far longer than any step takes, so only a step that hangs exceeds it.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Interpreter that accepts every worker class, but fails when it runs a worker.
const FAKE_PYTHON: &str = r#"#!/bin/sh
case "$2" in
-S) exit 0 ;;
mosec.inspect) echo '{"workers": [{"module": "m", "class": "C", "mime": "text/plain"}]}' ;;
*) echo "no such model" >&2; exit 7 ;;
esac
"#;

pub const MANIFEST: &str =
    "pipeline: demo\nsource: service\nstages:\n  - name: only\n    worker: m:C\nroutes:\n  - path: /demo\n";

/// User with separate runtime and temporary directories.
pub struct User {
    home: tempfile::TempDir,
}

impl User {
    pub fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        for dir in ["run", "tmp"] {
            fs::create_dir(home.path().join(dir)).unwrap();
        }
        let user = Self { home };
        fs::write(user.path("python"), FAKE_PYTHON).unwrap();
        fs::set_permissions(user.path("python"), fs::Permissions::from_mode(0o755)).unwrap();
        // This directory is packed and copied to the node.
        fs::create_dir(user.path("service")).unwrap();
        fs::write(user.path("pipeline.yaml"), MANIFEST).unwrap();
        user
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = self.program(env!("CARGO_BIN_EXE_mosectl"));
        command.args(args);
        command
    }

    /// Returns a command for any program, with the user's environment.
    pub fn program(&self, name: &str) -> Command {
        let mut command = Command::new(name);
        command.current_dir(&self.home).stdin(Stdio::null());
        for name in ["MOSEC_CONTROL_PLANE", "MOSEC_IDENTITY", "MOSEC_LOG_LEVEL"] {
            command.env_remove(name);
        }
        command.env("MOSEC_PYTHON", self.path("python"));
        command
            .env("XDG_RUNTIME_DIR", self.path("run"))
            .env("TMPDIR", self.path("tmp"));
        command
    }

    pub fn run(&self, args: &[&str]) -> CommandResult {
        CommandResult::from(self.command(args).output().unwrap())
    }

    /// Returns the address of the running cluster's control plane.
    pub fn control_plane(&self) -> String {
        let context = fs::read(self.path("run/mosec/context.json")).unwrap();
        let context: serde_json::Value = serde_json::from_slice(&context).unwrap();
        context["control_plane"][0].as_str().unwrap().to_owned()
    }

    /// Starts `mosectl up` and waits until it is ready.
    pub fn start_cluster(&self, args: &[&str]) -> RunningCluster {
        let mut command = self.command(&["up", "--port", "0"]);
        let mut child = command
            .args(args)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            out.lines()
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });
        let ready = lines
            .recv_timeout(STEP_TIMEOUT)
            .expect("`mosectl up` prints that it is ready");
        let gateway = ready
            .strip_prefix("ready on http://")
            .and_then(|rest| rest.split(' ').next());
        RunningCluster {
            gateway: gateway.unwrap_or_else(|| panic!("{ready}")).to_owned(),
            child,
        }
    }
}

pub struct CommandResult {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

impl From<Output> for CommandResult {
    fn from(output: Output) -> Self {
        let text = |bytes| String::from_utf8(bytes).unwrap();
        Self {
            code: output.status.code(),
            out: text(output.stdout),
            err: text(output.stderr),
        }
    }
}

pub struct RunningCluster {
    /// Address of the gateway, as `host:port`.
    gateway: String,
    child: Child,
}

impl RunningCluster {
    /// Returns the status line of a response from the gateway.
    pub fn get(&self, path: &str) -> String {
        self.response(path).lines().next().unwrap_or_default().to_owned()
    }

    /// Returns a response from the gateway, with its head.
    pub fn response(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(&self.gateway).unwrap();
        stream.set_read_timeout(Some(STEP_TIMEOUT)).unwrap();
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"
        )
        .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    /// Stops the cluster with a signal. Returns its exit code and standard error.
    pub fn stop(mut self, signal: Signal) -> (Option<i32>, String) {
        let pid = Pid::from_raw(self.child.id().try_into().unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
        let code = self.child.wait().unwrap().code();
        let mut text = String::new();
        self.child
            .stderr
            .take()
            .unwrap()
            .read_to_string(&mut text)
            .unwrap();
        (code, text)
    }
}

impl Drop for RunningCluster {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
