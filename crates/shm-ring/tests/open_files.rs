//! Test that a channel leaves no files. It counts the open files of its process, and `cargo test` runs all tests of a
//! file in one process, so this file must contain no other test.
#![cfg(not(loom))]

pub mod support;

use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mosec_shm_ring::{ChannelConfig, PendingResponses, Progress, ShmBackend};

use crate::support::{PREFIX, arena_of, connect, item, next_batch, response};

fn open_files() -> usize {
    std::fs::read_dir("/dev/fd").expect("open files").count()
}

/// Returns the names of the segments that this process has created.
fn segment_names() -> Vec<String> {
    if cfg!(target_os = "macos") {
        return Vec::new();
    }
    let own = format!("{PREFIX}-{}-", std::process::id());
    std::fs::read_dir("/dev/shm")
        .expect("shm")
        .map(|entry| entry.expect("entry").file_name().into_string().expect("text"))
        .filter(|name| name.starts_with(&own))
        .collect()
}

fn wait_until(expected: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(Instant::now() < deadline, "not true in time: {expected}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn all_files_are_closed_and_have_no_name() {
    let before = open_files();
    {
        let arena = arena_of(ShmBackend::Posix, 64 << 10, 4 << 20);
        let (agent, worker) = connect(&arena, &ChannelConfig::default());

        // The payload and the response need further segments.
        let payload = Bytes::from(vec![1; 100_000]);
        let item = item(&payload);
        let mut prepared = None;
        wait_until("the arena has grown", || {
            prepared = agent.prepare(&[item], 0).ok();
            prepared.is_some()
        });
        agent.submit(1, prepared.expect("memory")).expect("a free slot");
        let batch = next_batch(&worker);
        let result = batch.items[0].to_vec().repeat(9);
        let responses = [response(0, &result)];
        let mut pending = PendingResponses::new(1, &responses, 0);
        let mut received = Vec::new();
        while worker.try_send(&mut pending).expect("a valid response") == Progress::Wait {
            // The agent provides the memory.
            agent.poll_responses(&mut received).expect("a valid ring");
        }
        agent.poll_responses(&mut received).expect("a valid ring");
        assert_eq!(received[0].items[0].payload.len(), result.len());
        assert!(arena.stats().segments > 2);

        assert!(agent.control_fd().as_raw_fd() > 2, "not a standard stream");
        // The arena may still be growing.
        wait_until("no segment has a name", || segment_names().is_empty());
    }
    wait_until("all files are closed", || open_files() == before);
}
