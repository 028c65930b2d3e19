use std::process::Stdio;

use futures_util::StreamExt as _;
use mosec_types::ReplicaId;
use tokio::process::Command;

use super::*;

fn replica() -> LogKey {
    (crate::tests::key(1, 0), ReplicaId(1))
}

fn open_log(logs: &WorkerLogs) -> WorkerLog {
    logs.open(
        replica(),
        None,
        &PipelineName::new("ocr").unwrap(),
        "read",
        &NodeId::new("a").unwrap(),
    )
}

/// Returns all stored lines with their streams.
fn stored_lines(logs: &WorkerLogs) -> Vec<(OutputStream, String)> {
    let query = proto::LogsQuery {
        pipeline: "ocr".into(),
        tail: 100,
        ..Default::default()
    };
    let mut reader = LogReader::new(query, Default::default(), false, now_unix_ms());
    let workers = logs.read(&mut reader, 100_000);
    let lines = workers.into_iter().flat_map(|worker| worker.lines);
    lines.map(|line| (line.stream(), line.text)).collect()
}

/// Runs a script as a worker process, until its output has been read.
async fn run_script(log: &WorkerLog, script: &str) {
    let mut child = Command::new("sh")
        .args(["-c", script])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let capture = log.capture(child.stdout.take(), child.stderr.take(), true);
    child.wait().await.unwrap();
    capture.finish().await;
}

#[tokio::test]
async fn the_log_of_a_replica_survives_restarts_and_its_end() {
    let logs = WorkerLogs::new(LogLimits::default());
    let log = open_log(&logs);
    run_script(&log, "echo one; printf 'no end' >&2; kill -9 $$").await;
    log.add_message("it ended:\nof signal 9");
    run_script(&log, "echo two").await;
    drop(log);
    let mut lines = stored_lines(&logs);
    // Two tasks read the two pipes, so the order of the first lines is random.
    lines[..2].sort_by_key(|(stream, _)| *stream as i32);
    let expected = [
        (OutputStream::Stdout, "one"),
        (OutputStream::Stderr, "no end"),
        (OutputStream::Agent, "it ended:"),
        (OutputStream::Agent, "of signal 9"),
        (OutputStream::Stdout, "two"),
    ];
    assert_eq!(lines, expected.map(|(stream, text)| (stream, text.to_owned())));
}

#[tokio::test]
async fn isolation_is_explained_once_and_only_after_a_denied_access() {
    let logs = WorkerLogs::new(LogLimits::default());
    let log = open_log(&logs);
    for (script, hints) in [
        ("echo ready", 0),
        ("echo Permission denied; echo PermissionError", 1),
    ] {
        run_script(&log, script).await;
        let lines = stored_lines(&logs);
        assert_eq!(lines.iter().filter(|it| it.1 == isolation::HINT).count(), hints);
    }
}

#[tokio::test]
async fn lines_of_different_workers_do_not_mix_in_the_output_of_the_agent() {
    let logs = WorkerLogs::new(LogLimits::default());
    let log = open_log(&logs);
    let agent_output = tokio::sync::Mutex::new(Vec::new());
    let (mut first, first_pipe) = tokio::io::duplex(READ_BYTES);
    let (mut second, second_pipe) = tokio::io::duplex(READ_BYTES);
    let read = |pipe| logs.read_pipe(&log.origin, OutputStream::Stdout, pipe, &agent_output, false);
    let write = async {
        first.write_all(b"first\nsec").await.unwrap();
        wait_for_output(&agent_output, &["first"]).await;
        second.write_all(b"whole\nno end").await.unwrap();
        wait_for_output(&agent_output, &["first", "whole"]).await;
        drop(second);
        wait_for_output(&agent_output, &["first", "whole", "no end"]).await;
        first.write_all(b"ond\n").await.unwrap();
        drop(first);
    };
    tokio::join!(read(first_pipe), read(second_pipe), write);
    wait_for_output(&agent_output, &["first", "whole", "no end", "second"]).await;
}

#[tokio::test]
async fn the_output_of_the_agent_has_longer_lines_than_the_store() {
    let logs = WorkerLogs::new(LogLimits::default());
    let (log, agent_output) = (open_log(&logs), tokio::sync::Mutex::new(Vec::new()));
    let long = "x".repeat(COPIED_LINE_BYTES);
    let pipe = format!("{long}\n{long}abc\n 10%\r100%");
    logs.read_pipe(
        &log.origin,
        OutputStream::Stdout,
        pipe.as_bytes(),
        &agent_output,
        false,
    )
    .await;
    wait_for_output(&agent_output, &[&long, &format!("{long} [3 more bytes]"), "100%"]).await;
}

/// Waits until the output has the length of these lines, and compares both.
async fn wait_for_output(agent_output: &tokio::sync::Mutex<Vec<u8>>, lines: &[&str]) {
    let named = lines.iter().map(|line| format!("ocr/read/1@a r1 | {line}\n"));
    let expected = named.collect::<String>().into_bytes();
    let written = async {
        while agent_output.lock().await.len() < expected.len() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), written)
        .await
        .unwrap();
    assert_eq!(*agent_output.lock().await, expected);
}

#[tokio::test]
async fn a_child_process_that_still_runs_does_not_delay_the_end_of_the_capture() {
    let logs = WorkerLogs::new(LogLimits::default());
    let log = open_log(&logs);
    let started = Instant::now();
    run_script(&log, "echo mine; sleep 30 & echo $!").await;
    assert!(started.elapsed() < Duration::from_secs(20));
    let lines = stored_lines(&logs);
    assert_eq!(lines[0].1, "mine");
    let child: i32 = lines[1].1.parse().unwrap();
    let child = rustix::process::Pid::from_raw(child).unwrap();
    let _ = rustix::process::kill_process(child, rustix::process::Signal::KILL);
}

#[tokio::test]
async fn a_response_reports_when_it_has_caught_up_and_continues_with_new_lines() {
    let logs = WorkerLogs::new(LogLimits::default());
    let log = open_log(&logs);
    log.add_message("old");
    let chunks = publisher::tests::chunks(&logs, true);
    let mut chunks = std::pin::pin!(chunks);
    let first = chunks.next().await.unwrap();
    assert_eq!((first.id, first.refusal.as_str()), (7, ""));
    let texts = |chunk: proto::LogsChunk| -> Vec<String> {
        let workers = chunk.output.unwrap().workers;
        let lines = workers.into_iter().flat_map(|worker| worker.lines);
        lines.map(|line| line.text).collect()
    };
    let old = chunks.next().await.unwrap();
    assert!(!old.caught_up);
    assert_eq!(texts(old), ["old"]);
    let end_of_old_lines = chunks.next().await.unwrap();
    assert!(end_of_old_lines.caught_up);
    assert_eq!(texts(end_of_old_lines), [""; 0]);
    log.add_message("new");
    let new = chunks.next().await.unwrap();
    assert!(new.caught_up);
    assert_eq!(texts(new), ["new"]);

    let chunks = publisher::tests::chunks(&logs, false);
    let all: Vec<_> = chunks.collect().await;
    assert_eq!(all.len(), 3, "{all:?}");
    assert!(all[2].caught_up, "without `follow`, the response ends here");
}
