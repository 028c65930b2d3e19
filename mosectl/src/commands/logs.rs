//! `mosectl logs`: shows worker logs from all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::ValueEnum;
use mosec_types::units::{parse_choice, parse_number, to_millis};
use mosec_types::{NodeId, PipelineName, RequestId};
use mosec_wire::control::proto::logs_reply::Part;
use mosec_wire::control::{ControlError, proto};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status, Streaming};

use crate::connect::{Cluster, Connection, OUTAGE_TIMEOUT, connect};
use crate::failure::{Exit, Failure, Result, call_failure};
use crate::options::parse_timeout;
use crate::report::logs::{Entry, LogPositions, Style, sort_by_time};
use crate::terminal;

/// Number of lines shown for each worker without `--tail`. Enough for a traceback and the lines before it.
const DEFAULT_TAIL: u32 = 100;
/// Maximum size of the text that is buffered to sort it by time. Further lines are printed as they arrive.
const MAX_BUFFERED_BYTES: usize = 32 * 1024 * 1024;
/// Maximum number of replicas to list if the requested one has no logs.
const MAX_LISTED_REPLICAS: usize = 10;
/// Delay before a stream is opened again.
const RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl logs ocr                      the latest lines of each worker, and why it restarted
  mosectl logs ocr -f --stage read      new lines of one stage, as they are written
  mosectl logs ocr --revision 12        logs of a failed deployment
  mosectl logs --request 5f0c1d2e00000007
  mosectl logs ocr --since 10m --output json | jq -r 'select(.stream == \"stderr\").text'

Each line starts with STAGE/REPLICA@NODE rREVISION, followed by '|' for a line of the worker, or by '*' for a message
of the node agent about the worker.")]
pub(crate) struct Args {
    /// Name of the pipeline. Optional with --request.
    #[arg(required_unless_present = "request")]
    pipeline: Option<PipelineName>,
    /// Show only lines of this request. Its ID is in the header x-request-id of the response.
    #[arg(long, value_name = "ID", value_parser = parse_request_id)]
    request: Option<RequestId>,
    /// Show only this stage.
    #[arg(long)]
    stage: Option<String>,
    /// Show only workers on this node.
    #[arg(long)]
    node: Option<NodeId>,
    /// Show only the replica with this number.
    #[arg(long)]
    replica: Option<u32>,
    /// Show only this revision [default: all revisions that have logs].
    #[arg(long)]
    revision: Option<u64>,
    /// Number of latest lines to show for each worker, or `all` [default: 100, or all with --since or --request].
    #[arg(long, value_name = "LINES", value_parser = parse_tail)]
    tail: Option<u32>,
    /// Show only lines newer than this, such as 10m.
    #[arg(long, value_name = "AGE", value_parser = parse_timeout)]
    since: Option<Duration>,
    /// Show new lines as they are written, until interrupted.
    #[arg(long, short)]
    follow: bool,
    /// Start each line with its time.
    #[arg(long, short)]
    timestamps: bool,
    /// Format [default: text, but pipes and files get the JSON entries of loggers unchanged].
    #[arg(short, long, value_enum)]
    output: Option<Output>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    /// Human-readable text.
    #[value(alias = "table")]
    Text,
    /// One JSON object per line, described in docs/mosectl.md.
    Json,
}

fn parse_tail(text: &str) -> Result<u32, String> {
    let lines = parse_choice(text, &[("all", u32::MAX)]).or_else(|_| parse_number(text));
    lines.map_err(|_| format!("expected a number of lines or \"all\", found {text:?}"))
}

fn parse_request_id(text: &str) -> Result<RequestId, String> {
    let id = u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16);
    id.map(RequestId).ok_or_else(|| {
        format!("expected the 16 hexadecimal digits of the header x-request-id, found {text:?}")
    })
}

impl Args {
    /// Returns the name of the pipeline or request for messages.
    fn subject(&self) -> String {
        match self.request {
            Some(id) => format!("request {}", id.to_hex()),
            None => self.pipeline_name(),
        }
    }

    /// Returns an empty string for all pipelines.
    fn pipeline_name(&self) -> String {
        self.pipeline
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default()
    }

