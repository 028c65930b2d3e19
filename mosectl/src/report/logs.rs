//! Formats worker logs for `mosectl logs`.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use chrono::SecondsFormat;
use mosec_api::proto::OutputStream;
use mosec_api::{MAX_POSITIONS, proto};
use mosec_cli::format::format_time_as;
use mosec_cli::terminal::{sanitize, sanitize_output};
use mosec_telemetry::json_log_to_text;
use serde::Serialize;

/// Colours of prefixes, readable on light and dark backgrounds: cyan, yellow, green, magenta, blue, red.
const COLOURS: [u8; 6] = [36, 33, 32, 35, 34, 31];
const DIM: &str = "\x1b[2m";
const RESET: &str = "\x1b[0m";

/// Log line of a worker. Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Entry {
    /// Time at which the agent read the end of the line, in UTC and RFC 3339 format.
    pub(crate) at: String,
    pub(crate) node: String,
    pub(crate) pipeline: String,
    pub(crate) revision: u64,
    pub(crate) stage: String,
    pub(crate) replica: u32,
    /// Only for a stage with `nodes`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rank: Option<u32>,
    /// `stdout`, `stderr`, or `agent` for messages of the agent about the worker.
    pub(crate) stream: &'static str,
    pub(crate) text: String,
    /// Number of bytes that were cut off at the end of a long line.
    pub(crate) cut_bytes: u32,
    /// Number of lines lost before this one, because they were not read in time.
    pub(crate) lost: u64,
    #[serde(skip)]
    at_unix_ms: u64,
}

impl Entry {
    /// Returns the text for a reader. With `records_as_text`, a JSON log record may become several lines.
    pub(crate) fn message(&self, records_as_text: bool, colours: bool) -> String {
        let record = records_as_text.then(|| record_to_text(self)).flatten();
        let lines = record
            .as_ref()
            .map_or(vec![self.text.as_str()], |record| record.lines().collect());
        let lines: Vec<_> = lines.iter().map(|line| sanitize_output(line, colours)).collect();
        let mut message = lines.join("\n");
        if self.cut_bytes > 0 {
            message += &format!(" [{} more bytes]", self.cut_bytes);
        }
        message
    }
}

/// Describes a node that returns no logs.
pub(crate) fn node_problem(node: &str, problem: &str) -> String {
    sanitize(&format!(
        "node {node} {problem}: its worker logs are missing here"
    ))
}

/// Identifies a worker by its node, revision, stage and replica.
type WorkerKey = (String, u64, u32, u32);

/// Read position in the logs of a worker.
#[derive(Debug, Clone, Copy)]
struct Position {
    /// Incarnation of the agent.
    incarnation: u64,
    /// Number of the next line.
    next: u64,
    /// Value of [`LogPositions::updates`] at the last update of this position.
    last_update: u64,
}

/// Read positions in the logs of all workers.
///
/// The number of positions is limited to the maximum in a request. Positions of the oldest revision are removed first,
/// starting with the position whose last update is oldest. Its worker ended long ago, so agents do not send its lines
/// again.
#[derive(Debug, Default)]
pub(crate) struct LogPositions {
    positions: BTreeMap<WorkerKey, Position>,
    /// Number of position updates so far.
    updates: u64,
    caught_up: bool,
}

impl LogPositions {
    /// Records that all lines written before the request have arrived.
    pub(crate) fn mark_caught_up(&mut self) {
        self.caught_up = true;
    }

