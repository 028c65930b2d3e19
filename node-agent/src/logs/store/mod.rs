//! Stores the last lines of each worker, and tracks the positions of readers. Pure: callers pass the time.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, RangeInclusive};
use std::time::{Duration, Instant};

use mosec_api::proto;
use mosec_types::{PipelineName, ReplicaId, RequestId, StageKey};

use super::line::LogLine;

/// Identifies a replica on this node.
pub(crate) type LogKey = (StageKey, ReplicaId);

/// Memory of a line in addition to its text. It counts against the limits, so that empty lines are limited, too.
const LINE_OVERHEAD: usize = size_of::<LogLine>();
/// Time by which a line may be later than the request for it. Later lines are from before a correction of the clock.
const MAX_LEAD_MS: u64 = 60_000;

/// Limits for stored worker logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogLimits {
    /// Maximum size of a line. Further bytes are removed. The default is enough for a JSON log record with a traceback of a
    /// hundred frames.
    pub line_bytes: usize,
    /// Maximum number of lines of one worker. The default is enough for twenty screens of tracebacks.
    pub worker_lines: usize,
    /// Maximum size of the lines of one worker, so that it cannot displace the logs of all others.
    pub worker_bytes: usize,
    /// Maximum size of all lines. Beyond it, logs of ended workers are removed first, and then the oldest lines of the
    /// worker with the largest log.
    pub total_bytes: usize,
    /// Maximum number of ended workers whose logs are kept. The default is enough for several failed deployments with a
    /// replica on each GPU of the host.
    pub ended_workers: usize,
    /// Time for which the log of an ended worker is kept.
    pub keep_ended: Duration,
}

impl Default for LogLimits {
    fn default() -> Self {
        Self {
            line_bytes: 16 * 1024,
            worker_lines: 2000,
            worker_bytes: 512 * 1024,
            total_bytes: 16 * 1024 * 1024,
            ended_workers: 128,
            keep_ended: Duration::from_secs(3600),
        }
    }
}

/// The logs of all replicas on this node.
#[derive(Debug)]
pub(crate) struct LogStore {
    limits: LogLimits,
    logs: BTreeMap<LogKey, StoredLog>,
    bytes: usize,
    /// Number of the first line of each new log. It is at least the `next` of each log that was removed. If a replica
    /// returns, its new lines therefore have higher numbers than the removed ones, and no reader confuses them.
    first_number: u64,
}

#[derive(Debug)]
struct StoredLog {
    pipeline: PipelineName,
    stage: String,
    lines: VecDeque<LogLine>,
    bytes: usize,
    /// Number of the first line of this log, which may have been removed.
    begin: u64,
    /// Number of the next line.
    next: u64,
    /// Time at which the replica ended.
    ended: Option<Instant>,
}

impl StoredLog {
    /// Returns the number of the oldest stored line.
    fn oldest(&self) -> u64 {
        self.next - self.lines.len() as u64
    }

    /// Returns the size of the removed line.
    fn remove_oldest_line(&mut self) -> usize {
        let removed_bytes = self
            .lines
            .pop_front()
            .map_or(0, |line| line.text.len() + LINE_OVERHEAD);
        self.bytes -= removed_bytes;
        removed_bytes
    }
}

impl LogStore {
    pub(crate) fn new(limits: LogLimits) -> Self {
        Self {
            limits,
            logs: BTreeMap::new(),
            bytes: 0,
            first_number: 0,
        }
    }

