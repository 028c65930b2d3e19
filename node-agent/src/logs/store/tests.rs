use mosec_api::proto::OutputStream;
use proptest::prelude::*;

use super::*;

const NOW: u64 = 1_000_000;

fn replica(revision: u64, id: u32) -> LogKey {
    (crate::tests::key(revision, 0), ReplicaId(id))
}

fn line(text: &str, at_unix_ms: u64) -> LogLine {
    LogLine {
        rank: None,
        at_unix_ms,
        stream: OutputStream::Stdout,
        text: text.into(),
        cut_bytes: 0,
    }
}

/// Returns a store with the logs of two replicas.
fn store(limits: LogLimits) -> LogStore {
    let mut store = LogStore::new(limits);
    for id in 1..=2 {
        store.open(replica(1, id), &PipelineName::new("ocr").unwrap(), "read");
    }
    store
}

fn push(store: &mut LogStore, id: u32, texts: &[&str]) {
    for text in texts {
        store.push(replica(1, id), line(text, NOW));
    }
}

fn query(tail: u32) -> proto::LogsQuery {
    proto::LogsQuery {
        pipeline: "ocr".into(),
        tail,
        ..Default::default()
    }
}

fn reader(query: proto::LogsQuery) -> LogReader {
    LogReader::new(query, BTreeMap::new(), false, NOW)
}

#[test]
fn a_reader_of_a_request_gets_only_its_lines_with_their_numbers() {
    let mut store = store(LogLimits::default());
    let (a, b) = ("a 00000000000000ff", "b 0000000000000001,00000000000000ff");
    push(&mut store, 1, &["other", a, b, "0000000000000001", a, "other"]);
    push(&mut store, 2, &["other"]);
    let mut reader = reader(proto::LogsQuery {
        pipeline: String::new(),
        request: Some(0xff),
        ..query(u32::MAX)
    });
    let first = reader.read(&store, usize::MAX);
    assert_eq!(texts(&first), [(1, 0, vec![a, b]), (2, 0, vec![])]);
    assert_eq!((first[0].next, first[0].pipeline.as_str()), (3, "ocr"));
    assert_eq!(texts(&reader.read(&store, usize::MAX)), [(1, 0, vec![a])]);
    assert_eq!(texts(&reader.read(&store, usize::MAX)), [(1, 0, vec![])]);
    assert_eq!(reader.read(&store, usize::MAX), []);
}

/// Returns the replica, the number of lost lines, and the text of the lines for each worker.
fn texts(output: &[proto::WorkerOutput]) -> Vec<(u32, u64, Vec<&str>)> {
    output
        .iter()
        .map(|worker| {
            let lines = worker.lines.iter().map(|line| line.text.as_str()).collect();
            (worker.replica, worker.lost, lines)
        })
        .collect()
}

#[test]
fn a_reader_gets_the_last_lines_of_each_worker_and_then_new_lines() {
    let mut store = store(LogLimits::default());
    push(&mut store, 1, &["a", "b", "c"]);
    let mut reader = reader(query(2));
    let first = reader.read(&store, 1000);
    assert_eq!(texts(&first), [(1, 0, vec!["b", "c"]), (2, 0, vec![])]);
    assert_eq!((first[0].next, first[1].next), (3, 0));
    assert!(reader.read(&store, 1000).is_empty());
    push(&mut store, 2, &["x"]);
    assert_eq!(texts(&reader.read(&store, 1000)), [(2, 0, vec!["x"])]);
}

#[test]
fn a_reader_that_has_caught_up_gets_all_lines_of_new_workers() {
    let limits = LogLimits {
        worker_lines: 3,
        ..LogLimits::default()
    };
    let start = |store: &mut LogStore| {
        store.open(replica(2, 1), &PipelineName::new("ocr").unwrap(), "read");
        for text in ["a", "b", "c", "d"] {
            // These lines seem too old, because the clock was set back.
            store.push(replica(2, 1), line(text, NOW - 10_000));
        }
    };
    let query = proto::LogsQuery {
        since_ms: Some(1000),
        ..query(0)
    };
    let expected = [(1, 1, vec!["b", "c", "d"])];

    let mut store = store(limits);
    push(&mut store, 1, &["old"]);
    let mut reader = reader(query.clone());
    assert_eq!(
        texts(&reader.read(&store, 1000)),
        [(1, 0, vec![]), (2, 0, vec![])]
    );
    assert!(reader.read(&store, 1000).is_empty());
    start(&mut store);
    assert_eq!(texts(&reader.read(&store, 1000)), expected);

    // The same applies to a new request, if the reader had caught up before.
    let seen = || BTreeMap::from([(replica(1, 1), 1), (replica(1, 2), 0)]);
    let mut caught_up = LogReader::new(query.clone(), seen(), true, NOW);
    assert_eq!(texts(&caught_up.read(&store, 1000)), expected);
    let mut not_caught_up = LogReader::new(query, seen(), false, NOW);
    assert_eq!(texts(&not_caught_up.read(&store, 1000)), [(1, 0, vec![])]);
}