    /// Returns whether all lines written before the request have arrived. If so, workers without a position are new.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.caught_up
    }

    /// Returns whether no worker has sent any lines.
    pub(crate) fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }

    pub(crate) fn to_proto(&self) -> Vec<proto::LogsPosition> {
        let to_proto = |(worker, position): (&WorkerKey, &Position)| {
            let (node, revision, stage, replica) = worker;
            proto::LogsPosition {
                node: node.clone(),
                incarnation: position.incarnation,
                revision: *revision,
                stage: *stage,
                replica: *replica,
                next: position.next,
            }
        };
        self.positions.iter().map(to_proto).collect()
    }

    /// Returns the new lines. Lines that arrive again, for example after a leader change, are skipped.
    pub(crate) fn new_entries(&mut self, output: proto::NodeOutput) -> Vec<Entry> {
        let mut entries = Vec::new();
        for worker in output.workers {
            let key = (output.node.clone(), worker.revision, worker.stage, worker.replica);
            let count = worker.lines.len() as u64;
            let first = worker.next.saturating_sub(count);
            let known = self.positions.get(&key);
            // A position before `begin` belongs to an earlier worker of this replica, whose logs the agent has deleted.
            let known = known.filter(|position| {
                position.incarnation == output.incarnation && position.next >= worker.begin
            });
            let known = known.map(|position| position.next);
            let (skip, mut lost) = match known {
                Some(next) => (next.saturating_sub(first), first.saturating_sub(next)),
                None => (0, worker.lost),
            };
            let skip = usize::try_from(skip).unwrap_or(usize::MAX);
            let new = worker.lines.iter().skip(skip);
            entries.extend(new.map(|line| Entry {
                at: format_time_as(line.at_unix_ms, SecondsFormat::Millis),
                node: output.node.clone(),
                pipeline: worker.pipeline.clone(),
                revision: worker.revision,
                stage: worker.stage_name.clone(),
                replica: worker.replica,
                rank: line.rank,
                stream: stream_name(line.stream()),
                text: line.text.clone(),
                cut_bytes: line.cut_bytes,
                lost: std::mem::take(&mut lost),
                at_unix_ms: line.at_unix_ms,
            }));
            self.updates += 1;
            let position = Position {
                incarnation: output.incarnation,
                // Lost lines that were not reported yet are reported with the next line.
                next: known.unwrap_or(0).max(worker.next).saturating_sub(lost),
                last_update: self.updates,
            };
            self.positions.insert(key, position);
            if self.positions.len() > MAX_POSITIONS {
                self.remove_oldest();
            }
        }
        entries
    }

    fn remove_oldest(&mut self) {
        let oldest = self
            .positions
            .iter()
            .min_by_key(|((_, revision, ..), position)| (*revision, position.last_update));
        if let Some(worker) = oldest.map(|(worker, _)| worker.clone()) {
            self.positions.remove(&worker);
        }
    }
}

fn stream_name(stream: OutputStream) -> &'static str {
    match stream {
        OutputStream::Stderr => "stderr",
        OutputStream::Agent => "agent",
        OutputStream::Stdout | OutputStream::Unspecified => "stdout",
    }
}

/// Sorts the lines of several workers by time. Lines of one worker keep their order.
pub(crate) fn sort_by_time(entries: &mut [Entry]) {
    entries.sort_by_key(|entry| entry.at_unix_ms);
}

/// Text format of log lines.
#[derive(Debug, Default)]
pub(crate) struct Style {
    pub(crate) colours: bool,
    /// Whether each line starts with its time.
    pub(crate) timestamps: bool,
    /// Whether JSON log records are shown as text, with tracebacks on several lines.
    pub(crate) records_as_text: bool,
    /// Width of the longest prefix so far, used to align the texts.
    width: usize,
}

impl Style {
    pub(crate) fn new(colours: bool, timestamps: bool, records_as_text: bool) -> Self {
        Self {
            colours,
            timestamps,
            records_as_text,
            width: 0,
        }
    }

    /// Formats each entry as `read/1@gpu-3 r12 | text`, with `*` instead of `|` for messages of the agent. Records that
    /// are shown as text may take several lines.
    pub(crate) fn render(&mut self, entries: &[Entry]) -> String {
        let prefixes: Vec<_> = entries.iter().map(worker_prefix).collect();
        let widest = prefixes.iter().map(|prefix| prefix.chars().count()).max();
        self.width = self.width.max(widest.unwrap_or(0));
        let mut text = String::new();
        for (entry, prefix) in entries.iter().zip(&prefixes) {
            if entry.lost > 0 {
                let lines = if entry.lost == 1 { "line is" } else { "lines are" };
                let note = format!(
                    "{} {lines} lost here: written faster than they were read",
                    entry.lost
                );
                self.push_line(&mut text, entry, prefix, '*', &note);
            }
            let mark = if entry.stream == "agent" { '*' } else { '|' };
            let message = entry.message(self.records_as_text, self.colours);
            for line in message.split('\n') {
                self.push_line(&mut text, entry, prefix, mark, line);
            }
        }
        text
    }

    /// Appends a line to `text`.
    fn push_line(&self, text: &mut String, entry: &Entry, prefix: &str, mark: char, message: &str) {
        let width = self.width;
        let time = if self.timestamps {
            format!("{} ", entry.at)
        } else {
            String::new()
        };
        if !self.colours {
            *text += format!("{time}{prefix:<width$} {mark} {message}").trim_end();
            text.push('\n');
            return;
        }
        let colour = worker_colour(prefix);
        let message = if mark == '*' {
            format!("{DIM}{message}{RESET}")
        } else {
            message.to_owned()
        };
        *text += &format!("{time}\x1b[{colour}m{prefix:<width$} {mark}{RESET} {message}\n");
    }
}

