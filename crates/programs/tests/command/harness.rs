//! Runs the `mosectl` command as a user with separate directories.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use mosec_tests::LocalCluster;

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
            .env("XDG_CONFIG_HOME", self.path("config"))
            .env("TMPDIR", self.path("tmp"));
        command
    }

    pub fn run(&self, args: &[&str]) -> CommandResult {
        CommandResult::from(self.command(args).output().unwrap())
    }

    /// Runs a command line whose arguments contain no spaces.
    pub fn run_line(&self, line: &str) -> CommandResult {
        self.run(&line.split(' ').collect::<Vec<_>>())
    }

    /// Writes [`MANIFEST`] with additional keys of its stage.
    pub fn write_manifest(&self, name: &str, keys: &str) {
        let manifest = MANIFEST.replace("m:C", &format!("m:C\n    {keys}"));
        fs::write(self.path(name), manifest).unwrap();
    }

    /// Returns the address of the running cluster's control plane.
    pub fn control_plane(&self) -> String {
        let context = fs::read(self.path("run/mosec/context.json")).unwrap();
        let context: serde_json::Value = serde_json::from_slice(&context).unwrap();
        context["control_plane"][0].as_str().unwrap().to_owned()
    }

    /// Starts `mosectl up` and waits until it is ready.
    pub fn start_cluster(&self, args: &[&str]) -> LocalCluster {
        LocalCluster::start(self.command(&["up", "--port", "0"]).args(args))
    }
}

pub struct CommandResult {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

impl CommandResult {
    /// Checks the exit code, and that standard error contains each of the parts.
    #[track_caller]
    pub fn assert_exit(&self, code: i32, parts: &[&str]) {
        assert_eq!(self.code, Some(code), "{}", self.err);
        for part in parts {
            assert!(self.err.contains(part), "{part:?} is missing in {}", self.err);
        }
    }

    /// Checks that the command has succeeded with this standard output.
    #[track_caller]
    pub fn assert_output(&self, text: &str) {
        self.assert_exit(0, &[]);
        assert_eq!(self.out, text, "{}", self.err);
    }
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