    /// `elapsed`: time since the command started. It extends `--since`, so that repeated requests cover the same lines.
    fn to_request(&self, elapsed: Duration, positions: &LogPositions) -> proto::LogsRequest {
        let since = self.since.map(|since| since + elapsed);
        let tail = if since.is_some() || self.request.is_some() {
            u32::MAX
        } else {
            DEFAULT_TAIL
        };
        proto::LogsRequest {
            query: Some(proto::LogsQuery {
                pipeline: self.pipeline_name(),
                request: self.request.map(|id| id.0),
                revision: self.revision,
                stage: self.stage.clone().unwrap_or_default(),
                replica: self.replica,
                tail: self.tail.unwrap_or(tail),
                since_ms: since.map(to_millis),
                follow: self.follow,
            }),
            node: self.node.as_ref().map(ToString::to_string).unwrap_or_default(),
            seen: positions.to_proto(),
            caught_up: positions.has_caught_up(),
        }
    }
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect(&args.connection)?;
    let mut printer = Printer::new(&args);
    let mut positions = LogPositions::default();
    let started = Instant::now();
    let mut outage = Outage { since: started };
    loop {
        let request = args.to_request(started.elapsed(), &positions);
        let (reason, had_messages) = match cluster.client.logs(request).await {
            Ok(mut stream) => match print_stream(&mut stream, &mut positions, &mut printer).await? {
                StreamEnd::Complete => return report_if_empty(&cluster, &args, &positions, &printer).await,
                StreamEnd::OutputClosed => return Ok(()),
                StreamEnd::Broken { reason, had_messages } => (reason, had_messages),
            },
            Err(error @ ControlError::Unavailable { .. }) if !args.follow => return Err(error.into()),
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
    /// Standard output was closed by its reader.
    OutputClosed,
    /// The member has stopped or is no longer the leader. Another member can continue.
    Broken {
        reason: String,
        /// Whether the stream had delivered a message.
        had_messages: bool,
    },
}

/// Prints the messages of a stream until it ends.
async fn print_stream(
    stream: &mut Streaming<proto::LogsReply>,
    positions: &mut LogPositions,
    printer: &mut Printer,
) -> Result<StreamEnd> {
    let mut buffer = Some(Vec::new());
    let mut bytes = 0;
    let mut had_messages = false;
    let reason = loop {
        let reply = match stream.message().await {
            Ok(Some(reply)) => reply,
            Ok(None) => break "the stream ended".to_owned(),
            Err(status) if is_final(&status) => {
                flush(&mut buffer, printer).await?;
                return Err(anyhow!("{}", status.message()).into());
            }
            Err(status) => break status.message().to_owned(),
        };
        had_messages = true;
        match reply.part {
            Some(Part::Output(output)) => {
                printer.clear_problem(&output.node);
                let mut entries = positions.new_entries(output);
                if printer.has_gaps {
                    entries.iter_mut().for_each(|entry| entry.lost = 0);
                }
                printer.has_lines |= !entries.is_empty();
                bytes += entries.iter().map(|entry| entry.text.len()).sum::<usize>();
                match &mut buffer {
                    Some(buffer) if bytes <= MAX_BUFFERED_BYTES => buffer.extend(entries),
                    _ => {
                        if !flush(&mut buffer, printer).await? || !printer.print(entries).await? {
                            return Ok(StreamEnd::OutputClosed);
                        }
                    }
                }
            }
            Some(Part::Problem(problem)) => printer.report_problem(problem),
            Some(Part::CaughtUp(_)) => {
                positions.mark_caught_up();
                if !flush(&mut buffer, printer).await? {
                    return Ok(StreamEnd::OutputClosed);
                }
                if !printer.follow {
                    return Ok(StreamEnd::Complete);
                }
            }
            // An unknown part, sent by a newer control plane.
            None => {}
        }
    };
    flush(&mut buffer, printer).await?;
    Ok(StreamEnd::Broken { reason, had_messages })
}

/// Prints the buffered entries, sorted by time. Returns `false` if standard output is closed.
async fn flush(buffer: &mut Option<Vec<Entry>>, printer: &mut Printer) -> Result<bool> {
    match buffer.take() {
        Some(mut entries) => {
            sort_by_time(&mut entries);
            printer.print(entries).await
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

/// Returns the replicas that have logs, as `STAGE/REPLICA`, regardless of `--replica`.
async fn replicas_with_logs(cluster: &Cluster, args: &Args) -> Result<BTreeSet<String>> {
    let mut request = args.to_request(Duration::ZERO, &LogPositions::default());
    if let Some(query) = &mut request.query {
        query.replica = None;
        query.since_ms = None;
        query.tail = 1;
        query.follow = false;
    }
    let mut stream = cluster.client.logs(request).await?;
    let mut positions = LogPositions::default();
    let mut found = BTreeSet::new();
    while let Some(reply) = stream.message().await? {
        match reply.part {
            Some(Part::Output(output)) => {
                let entries = positions.new_entries(output).into_iter();
                found.extend(entries.map(|entry| format!("{}/{}", entry.stage, entry.replica)));
            }
            Some(Part::CaughtUp(_)) => break,
            Some(Part::Problem(_)) | None => {}
        }
    }
    Ok(found)
}

/// Returns the error for a replica without logs. The error lists replicas that have logs.
fn missing_logs_message(replica: u32, pipeline: &str, available: &BTreeSet<String>) -> String {
    let listed: Vec<_> = available
        .iter()
        .take(MAX_LISTED_REPLICAS)
        .map(String::as_str)
        .collect();
    let more = match available.len().saturating_sub(MAX_LISTED_REPLICAS) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!(
        "there are no logs of replica {replica} of {pipeline}, only of {}{more}",
        listed.join(", ")
    )
}

/// Returns an error or prints a note if the nodes have returned no logs.
async fn report_if_empty(
    cluster: &Cluster,
    args: &Args,
    positions: &LogPositions,
    printer: &Printer,
) -> Result {
    if !positions.is_empty() {
        if args.request.is_some() && !printer.has_lines {
            let note = "timeouts and failures of nodes are in the log of the gateway";
            terminal::print_to_stderr(&format!("no worker has logs of {}: {note}\n", args.subject()));
        }
        return Ok(());
    }
    let problems: Vec<_> = printer
        .problems
        .iter()
        .map(|(node, text)| format!("{node} {text}"))
        .collect();
    if !problems.is_empty() {
        let error = anyhow!(
            "no node has returned logs of {}: {}",
            args.subject(),
            problems.join(", ")
        );
        return Err(error.into());
    }
    if let Some(replica) = args.replica {
        let available = replicas_with_logs(cluster, args).await?;
        if !available.is_empty() {
            return Err(anyhow!(missing_logs_message(replica, &args.subject(), &available)).into());
        }
    }
    terminal::print_to_stderr(&format!("there are no logs of {}\n", args.subject()));
    Ok(())
}

/// Returns a note with the command that shows the last output of a worker. This output has no request id.
fn ended_worker_note(entry: &Entry) -> String {
    let command = format!(
        "mosectl logs {} --revision {} --stage {} --replica {} --tail all",
        entry.pipeline, entry.revision, entry.stage, entry.replica
    );
    format!(
        "a worker ended while it had this request: `{}` shows its output before that\n",
        terminal::sanitize(&command)
    )
}

/// Writes lines to standard output, and problems to standard error.
struct Printer {
    follow: bool,
    json: bool,
    /// Whether JSON entries are printed unchanged, and the hint about text has not been printed yet.
    needs_format_hint: bool,
    /// Whether agents leave out the lines of other requests. These lines are not lost.
    has_gaps: bool,
    /// Whether any line has arrived.
    has_lines: bool,
    style: Style,
    /// Last reported problem of each node that does not respond.
    problems: BTreeMap<String, String>,
}

impl Printer {
    fn new(args: &Args) -> Self {
        let is_readable = args.output == Some(Output::Text) || std::io::stdout().is_terminal();
        Self {
            follow: args.follow,
            json: args.output == Some(Output::Json),
            needs_format_hint: !is_readable && args.output.is_none(),
            has_gaps: args.request.is_some(),
            has_lines: false,
            style: Style::new(terminal::stdout_has_colours(), args.timestamps, is_readable),
            problems: BTreeMap::new(),
        }
    }

    /// Prints the entries. Returns `false` if standard output is closed.
    async fn print(&mut self, entries: Vec<Entry>) -> Result<bool> {
        let text = if self.json {
            let lines: Result<Vec<_>, _> = entries.iter().map(serde_json::to_string).collect();
            let lines = lines.context("cannot write JSON")?;
            lines.into_iter().map(|line| line + "\n").collect()
        } else {
            self.style.render(&entries)
        };
        if text.is_empty() {
            return Ok(true);
        }
        // Writing to a pager may block for long, and the connection must stay alive meanwhile.
        let printed = tokio::task::spawn_blocking(move || terminal::try_print(&text)).await;
        let is_open = printed.context("cannot print")??;
        if self.needs_format_hint
            && entries
                .iter()
                .any(|entry| mosec_telemetry::json_log_to_text(&entry.text).is_some())
        {
            self.needs_format_hint = false;
            terminal::print_to_stderr(
                "hint: add `--output text` to get the JSON entries as text, as on a terminal\n",
            );
        }
        if self.has_gaps {
            // The only messages of an agent that name a request are those about an ended worker.
            let ends = entries.iter().filter(|entry| entry.stream == "agent");
            for note in ends.map(ended_worker_note).collect::<BTreeSet<_>>() {
                terminal::print_to_stderr(&note);
            }
        }
        Ok(is_open)
    }

    /// Prints a problem, unless it is the last one that was printed for the node.
    fn report_problem(&mut self, problem: proto::NodeProblem) {
        let proto::NodeProblem { node, problem } = problem;
        let previous = self.problems.insert(node.clone(), problem.clone());
        if previous.as_ref() != Some(&problem) {
            let text = format!("node {node} {problem}: its worker logs are missing here");
            terminal::print_to_stderr(&format!("{}\n", terminal::sanitize(&text)));
        }
    }

    /// Clears the problem of a node that has responded.
    fn clear_problem(&mut self, node: &str) {
        self.problems.remove(node);
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    fn request(line: &str) -> proto::LogsRequest {
        let args = Line::try_parse_from(line.split(' ')).unwrap().args;
        args.to_request(Duration::from_secs(1), &LogPositions::default())
    }

    #[test]
    fn a_repeated_request_reports_whether_the_client_had_caught_up() {
        let args = Line::try_parse_from(["logs", "ocr", "-f"]).unwrap().args;
        let mut positions = LogPositions::default();
        assert!(!args.to_request(Duration::ZERO, &positions).caught_up);
        positions.mark_caught_up();
        assert!(args.to_request(Duration::ZERO, &positions).caught_up);
    }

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

    #[test]
    fn the_error_for_a_replica_without_logs_lists_replicas_with_logs() {
        let available = (10..22).map(|number| format!("read/{number}")).collect();
        let text = missing_logs_message(77, "echo", &available);
        assert!(
            text.starts_with("there are no logs of replica 77 of echo, only of read/10, ")
                && text.ends_with("read/19 and 2 more"),
            "{text}"
        );
    }

    #[test]
    fn flags_are_included_in_the_request() {
        let query = |line| request(line).query.unwrap();
        assert_eq!(query("logs ocr").tail, DEFAULT_TAIL);
        assert_eq!(query("logs ocr --tail 0 -f").tail, 0);
        let since = query("logs ocr --since 10m");
        assert_eq!((since.tail, since.since_ms), (u32::MAX, Some(601_000)));
        assert_eq!(query("logs ocr --since 10m --tail 5").tail, 5);
        assert_eq!(query("logs ocr --tail all").tail, u32::MAX);
        let one = request("logs ocr --node gpu-3 --stage read --replica 2 --revision 12");
        assert_eq!(one.node, "gpu-3");
        let one = one.query.unwrap();
        assert_eq!(
            (one.stage.as_str(), one.replica, one.revision, one.follow),
            ("read", Some(2), Some(12), false)
        );
        let by_id = query("logs --request 00000000000000ff");
        assert_eq!(
            (by_id.pipeline.as_str(), by_id.request, by_id.tail),
            ("", Some(0xff), u32::MAX)
        );
        assert!(Line::try_parse_from(["logs"]).is_err());
        assert!(Line::try_parse_from(["logs", "--request", "ff"]).is_err());
        assert!(Line::try_parse_from(["logs", "ocr", "--tail", "-1"]).is_err());
        assert!(Line::try_parse_from(["logs", "ocr", "--since", "0s"]).is_err());
    }
}
