//! Tests `--watch` with a pipe and with a terminal.

use std::fs::File;
use std::io::Read as _;
use std::process::Stdio;
use std::sync::mpsc::{self, Receiver};
use std::time::Instant;

use mosec_tests::{Process, TIMEOUT};
use rustix::fs::{Mode, OFlags, open};
use rustix::process::Signal;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};
use serde_json::Value;

use crate::harness::User;

#[test]
fn each_change_is_a_json_object() {
    let user = User::new();
    let _up = user.start_cluster(&[]);
    let mut watch = user.command(&["node", "list", "--watch", "--output", "json"]);
    let mut watch = Process(watch.stdout(Stdio::piped()).spawn().unwrap());
    let lines = watch.lines();
    let next = || -> Value { serde_json::from_str(&lines.recv_timeout(TIMEOUT).unwrap()).unwrap() };
    let first = next();
    assert_eq!(
        (&first[0]["name"], &first[0]["draining"]),
        (&"node-1".into(), &false.into())
    );
    assert_eq!(user.run(&["node", "drain", "node-1", "--no-wait"]).code, Some(0));
    assert_eq!(next()[0]["draining"], true, "passing time is not a change");
    watch.signal(Signal::INT).unwrap();
    assert_eq!(
        watch.0.wait().unwrap().code(),
        None,
        "ended by the signal, which a shell shows as 130"
    );
}

/// Output that the watched process writes to its terminal.
struct TerminalOutput {
    parts: Receiver<Vec<u8>>,
    text: String,
}

impl TerminalOutput {
    /// Reads until `words` arrive. Returns the text up to and including `words`.
    fn read_until(&mut self, words: &str) -> String {
        let start = Instant::now();
        loop {
            if let Some(at) = self.text.find(words) {
                return self.text.drain(..at + words.len()).collect();
            }
            let left = TIMEOUT.checked_sub(start.elapsed());
            let part = left.and_then(|left| self.parts.recv_timeout(left).ok());
            let part = part.unwrap_or_else(|| panic!("{words:?} is missing in {:?}", self.text));
            self.text += &String::from_utf8_lossy(&part);
        }
    }
}

fn window_size(lines: u16) -> Winsize {
    Winsize {
        ws_row: lines,
        ws_col: 200,
        ws_xpixel: 0,
        ws_ypixel: 0,
    }
}

#[test]
fn a_terminal_is_redrawn_and_restored() {
    let user = User::new();
    let _up = user.start_cluster(&[]);
    user.write_manifest("label.yaml", "node_selector: {gpu: h100}");
    let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&terminal).unwrap();
    unlockpt(&terminal).unwrap();
    let name = ptsname(&terminal, Vec::new()).unwrap();
    let child_side = open(name, OFlags::RDWR | OFlags::NOCTTY, Mode::empty()).unwrap();
    // macOS accepts a size only while both sides are open.
    tcsetwinsize(&terminal, window_size(50)).unwrap();
    let mut watch = user.command(&["status", "--watch"]);
    let mut watch = Process(
        watch
            .stdout(Stdio::from(child_side))
            .env("TERM", "xterm")
            .spawn()
            .unwrap(),
    );
    let (sender, parts) = mpsc::channel();
    let mut reader = File::from(terminal.try_clone().unwrap());
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        // Reading fails once the other side is closed.
        while let Ok(length @ 1..) = reader.read(&mut buffer) {
            if sender.send(buffer[..length].to_vec()).is_err() {
                return;
            }
        }
    });
    let mut shown = TerminalOutput {
        parts,
        text: String::new(),
    };
    assert_eq!(
        shown.read_until("\x1b[?7l"),
        "\x1b[?1049h\x1b[?25l\x1b[?7l",
        "it switches to the alternate screen first"
    );
    let frame = shown.read_until("\x1b[J");
    assert!(
        frame.starts_with("\x1b[Hcluster local") && frame.contains("no pipelines"),
        "{frame:?}"
    );
    user.run(&["deploy", "label.yaml", "--timeout", "100ms"]);
    shown.read_until("demo ");
    tcsetwinsize(&terminal, window_size(4)).unwrap();
    watch.signal(Signal::WINCH).unwrap();
    shown.read_until(" more lines\x1b[K\x1b[J");
    watch.signal(Signal::INT).unwrap();
    shown.read_until("\x1b[?7h\x1b[?25h\x1b[?1049l");
    // The complete last frame stays on the normal screen.
    shown.read_until("MEMBER");
    assert_eq!(watch.0.wait().unwrap().code(), Some(130));
}