#[test]
fn a_reader_gets_only_the_logs_that_its_query_selects() {
    let mut store = store(LogLimits::default());
    store.open(replica(2, 1), &PipelineName::new("ocr").unwrap(), "find");
    store.open(replica(3, 1), &PipelineName::new("other").unwrap(), "read");
    let selected = |query| -> Vec<(u64, u32)> {
        let output = reader(query).read(&store, 1000);
        output
            .iter()
            .map(|worker| (worker.revision, worker.replica))
            .collect()
    };
    assert_eq!(selected(query(1)), [(1, 1), (1, 2), (2, 1)]);
    let edited = |edit: fn(&mut proto::LogsQuery)| {
        let mut query = query(1);
        edit(&mut query);
        query
    };
    assert_eq!(selected(edited(|query| query.revision = Some(2))), [(2, 1)]);
    assert_eq!(
        selected(edited(|query| query.stage = "read".into())),
        [(1, 1), (1, 2)]
    );
    assert_eq!(selected(edited(|query| query.replica = Some(2))), [(1, 2)]);
    assert_eq!(selected(edited(|query| query.pipeline = "none".into())), []);
}

#[test]
fn lines_that_are_too_old_are_skipped() {
    let mut store = store(LogLimits::default());
    store.push(
        replica(1, 1),
        line("before the clock was set back", NOW + 3_600_000),
    );
    store.push(replica(1, 1), line("old", NOW - 501));
    store.push(replica(1, 1), line("new", NOW - 500));
    let mut reader = reader(proto::LogsQuery {
        since_ms: Some(500),
        ..query(100)
    });
    assert_eq!(texts(&reader.read(&store, 1000))[0], (1, 0, vec!["new"]));
}

#[test]
fn a_slow_reader_learns_how_many_lines_it_has_lost() {
    let limits = LogLimits {
        worker_lines: 3,
        ..LogLimits::default()
    };
    let mut store = store(limits);
    let mut reader = reader(query(100));
    reader.read(&store, 1000);
    push(&mut store, 1, &["a", "b", "c", "d", "e"]);
    assert_eq!(texts(&reader.read(&store, 1000)), [(1, 2, vec!["c", "d", "e"])]);
}

#[test]
fn a_reader_continues_at_its_position_if_the_position_is_valid() {
    let mut store = store(LogLimits::default());
    push(&mut store, 1, &["a", "b", "c"]);
    let mut valid = LogReader::new(query(1), BTreeMap::from([(replica(1, 1), 1)]), false, NOW);
    assert_eq!(texts(&valid.read(&store, 1000))[0], (1, 0, vec!["b", "c"]));
    let mut invalid = LogReader::new(query(1), BTreeMap::from([(replica(1, 1), 99)]), false, NOW);
    assert_eq!(texts(&invalid.read(&store, 1000))[0], (1, 0, vec!["c"]));
}

#[test]
fn a_reader_gets_all_lines_of_a_replica_whose_earlier_log_was_removed() {
    let now = Instant::now();
    for new_lines in [1, 3, 5] {
        let mut store = store(LogLimits::default());
        let mut reader = reader(query(9));
        push(&mut store, 1, &["a", "b", "c"]);
        reader.read(&store, 1000);
        let seen = reader.next.clone();
        store.close(replica(1, 1), now);
        store.remove_expired(now + LogLimits::default().keep_ended);
        store.open(replica(1, 1), &PipelineName::new("ocr").unwrap(), "read");
        let new_texts = &["1", "2", "3", "4", "5"][..new_lines];
        push(&mut store, 1, new_texts);
        let output = reader.read(&store, 1000);
        assert_eq!(texts(&output), [(1, 0, new_texts.to_vec())]);
        assert_eq!((output[0].begin, output[0].next), (3, 3 + new_lines as u64));
        // The same applies to a new request with the old position, even if it wants no lines of unknown workers.
        let mut new_request = LogReader::new(query(0), seen, false, NOW);
        assert_eq!(
            texts(&new_request.read(&store, 1000)),
            [(1, 0, new_texts.to_vec())]
        );
    }
}

