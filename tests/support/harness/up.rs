//! Runs a whole cluster in the process of `mosectl up`, for tests without an async runtime.

use std::io::{Write as _, read_to_string};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use rustix::process::Signal;

use crate::{Process, TIMEOUT};

/// A running `mosectl up`. Dropping it kills the process.
pub struct LocalCluster {
    /// Address of the gateway, as `host:port`.
    pub gateway: String,
    process: Process,
}

impl LocalCluster {
    /// Runs a `mosectl up` command, and waits until the cluster is ready.
    pub fn start(command: &mut Command) -> Self {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut process = Process(command.spawn().expect("`mosectl up` should start"));
        let ready = process.lines().recv_timeout(TIMEOUT);
        let ready = ready.expect("`mosectl up` should print that it is ready");
        let rest = ready.strip_prefix("ready on http://").expect(&ready);
        let gateway = rest.split(' ').next().unwrap_or_default().to_owned();
        Self { gateway, process }
    }

    /// Returns the status line of a response from the gateway.
    pub fn get(&self, path: &str) -> String {
        self.response(path).lines().next().unwrap_or_default().to_owned()
    }

    /// Returns a response from the gateway, with its head.
    pub fn response(&self, path: &str) -> String {
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        let response = TcpStream::connect(&self.gateway).and_then(|mut stream| {
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.write_all(request.as_bytes())?;
            read_to_string(stream)
        });
        response.expect("the gateway should respond")
    }

    /// Stops the cluster with a signal. Returns its exit code and standard error.
    pub fn stop(mut self, signal: Signal) -> (Option<i32>, String) {
        self.process.signal(signal).expect("the cluster should run");
        let code = self.process.0.wait().expect("the cluster should exit").code();
        let stderr = self.process.0.stderr.take().expect("stderr should be a pipe");
        (code, read_to_string(stderr).expect("stderr should be text"))
    }
}
