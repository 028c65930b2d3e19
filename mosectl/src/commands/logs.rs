//! `mosectl logs`: shows worker logs from all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::ValueEnum;
use mosec_api::proto;
use mosec_api::proto::logs_reply::Part;
use mosec_cli::failure::Result;
use mosec_cli::terminal;

use crate::connect::{Cluster, Connection, connect};
use crate::fetch::logs::filter::Filter;
use crate::fetch::logs::{LogSink, read_logs};
use crate::report::logs::{Entry, LogPositions, Style, node_problem};

/// Maximum number of replicas to list if the requested one has no logs.
const MAX_LISTED_REPLICAS: usize = 10;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl logs ocr                      the latest lines of each worker, and why it restarted
  mosectl logs ocr -f --stage read      new lines of one stage, as they are written
  mosectl logs ocr --revision 12        logs of a failed deployment
  mosectl logs --request 5f0c1d2e00000007
  mosectl logs --job job_5f0c1d2e8a7b4c3d9e6f0a1b2c3d4e5f
  mosectl logs ocr --since 10m --output json | jq -r 'select(.stream == \"stderr\").text'

Each line starts with STAGE/REPLICA@NODE rREVISION, followed by '|' for a line of the worker, or by '*' for a message
of the node agent about the worker.")]
pub struct Args {
    #[command(flatten)]
    filter: Filter,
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
    /// One JSON object per line, described in docs/reference/mosectl.md.
    Json,
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect(&args.connection)?;
    let mut printer = Printer::new(&args);
    match read_logs(&cluster, &args.filter, &mut printer).await? {
        Some(positions) => report_if_empty(&cluster, &args.filter, &positions, &printer).await,
        None => Ok(()),
    }
}

/// Returns the replicas that have logs, as `STAGE/REPLICA`, regardless of `--replica`.
async fn replicas_with_logs(cluster: &Cluster, filter: &Filter) -> Result<BTreeSet<String>> {
    let mut request = filter.to_request(Duration::ZERO, &LogPositions::default());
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
    filter: &Filter,
    positions: &LogPositions,
    printer: &Printer,
) -> Result {
    if !positions.is_empty() {
        if filter.request.is_some() && !printer.has_lines {
            let note = "timeouts and failures of nodes are in the log of the gateway";
            terminal::print_to_stderr(&format!("no worker has logs of {}: {note}\n", filter.subject()));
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
            filter.subject(),
            problems.join(", ")
        );
        return Err(error.into());
    }
    if let Some(replica) = filter.replica {
        let available = replicas_with_logs(cluster, filter).await?;
        if !available.is_empty() {
            return Err(anyhow!(missing_logs_message(replica, &filter.subject(), &available)).into());
        }
    }
    terminal::print_to_stderr(&format!("there are no logs of {}\n", filter.subject()));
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
            json: args.output == Some(Output::Json),
            needs_format_hint: !is_readable && args.output.is_none(),
            has_gaps: args.filter.request.is_some(),
            has_lines: false,
            style: Style::new(terminal::stdout_has_colours(), args.timestamps, is_readable),
            problems: BTreeMap::new(),
        }
    }
}

impl LogSink for Printer {
    async fn write(&mut self, entries: Vec<Entry>) -> Result<bool> {
        self.has_lines |= !entries.is_empty();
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
            // An agent names a request only if its worker has ended, or if one of its calls has failed.
            let ends = entries
                .iter()
                .filter(|entry| entry.stream == "agent" && !entry.text.starts_with("call of "));
            for note in ends.map(ended_worker_note).collect::<BTreeSet<_>>() {
                terminal::print_to_stderr(&note);
            }
        }
        Ok(is_open)
    }

    /// Prints a problem, unless it is the last one that was printed for the node.
    async fn report_problem(&mut self, problem: proto::NodeProblem) {
        let proto::NodeProblem { node, problem } = problem;
        let previous = self.problems.insert(node.clone(), problem.clone());
        if previous.as_ref() != Some(&problem) {
            terminal::print_to_stderr(&format!("{}\n", node_problem(&node, &problem)));
        }
    }

    fn clear_problem(&mut self, node: &str) {
        self.problems.remove(node);
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::fetch::logs::filter::DEFAULT_TAIL;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    fn request(line: &str) -> proto::LogsRequest {
        let args = Line::try_parse_from(line.split(' ')).unwrap().args;
        args.filter
            .to_request(Duration::from_secs(1), &LogPositions::default())
    }

    #[test]
    fn a_repeated_request_reports_whether_the_client_had_caught_up() {
        let args = Line::try_parse_from(["logs", "ocr", "-f"]).unwrap().args;
        let mut positions = LogPositions::default();
        assert!(!args.filter.to_request(Duration::ZERO, &positions).caught_up);
        positions.mark_caught_up();
        assert!(args.filter.to_request(Duration::ZERO, &positions).caught_up);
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