#[test]
fn the_log_of_an_ended_replica_is_kept_for_a_limited_time() {
    let now = Instant::now();
    let mut store = store(LogLimits::default());
    push(&mut store, 1, &["why"]);
    store.close(replica(1, 1), now);
    let limit = LogLimits::default().keep_ended;
    store.remove_expired(now + limit - Duration::from_secs(1));
    assert_eq!(texts(&reader(query(9)).read(&store, 1000))[0].2, ["why"]);
    // The replica has started again, so its log does not expire.
    store.open(replica(1, 1), &PipelineName::new("ocr").unwrap(), "read");
    store.remove_expired(now + limit);
    assert_eq!(texts(&reader(query(9)).read(&store, 1000))[0].2, ["why"]);
    store.close(replica(1, 1), now);
    store.remove_expired(now + limit);
    assert_eq!(texts(&reader(query(9)).read(&store, 1000)), [(2, 0, vec![])]);
}

#[test]
fn logs_of_ended_replicas_are_removed_first_and_then_lines_of_the_largest_log() {
    let now = Instant::now();
    let limits = LogLimits {
        total_bytes: 4 * (LINE_OVERHEAD + 1),
        ended_workers: 1,
        ..LogLimits::default()
    };
    let mut store = store(limits);
    push(&mut store, 1, &["a", "b"]);
    store.close(replica(1, 1), now);
    push(&mut store, 2, &["c", "d", "e"]);
    assert_eq!(
        texts(&reader(query(9)).read(&store, 9000)),
        [(2, 0, vec!["c", "d", "e"])]
    );
    for revision in [2, 3] {
        store.open(replica(revision, 1), &PipelineName::new("ocr").unwrap(), "read");
        store.close(replica(revision, 1), now + Duration::from_secs(revision));
    }
    assert!(!store.logs.contains_key(&replica(2, 1)) && store.logs.contains_key(&replica(3, 1)));
    push(&mut store, 2, &["f", "g"]);
    assert_eq!(
        texts(&reader(query(9)).read(&store, 9000)),
        [(2, 0, vec!["d", "e", "f", "g"])],
        "the oldest line of the largest log was removed"
    );
}

proptest! {
    /// After any sequence of operations, the limits hold and the sums are correct. A reader gets each line once and in
    /// order, or the number of lines that it has lost.
    #[test]
    fn limits_hold_and_readers_get_each_line_once_or_learn_that_it_is_lost(
        steps in prop::collection::vec((0u32..3, 0usize..40, 0u8..4), 0..200),
        max_bytes in 1usize..600,
    ) {
        let limits = LogLimits {
            line_bytes: 40,
            worker_lines: 5,
            worker_bytes: 4 * (LINE_OVERHEAD + 40),
            total_bytes: 9 * (LINE_OVERHEAD + 40),
            ended_workers: 1,
            keep_ended: Duration::from_secs(20),
        };
        let mut store = LogStore::new(limits);
        let mut reader = reader(query(100));
        let mut positions: BTreeMap<LogKey, u64> = BTreeMap::new();
        let start = Instant::now();
        for (second, (id, length, step)) in steps.into_iter().enumerate() {
            let (key, now) = (replica(1, id), start + Duration::from_secs(second as u64));
            match step {
                0 => store.close(key, now),
                1 => {
                    for output in reader.read(&store, max_bytes) {
                        let key = replica(output.revision, output.replica);
                        let previous = positions.get(&key).copied();
                        let count = output.lines.len() as u64;
                        prop_assert!(previous.is_none_or(|previous| previous <= output.next), "numbers never decrease");
                        // The first lines of a new log can have any number.
                        if let Some(previous) = previous.filter(|&previous| previous > output.begin) {
                            prop_assert_eq!(previous + output.lost + count, output.next);
                        }
                        prop_assert!(output.lines.len() <= 5);
                        positions.insert(key, output.next);
                    }
                }
                _ => {
                    store.open(key, &PipelineName::new("ocr").unwrap(), "read");
                    store.push(key, line(&"x".repeat(length), NOW));
                }
            }
            let sum: usize = store.logs.values().map(|log| log.bytes).sum();
            prop_assert_eq!(sum, store.bytes);
            prop_assert!(store.bytes <= limits.total_bytes);
            for log in store.logs.values() {
                prop_assert!(log.lines.len() <= limits.worker_lines && log.bytes <= limits.worker_bytes);
            }
            prop_assert!(store.logs.values().filter(|log| log.ended.is_some()).count() <= limits.ended_workers);
        }
        while !reader.read(&store, max_bytes).is_empty() {}
        for (key, log) in &store.logs {
            prop_assert_eq!(reader.next.get(key), Some(&log.next), "the reader gets all lines in the end");
        }
    }
}
