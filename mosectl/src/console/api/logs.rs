//! Streams worker logs as lines of JSON.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use mosec_api::proto;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::options::parse_timeout;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::input::Query;
use super::reply::{self, Reply};
use crate::console::Console;
use crate::fetch::logs::filter::{Filter, parse_request_id, parse_tail};
use crate::fetch::logs::{LogSink, read_logs};
use crate::report::logs::{Entry, node_problem};

/// Lines that wait for a slow browser. Agents keep further ones, and count those that are lost.
const MAX_WAITING_LINES: usize = 64;
/// Shorter than the idle timeouts of proxies, which start at 30 s.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

pub(super) async fn stream(console: Arc<Console>, query: Query<'_>) -> Reply {
    let (sender, mut receiver) = mpsc::channel(MAX_WAITING_LINES);
    let task = AbortOnDropHandle::new(tokio::spawn(forward(console, filter(query)?, Sink(sender))));
    // An error before the first line can still set the status.
    let first = receiver.recv().await.transpose()?;
    let lines = Lines {
        first,
        receiver,
        _task: task,
    };
    let frames = stream::unfold(lines, |mut lines| async move {
        let line = lines.next().await?;
        Some((Ok(Frame::data(Bytes::from(format!("{line}\n")))), lines))
    });
    Ok(reply::with_body(
        "application/x-ndjson",
        StreamBody::new(frames).boxed_unsync(),
    ))
}

fn filter(query: Query<'_>) -> Result<Filter> {
    let filter = Filter {
        pipeline: query.get("pipeline", str::parse)?,
        request: query.get("request", parse_request_id)?,
        stage: query.get("stage", str::parse)?,
        node: query.get("node", str::parse)?,
        replica: query.get("replica", str::parse)?,
        revision: query.get("revision", str::parse)?,
        tail: query.get("tail", parse_tail)?,
        since: query.get("since", parse_timeout)?,
        follow: query.get("follow", str::parse)?.unwrap_or(false),
    };
    if filter.pipeline.is_none() && filter.request.is_none() {
        return Err(Failure::usage("choose a pipeline, or enter the ID of a request"));
    }
    Ok(filter)
}

async fn forward(console: Arc<Console>, filter: Filter, mut sink: Sink) {
    if let Err(failure) = read_logs(&console.cluster, &filter, &mut sink).await {
        sink.0.send(Err(failure)).await.ok();
    }
}

/// The body of a response. Dropping it ends the call to the control plane.
struct Lines {
    first: Option<Value>,
    receiver: mpsc::Receiver<Result<Value>>,
    _task: AbortOnDropHandle<()>,
}

impl Lines {
    async fn next(&mut self) -> Option<Value> {
        if self.first.is_some() {
            return self.first.take();
        }
        Some(match timeout(KEEP_ALIVE_INTERVAL, self.receiver.recv()).await {
            Ok(line) => line?.unwrap_or_else(|failure| json!({"error": failure.to_string()})),
            Err(_) => json!({}),
        })
    }
}

struct Sink(mpsc::Sender<Result<Value>>);

impl Sink {
    async fn send(&self, line: Value) -> bool {
        self.0.send(Ok(line)).await.is_ok()
    }
}

impl LogSink for Sink {
    async fn write(&mut self, entries: Vec<Entry>) -> Result<bool> {
        for entry in entries {
            if !self
                .send(json!({"entry": entry, "display": entry.message(true, false)}))
                .await
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn report_problem(&mut self, problem: proto::NodeProblem) {
        self.send(json!({"problem": node_problem(&problem.node, &problem.problem)}))
            .await;
    }

    async fn mark_caught_up(&mut self) {
        self.send(json!({"caught_up": true})).await;
    }
}