/// Returns a JSON log record as text. If the agent has cut it off, as it does with long tracebacks, returns its start.
fn record_to_text(entry: &Entry) -> Option<String> {
    /// An escaped surrogate pair, inside which the record may end.
    const MAX_ESCAPE_BYTES: usize = 12;
    if entry.cut_bytes == 0 {
        return json_log_to_text(&entry.text);
    }
    (0..MAX_ESCAPE_BYTES).find_map(|dropped| {
        let start = entry.text.get(..entry.text.len().checked_sub(dropped)?)?;
        [r#""}, "target": ""}"#, r#""}}"#, r#""}"#]
            .iter()
            .find_map(|end| json_log_to_text(&format!("{start}{end}")))
    })
}

/// Names the worker of an entry, such as `read/1@gpu-3 r12` or `llm/1@gpu-3 r12 rank 1`.
fn worker_prefix(entry: &Entry) -> String {
    let Entry {
        stage,
        replica,
        node,
        revision,
        ..
    } = entry;
    let rank = entry.rank.map_or(String::new(), |rank| format!(" rank {rank}"));
    sanitize(&format!("{stage}/{replica}@{node} r{revision}{rank}"))
}

/// Returns the colour of a worker, which is the same for all its lines.
fn worker_colour(prefix: &str) -> u8 {
    let mut hasher = DefaultHasher::new();
    prefix.hash(&mut hasher);
    COLOURS[(hasher.finish() % COLOURS.len() as u64) as usize]
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: u64 = 1_795_628_100_123;

    fn line(text: &str, at_unix_ms: u64, stream: OutputStream) -> proto::OutputLine {
        proto::OutputLine {
            at_unix_ms,
            stream: stream.into(),
            text: text.into(),
            cut_bytes: 0,
            rank: None,
        }
    }

    fn output(incarnation: u64, lost: u64, next: u64, texts: &[&str]) -> proto::NodeOutput {
        let lines = texts.iter().map(|text| line(text, AT, OutputStream::Stdout));
        proto::NodeOutput {
            node: "gpu-3".into(),
            incarnation,
            workers: vec![proto::WorkerOutput {
                revision: 12,
                stage: 0,
                stage_name: "read".into(),
                replica: 1,
                lost,
                lines: lines.collect(),
                next,
                begin: 0,
                pipeline: "ocr".into(),
            }],
        }
    }

    /// Checks the text of each new line, and the number of lines lost before it.
    #[track_caller]
    fn assert_new(positions: &mut LogPositions, output: proto::NodeOutput, expected: &[(&str, u64)]) {
        let entries = positions.new_entries(output);
        let found = entries.iter().map(|entry| (entry.text.as_str(), entry.lost));
        assert_eq!(found.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn each_line_is_returned_once_and_lost_lines_are_counted() {
        let mut positions = LogPositions::default();
        assert!(positions.is_empty());
        assert_new(
            &mut positions,
            output(1, 0, 2, &["a", "b"]),
            &[("a", 0), ("b", 0)],
        );
        assert_eq!(positions.to_proto()[0].next, 2);
        // A new leader requests the lines from the agent again.
        assert_new(&mut positions, output(1, 0, 3, &["a", "b", "c"]), &[("c", 0)]);
        assert_new(&mut positions, output(1, 0, 2, &["b"]), &[]);
        assert_eq!(positions.to_proto()[0].next, 3);
        assert_new(
            &mut positions,
            output(1, 4, 9, &["h", "i"]),
            &[("h", 4), ("i", 0)],
        );
        // A restarted agent numbers its lines from the start.
        assert_new(&mut positions, output(2, 0, 1, &["a"]), &[("a", 0)]);
    }

    #[test]
    fn lost_lines_are_reported_with_the_next_line() {
        let mut positions = LogPositions::default();
        positions.new_entries(output(1, 0, 1, &["a"]));
        assert_new(&mut positions, output(1, 3, 4, &[]), &[]);
        assert_new(&mut positions, output(1, 0, 5, &["e"]), &[("e", 3)]);
    }

    #[test]
    fn the_next_worker_of_a_replica_is_read_from_the_start() {
        let mut positions = LogPositions::default();
        positions.new_entries(output(1, 0, 2, &["a", "b"]));
        let next_worker = |lost, next, texts| {
            let mut output = output(1, lost, next, texts);
            output.workers[0].begin = 500;
            output
        };
        assert_new(&mut positions, next_worker(3, 503, &[]), &[]);
        assert_new(&mut positions, next_worker(0, 504, &["c"]), &[("c", 3)]);
        // Each line is returned once.
        assert_new(&mut positions, next_worker(0, 505, &["c", "d"]), &[("d", 0)]);
    }

    #[test]
    fn the_number_of_positions_is_limited() {
        let mut positions = LogPositions::default();
        let mut update = |revision: u64, replica: u32| {
            let mut output = output(1, 0, 1, &["a"]);
            (output.workers[0].revision, output.workers[0].replica) = (revision, replica);
            positions.new_entries(output);
        };
        update(9, 0);
        for _ in 0..2 {
            update(2, 1);
            update(2, 2);
        }
        update(2, 1);
        let before = 3;
        let new = u32::try_from(MAX_POSITIONS).unwrap() - before + 1;
        (0..new).for_each(|replica| update(3, replica));
        let positions = positions.to_proto();
        assert_eq!(positions.len(), MAX_POSITIONS);
        let has = |revision, replica| {
            positions
                .iter()
                .any(|position| (position.revision, position.replica) == (revision, replica))
        };
        assert!(has(9, 0), "the newest revision, even without updates");
        assert!(
            has(2, 1) && !has(2, 2),
            "of the oldest revision, the position updated least recently is removed"
        );
        assert!(has(3, 0) && has(3, new - 1));
    }

    #[test]
    fn each_line_starts_with_the_name_of_its_worker() {
        let mut positions = LogPositions::default();
        let mut output = output(1, 2, 5, &["one"]);
        let worker = &mut output.workers[0];
        worker
            .lines
            .push(line("\x1b[31mtwo\x1b[2J", AT - 1, OutputStream::Stderr));
        worker.lines.push(line("ended", AT, OutputStream::Agent));
        worker.lines[0].cut_bytes = 7;
        let mut other = worker.clone();
        (other.replica, other.lost, other.next) = (10, 0, 1);
        other.lines = vec![line("three", AT - 5, OutputStream::Stdout)];
        output.workers.push(other);
        let mut entries = positions.new_entries(output);
        sort_by_time(&mut entries);
        let text = Style::new(false, false, false).render(&entries);
        let expected = "read/10@gpu-3 r12 | three\n\
                        read/1@gpu-3 r12  | two\n\
                        read/1@gpu-3 r12  * 2 lines are lost here: written faster than they were read\n\
                        read/1@gpu-3 r12  | one [7 more bytes]\n\
                        read/1@gpu-3 r12  * ended\n";
        assert_eq!(text, expected);
        let text = Style::new(true, true, false).render(&entries[1..2]);
        assert!(text.starts_with("2026-11-25T17:35:00.122Z \x1b["), "{text:?}");
        assert!(text.ends_with("\x1b[0m \x1b[31mtwo\x1b[0m\n"), "{text:?}");
        let json = serde_json::to_value(&entries[0]).unwrap();
        assert_eq!(
            (&json["stage"], &json["stream"], &json["at"]),
            (
                &"read".into(),
                &"stdout".into(),
                &"2026-11-25T17:35:00.118Z".into()
            )
        );
    }

    #[test]
    fn a_record_that_was_cut_off_is_shown_as_text() {
        let record = r#"{"timestamp": "T", "level": "ERROR", "fields": {"message": "failed", "exc_info": "Traceback\n  x\u00"#;
        let mut entries = LogPositions::default().new_entries(output(1, 0, 1, &[record]));
        entries[0].cut_bytes = 9;
        let text = Style::new(false, false, true).render(&entries);
        assert!(
            text.ends_with("| Traceback\nread/1@gpu-3 r12 |   x [9 more bytes]\n"),
            "{text}"
        );
    }

    #[test]
    fn tracebacks_take_several_lines_only_on_a_terminal() {
        let record = r#"{"timestamp": "T ", "level": "ERROR", "target": "mosec::a.py:f", "fields": {"message": "failed", "exc_info": "Traceback\n  x"}}"#;
        let entries = LogPositions::default().new_entries(output(1, 0, 1, &[record]));
        let piped = Style::new(false, false, false).render(&entries);
        assert_eq!(piped, format!("read/1@gpu-3 r12 | {record}\n"));
        let expected = "read/1@gpu-3 r12 | T  ERROR mosec::a.py:f failed\n\
                        read/1@gpu-3 r12 | Traceback\n\
                        read/1@gpu-3 r12 |   x\n";
        assert_eq!(Style::new(false, false, true).render(&entries), expected);
    }
}