    pub(crate) fn limits(&self) -> &LogLimits {
        &self.limits
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Opens the log of a replica. If the store still has an earlier log of the replica, that log continues.
    pub(crate) fn open(&mut self, replica: LogKey, pipeline: &PipelineName, stage: &str) {
        let begin = self.first_number;
        let log = self.logs.entry(replica).or_insert_with(|| StoredLog {
            pipeline: pipeline.clone(),
            stage: stage.to_owned(),
            lines: VecDeque::new(),
            bytes: 0,
            begin,
            next: begin,
            ended: None,
        });
        log.ended = None;
    }

    /// Adds a line, and removes others if a limit is exceeded. Does nothing if the log has been removed.
    pub(crate) fn push(&mut self, replica: LogKey, line: LogLine) {
        let Some(log) = self.logs.get_mut(&replica) else {
            return;
        };
        let bytes = line.text.len() + LINE_OVERHEAD;
        log.lines.push_back(line);
        log.next += 1;
        log.bytes += bytes;
        self.bytes += bytes;
        while log.lines.len() > self.limits.worker_lines || log.bytes > self.limits.worker_bytes {
            self.bytes -= log.remove_oldest_line();
        }
        while self.bytes > self.limits.total_bytes {
            self.free_memory();
        }
    }

    /// Marks the replica as ended. Its log is kept for a limited time.
    pub(crate) fn close(&mut self, replica: LogKey, now: Instant) {
        if let Some(log) = self.logs.get_mut(&replica) {
            log.ended = Some(now);
        }
        let ended = self.logs.values().filter(|log| log.ended.is_some()).count();
        if ended > self.limits.ended_workers {
            self.remove_first_ended();
        }
        self.remove_expired(now);
    }

    /// Removes the logs of replicas that ended longer ago than the limit.
    pub(crate) fn remove_expired(&mut self, now: Instant) {
        let limit = self.limits.keep_ended;
        let bytes = &mut self.bytes;
        let first_number = &mut self.first_number;
        self.logs.retain(|_, log| {
            let is_expired = log
                .ended
                .is_some_and(|ended| now.saturating_duration_since(ended) >= limit);
            if is_expired {
                *bytes -= log.bytes;
                *first_number = log.next.max(*first_number);
            }
            !is_expired
        });
    }

    /// Removes the log of an ended replica or, if there is none, the oldest line of the largest log.
    fn free_memory(&mut self) {
        if self.remove_first_ended() {
            return;
        }
        if let Some(largest) = self.logs.values_mut().max_by_key(|log| log.bytes) {
            self.bytes -= largest.remove_oldest_line();
        }
    }

    /// Removes the log of the replica that ended first. Returns false if no replica has ended.
    fn remove_first_ended(&mut self) -> bool {
        let ended = self
            .logs
            .iter()
            .filter_map(|(replica, log)| Some((log.ended?, *replica)));
        let Some((_, replica)) = ended.min() else {
            return false;
        };
        if let Some(log) = self.logs.remove(&replica) {
            self.bytes -= log.bytes;
            self.first_number = log.next.max(self.first_number);
        }
        true
    }
}

/// The query and the positions of one reader. Lines that are removed before the reader gets them are lost to it, so that
/// writers never wait for a slow reader.
#[derive(Debug)]
pub(crate) struct LogReader {
    query: proto::LogsQuery,
    /// Older lines are skipped until the reader has caught up.
    /// The times of the existing lines to read.
    times: RangeInclusive<u64>,
    /// Number of the next line of each log that the reader knows.
    next: BTreeMap<LogKey, u64>,
    /// Whether the reader has received all lines at least once. If so, logs that it does not know are new, and the
    /// reader gets all of their lines, whatever their number and age.
    caught_up: bool,
    /// The log that was read last. The next read starts with the one after it, so that one worker with many lines does not
    /// delay the others.
    last_read: Option<LogKey>,
}

impl LogReader {
    /// `seen`: positions that the reader reached before, in the same run of the agent. `caught_up`: whether it had received
    /// all lines by then.
    pub(crate) fn new(
        query: proto::LogsQuery,
        seen: BTreeMap<LogKey, u64>,
        caught_up: bool,
        now_unix_ms: u64,
    ) -> Self {
        let recent = |age| now_unix_ms.saturating_sub(age)..=now_unix_ms.saturating_add(MAX_LEAD_MS);
        let times = query.since_ms.map_or(0..=u64::MAX, recent);
        Self {
            times,
            next: seen,
            caught_up,
            last_read: None,
            query,
        }
    }

    /// Returns whether the reader waits for new lines after it has received all others.
    pub(crate) fn follows(&self) -> bool {
        self.query.follow
    }

