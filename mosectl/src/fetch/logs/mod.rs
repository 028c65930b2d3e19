//! Reads worker logs from all nodes, and continues after a change of the leader.

pub(crate) mod filter;

use std::time::Duration;

use anyhow::anyhow;
use mosec_api::proto::logs_reply::Part;
use mosec_api::{ControlError, proto};
use mosec_cli::failure::{Exit, Failure, Result, call_failure};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status, Streaming};

use self::filter::Filter;
use crate::connect::{Cluster, OUTAGE_TIMEOUT};
use crate::report::logs::{Entry, LogPositions, sort_by_time};

/// Maximum size of the text that is buffered to sort it by time. Further lines are passed on as they arrive.
const MAX_BUFFERED_BYTES: usize = 32 * 1024 * 1024;
/// Delay before a stream is opened again.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Destination of the lines.
pub(crate) trait LogSink {
    /// Returns `false` if the destination is closed.
    async fn write(&mut self, entries: Vec<Entry>) -> Result<bool>;

    /// Reports a node whose logs are missing.
    async fn report_problem(&mut self, problem: proto::NodeProblem);

    /// Clears the problem of a node that has responded.
    fn clear_problem(&mut self, _node: &str) {}

    /// Reports that all earlier lines have been written.
    async fn mark_caught_up(&mut self) {}
}

/// Passes the selected lines to `sink`. Returns the positions after the last lines, or `None` if the sink is closed.
pub(crate) async fn read_logs(
    cluster: &Cluster,
    filter: &Filter,
    sink: &mut impl LogSink,
) -> Result<Option<LogPositions>> {
    let mut positions = LogPositions::default();
    let started = Instant::now();
    let mut outage = Outage { since: started };
    loop {
        let request = filter.to_request(started.elapsed(), &positions);
        let (reason, had_messages) = match cluster.client.logs(request).await {
            Ok(mut stream) => match read_stream(&mut stream, filter, &mut positions, sink).await? {
                StreamEnd::Complete => return Ok(Some(positions)),
                StreamEnd::OutputClosed => return Ok(None),
                StreamEnd::Broken { reason, had_messages } => (reason, had_messages),
            },
            Err(error @ ControlError::Unavailable { .. }) if !filter.follow => return Err(error.into()),
            Err(ControlError::Unavailable { reason, .. }) => (reason, false),
            Err(error) => {
                let hint = "`mosectl status` lists the pipelines with their stages and nodes";
                return Err(call_failure(error, &[Code::NotFound], hint));
            }
        };
        let now = Instant::now();
        if had_messages {
            outage.restart(now);
        }
        if outage.is_too_long(now) {
            let error = anyhow!("the control plane has not responded for {OUTAGE_TIMEOUT:?}: {reason}");
            let hint = "the lines above are complete up to that time";
            return Err(Failure::new(Exit::Unreachable, error).hint(hint));
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Time during which no stream could be opened, or streams ended without a message.
struct Outage {
    since: Instant,
}

impl Outage {
    /// Records the end of a stream that has delivered messages. The outage starts at this time and not with the last
    /// message, because workers may write nothing for hours.
    fn restart(&mut self, now: Instant) {
        self.since = now;
    }

    fn is_too_long(&self, now: Instant) -> bool {
        now - self.since > OUTAGE_TIMEOUT
    }
}

/// Reason why a stream ended.
enum StreamEnd {
    Complete,
    /// The sink was closed by its reader.
    OutputClosed,
    /// The member has stopped or is no longer the leader. Another member can continue.
    Broken {
        reason: String,
        /// Whether the stream had delivered a message.
        had_messages: bool,
    },
}

/// Passes on the messages of a stream until it ends.
async fn read_stream(
    stream: &mut Streaming<proto::LogsReply>,
    filter: &Filter,
    positions: &mut LogPositions,
    sink: &mut impl LogSink,
) -> Result<StreamEnd> {
    let mut buffer = Some(Vec::new());
    let mut bytes = 0;
    let mut had_messages = false;
    let reason = loop {
        let reply = match stream.message().await {
            Ok(Some(reply)) => reply,
            Ok(None) => break "the stream ended".to_owned(),
            Err(status) if is_final(&status) => {
                flush(&mut buffer, sink).await?;
                let (code, message) = (status.code(), status.message().to_owned());
                return Err(ControlError::Rejected { code, message }.into());
            }
            Err(status) => break status.message().to_owned(),
        };
        had_messages = true;
        match reply.part {
            Some(Part::Output(output)) => {
                sink.clear_problem(&output.node);
                let mut entries = positions.new_entries(output);
                // Agents leave out the lines of other requests. These lines are not lost.
                if filter.request.is_some() {
                    entries.iter_mut().for_each(|entry| entry.lost = 0);
                }
                bytes += entries.iter().map(|entry| entry.text.len()).sum::<usize>();
                match &mut buffer {
                    Some(buffer) if bytes <= MAX_BUFFERED_BYTES => buffer.extend(entries),
                    _ => {
                        if !flush(&mut buffer, sink).await? || !sink.write(entries).await? {
                            return Ok(StreamEnd::OutputClosed);
                        }
                    }
                }
            }
            Some(Part::Problem(problem)) => sink.report_problem(problem).await,
            Some(Part::CaughtUp(_)) => {
                positions.mark_caught_up();
                if !flush(&mut buffer, sink).await? {
                    return Ok(StreamEnd::OutputClosed);
                }
                sink.mark_caught_up().await;
                if !filter.follow {
                    return Ok(StreamEnd::Complete);
                }
            }
            // An unknown part, sent by a newer control plane.
            None => {}
        }
    };
    flush(&mut buffer, sink).await?;
    Ok(StreamEnd::Broken { reason, had_messages })
}

/// Writes the buffered entries, sorted by time. Returns `false` if the sink is closed.
async fn flush(buffer: &mut Option<Vec<Entry>>, sink: &mut impl LogSink) -> Result<bool> {
    match buffer.take() {
        Some(mut entries) => {
            sort_by_time(&mut entries);
            sink.write(entries).await
        }
        None => Ok(true),
    }
}

/// Returns whether the error is permanent, so that a retry would not help.
fn is_final(status: &Status) -> bool {
    // A broken connection results in one of the other codes.
    matches!(
        status.code(),
        Code::InvalidArgument
            | Code::NotFound
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::ResourceExhausted
            | Code::Aborted
            | Code::Unimplemented
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_starts_when_the_last_working_stream_ends() {
        let started = Instant::now();
        let mut outage = Outage { since: started };
        assert!(!outage.is_too_long(started + OUTAGE_TIMEOUT));
        assert!(outage.is_too_long(started + OUTAGE_TIMEOUT + RETRY_DELAY));
        let ended = started + Duration::from_secs(3600);
        outage.restart(ended);
        assert!(
            !outage.is_too_long(ended),
            "the workers wrote nothing for an hour"
        );
        assert!(!outage.is_too_long(ended + OUTAGE_TIMEOUT));
        assert!(outage.is_too_long(ended + OUTAGE_TIMEOUT + RETRY_DELAY));
    }
}
