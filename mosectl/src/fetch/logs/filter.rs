//! Selects the lines of worker logs.

use std::time::Duration;

use mosec_api::proto;
use mosec_cli::options::parse_timeout;
use mosec_types::units::{parse_choice, parse_number, to_millis};
use mosec_types::{NodeId, PipelineName, RequestId};

use crate::report::logs::LogPositions;

/// Number of lines shown for each worker without `--tail`. Enough for a traceback and the lines before it.
pub(crate) const DEFAULT_TAIL: u32 = 100;

#[derive(Debug, clap::Args)]
pub(crate) struct Filter {
    /// Name of the pipeline. Optional with --request.
    #[arg(required_unless_present = "request")]
    pub(crate) pipeline: Option<PipelineName>,
    /// Show only lines of this request. Its ID is in the header x-request-id of the response. The ID of a job, or of a
    /// line of a batch, finds all its attempts.
    #[arg(long, visible_alias = "job", value_name = "ID", value_parser = parse_request_id)]
    pub(crate) request: Option<RequestId>,
    /// Show only this stage.
    #[arg(long)]
    pub(crate) stage: Option<String>,
    /// Show only workers on this node.
    #[arg(long)]
    pub(crate) node: Option<NodeId>,
    /// Show only the replica with this number.
    #[arg(long)]
    pub(crate) replica: Option<u32>,
    /// Show only this revision [default: all revisions that have logs].
    #[arg(long)]
    pub(crate) revision: Option<u64>,
    /// Number of latest lines to show for each worker, or `all` [default: 100, or all with --since or --request].
    #[arg(long, value_name = "LINES", value_parser = parse_tail)]
    pub(crate) tail: Option<u32>,
    /// Show only lines newer than this, such as 10m.
    #[arg(long, value_name = "AGE", value_parser = parse_timeout)]
    pub(crate) since: Option<Duration>,
    /// Show new lines as they are written, until interrupted.
    #[arg(long, short)]
    pub(crate) follow: bool,
}

pub(crate) fn parse_tail(text: &str) -> Result<u32, String> {
    let lines = parse_choice(text, &[("all", u32::MAX)]).or_else(|_| parse_number(text));
    lines.map_err(|_| format!("expected a number of lines or \"all\", found {text:?}"))
}

pub(crate) fn parse_request_id(text: &str) -> Result<RequestId, String> {
    let id = u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16);
    id.map(RequestId).or_else(|| mosec_jobs::operate::request_id(text)).ok_or_else(|| {
        format!("expected the 16 hexadecimal digits of the header x-request-id, or the ID of a job or line, found {text:?}")
    })
}

impl Filter {
    /// Returns the name of the pipeline or request for messages.
    pub(crate) fn subject(&self) -> String {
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
    pub(crate) fn to_request(&self, elapsed: Duration, positions: &LogPositions) -> proto::LogsRequest {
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