    /// Returns whether the query selects this log.
    fn selects(&self, (stage, replica): LogKey, log: &StoredLog) -> bool {
        let query = &self.query;
        (query.pipeline.is_empty() || log.pipeline.as_str() == query.pipeline)
            && query.revision.is_none_or(|revision| revision == stage.revision.0)
            && (query.stage.is_empty() || query.stage == log.stage)
            && query.replica.is_none_or(|selected| selected == replica.0)
    }

    /// Returns the number of the first line for a reader that does not know this log yet.
    fn first_line(&self, log: &StoredLog) -> u64 {
        if self.caught_up {
            return log.begin;
        }
        let tail = u64::from(self.query.tail).min(log.lines.len() as u64);
        let is_too_old = |line: &&LogLine| !self.times.contains(&line.at_unix_ms);
        let too_old = log.lines.iter().take_while(is_too_old).count() as u64;
        (log.next - tail).max(log.oldest() + too_old)
    }

    /// Returns the next lines, up to `max_bytes` but at least one. The result is empty if the reader has received all lines.
    ///
    /// If the reader does not know a worker yet, the result contains the worker even without lines. The lines of a worker
    /// have no gaps, so one read ends at a line of another request than the selected one.
    pub(crate) fn read(&mut self, store: &LogStore, max_bytes: usize) -> Vec<proto::WorkerOutput> {
        self.next.retain(|replica, _| store.logs.contains_key(replica));
        let request_id = self.query.request.map(|id| RequestId(id).to_hex());
        let is_selected = |line: &&LogLine| request_id.as_ref().is_none_or(|id| line.text.contains(id));
        let mut free_bytes = max_bytes;
        let mut output = Vec::new();
        let after_last = self.last_read.map_or(Bound::Unbounded, Bound::Excluded);
        let after_last = store.logs.range((after_last, Bound::Unbounded));
        let up_to_last = self.last_read.map(|last| store.logs.range(..=last));
        for (&replica, log) in after_last.chain(up_to_last.into_iter().flatten()) {
            if free_bytes == 0 {
                break;
            }
            if !self.selects(replica, log) {
                continue;
            }
            let position = self.next.get(&replica).copied();
            if position == Some(log.next) {
                continue;
            }
            // A position before `begin` belongs to a log that was removed. One after `next` is invalid.
            let next = position
                .filter(|&position| position <= log.next)
                .map_or_else(|| self.first_line(log), |position| position.max(log.begin));
            let first = next.max(log.oldest());
            let skipped = usize::try_from(first - log.oldest()).unwrap_or(usize::MAX);
            let unread = log.lines.iter().skip(skipped);
            let unselected = unread.clone().take_while(|line| !is_selected(line)).count();
            let mut lines = Vec::new();
            for line in unread.skip(unselected).take_while(is_selected) {
                let bytes = line.text.len() + LINE_OVERHEAD;
                let is_first_line = lines.is_empty() && free_bytes == max_bytes;
                if bytes > free_bytes && !is_first_line {
                    free_bytes = 0;
                    break;
                }
                free_bytes = free_bytes.saturating_sub(bytes);
                lines.push(proto::OutputLine {
                    at_unix_ms: line.at_unix_ms,
                    stream: line.stream.into(),
                    text: line.text.to_string(),
                    cut_bytes: line.cut_bytes,
                    rank: line.rank,
                });
            }
            let new_position = first + (unselected + lines.len()) as u64;
            if position == Some(new_position) {
                break;
            }
            self.next.insert(replica, new_position);
            self.last_read = Some(replica);
            output.push(proto::WorkerOutput {
                revision: replica.0.revision.0,
                stage: u32::from(replica.0.stage.0),
                stage_name: log.stage.clone(),
                replica: replica.1.0,
                lost: first - next,
                lines,
                next: new_position,
                begin: log.begin,
                pipeline: log.pipeline.to_string(),
            });
        }
        self.caught_up |= output.is_empty();
        output
    }
}

#[cfg(test)]
mod tests;
