//! Client requests for worker logs.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use futures_util::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _, future, stream};
use mosec_api::proto::logs_reply::Part as Reply;
use mosec_api::{MAX_POSITIONS, proto, streaming_client};
use mosec_scheduler::state::{Model, Refusal};
use mosec_telemetry::GaugeGuard;
use mosec_types::topology::NodeHealth;
use mosec_types::{NodeId, PipelineName};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Request, Response, Status};

use crate::access;
use crate::access::scopes::{self, hide};
use crate::api::forward::Failure;
use crate::api::logs::relay::{LogRequest, LogSubscriber, Part};
use crate::api::refusal::rejection_status;
use crate::api::{Api, ReplyStream, forward, invalid};

/// Time limit for an agent to start its response. Allows for several heartbeats, which pass on the request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum duration of one stream. A client that follows for longer opens a new stream and continues from its
/// last position.
const MAX_STREAM_DURATION: Duration = Duration::from_secs(3600);
/// Interval at which an idle stream checks whether this member still leads.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Failed checks in a row after which a stream ends. A single check can fail because the other members respond
/// slowly.
const MAX_FAILED_CHECKS: u32 = 2;

/// Streams the worker logs that the caller may read.
pub(in crate::api) async fn stream_to_client(
    api: &Api,
    request: Request<proto::LogsRequest>,
) -> Result<Response<ReplyStream<proto::LogsReply>>, Status> {
    let caller = access::caller(&request);
    let Some(scope) = caller.scope().cloned() else {
        return relay_or_forward(api, request).await;
    };
    let query = request.get_ref().query.as_ref();
    if let Some(query) = query.filter(|query| !query.pipeline.is_empty()) {
        let checked = scopes::check_pipeline(&scope, &query.pipeline);
        checked.inspect_err(|status| scopes::log_rejection(&caller, status))?;
        return relay_or_forward(api, request).await;
    }
    // A search for a request ID covers all pipelines.
    let replies = relay_or_forward(api, request).await?.into_inner();
    let own = replies.try_filter_map(move |reply| future::ok(hide::in_logs(&scope, reply)));
    Ok(Response::new(Box::pin(own)))
}

/// Relays worker logs from the agents, or forwards the request to the leader.
async fn relay_or_forward(
    api: &Api,
    request: Request<proto::LogsRequest>,
) -> Result<Response<ReplyStream<proto::LogsReply>>, Status> {
    let caller = access::caller(&request);
    let until_stream_ends = until_stream_ends(api.clone(), caller);
    match api.read().await {
        Err(Failure::Status(status)) => Err(status),
        Err(Failure::NotLeader(leader)) => {
            let send = |channel, request| async { streaming_client(channel).logs(request).await }.boxed();
            let limit = api.handle.quorum_timeout;
            let forwarded = api.forward_with(limit, leader, request, send).await?.into_inner();
            Ok(Response::new(Box::pin(forwarded.take_until(until_stream_ends))))
        }
        Ok(model) => {
            let log_request = log_request(&model, request.into_inner())?;
            let replies = open_stream(api.clone(), &model, log_request)?;
            Ok(Response::new(Box::pin(replies.take_until(until_stream_ends))))
        }
    }
}

/// Completes when a stream must end: after its maximum duration, when the caller's certificate expires, or at
/// shutdown. The stream then ends without an error. A client that needs more logs opens a new one.
async fn until_stream_ends(api: Api, caller: access::Caller) {
    tokio::select! {
        () = access::until_certificate_expires(caller) => {}
        () = sleep(MAX_STREAM_DURATION) => {}
        () = api.shutdown.cancelled() => {}
    }
}

/// Checks a request, and determines the nodes that must send logs.
fn log_request(model: &Model, request: proto::LogsRequest) -> Result<LogRequest, Status> {
    let query = request.query.unwrap_or_default();
    if query.request.is_none() || !query.pipeline.is_empty() {
        check_pipeline_and_stage(model, &query)?;
    }
    let found = request.seen.len();
    if found > MAX_POSITIONS {
        return Err(invalid(
            "seen",
            format!("expected at most {MAX_POSITIONS}, found {found}"),
        ));
    }
    let every_node = request.node.is_empty();
    let nodes = if every_node {
        model.nodes.keys().cloned().collect()
    } else {
        let node = NodeId::new(&request.node).map_err(|error| invalid("node", error))?;
        if !model.nodes.contains_key(&node) {
            return Err(rejection_status(&Refusal::UnknownNode(node)));
        }
        BTreeSet::from([node])
    };
    Ok(LogRequest {
        query,
        nodes,
        every_node,
        seen: request.seen,
        caught_up: request.caught_up,
    })
}

fn check_pipeline_and_stage(model: &Model, query: &proto::LogsQuery) -> Result<(), Status> {
    let pipeline = PipelineName::new(&query.pipeline).map_err(|error| invalid("query.pipeline", error))?;
    let known = known_stages(model, &pipeline);
    if known.is_empty() {
        return Err(rejection_status(&Refusal::UnknownPipeline(pipeline)));
    }
    if !query.stage.is_empty() && !known.contains(query.stage.as_str()) {
        let known: Vec<_> = known.into_iter().collect();
        return Err(rejection_status(&Refusal::UnknownStage {
            pipeline,
            stage: query.stage.clone(),
            known: known.join(", "),
        }));
    }
    Ok(())
}

/// Returns the stages of all known revisions of a pipeline.
fn known_stages<'a>(model: &'a Model, pipeline: &PipelineName) -> BTreeSet<&'a str> {
    let running = model.rollouts.values().map(|rollout| &rollout.deployment.spec);
    let running = running.filter(|spec| spec.name == *pipeline);
    let log = model.revision_logs.get(pipeline).into_iter();
    let remembered = log.flat_map(|log| log.records().iter().map(|record| &record.spec));
    let specs = running.chain(remembered);
    specs
        .flat_map(|spec| spec.stages.iter().map(|stage| stage.name.as_str()))
        .collect()
}

fn open_stream(
    api: Api,
    model: &Model,
    log_request: LogRequest,
) -> Result<impl Stream<Item = Result<proto::LogsReply, Status>> + use<>, Status> {
    let term = api.handle.leading_term();
    let follow = log_request.query.follow;
    let mut pending_nodes = log_request.nodes.clone();
    let mut ready = VecDeque::new();
    for node in &log_request.nodes {
        if model.nodes.get(node).map(|node| node.health) == Some(NodeHealth::Down) {
            pending_nodes.remove(node);
            ready.push_back(problem_reply(node, "is down"));
        }
    }
    let subscriber = api.relay.add_request(log_request);
    let subscriber = subscriber.ok_or_else(|| {
        Status::resource_exhausted("too many clients are reading worker logs: close one and try again")
    })?;
    let log_stream = LogStream {
        _gauge: GaugeGuard::new(&api.metrics.log_readers),
        api,
        subscriber,
        pending_nodes,
        ready,
        follow,
        caught_up: false,
        term,
        failed_checks: 0,
        response_deadline: Instant::now() + RESPONSE_TIMEOUT,
        next_check: Instant::now() + CHECK_INTERVAL,
    };
    Ok(stream::unfold(Some(log_stream), |log_stream| async {
        let mut log_stream = log_stream?;
        match log_stream.next().await {
            Ok(Some(part)) => Some((Ok(proto::LogsReply { part: Some(part) }), Some(log_stream))),
            Ok(None) => None,
            Err(status) => Some((Err(status), None)),
        }
    }))
}

fn problem_reply(node: &NodeId, problem: impl Into<String>) -> Reply {
    Reply::Problem(proto::NodeProblem {
        node: node.to_string(),
        problem: problem.into(),
    })
}

/// The stream of worker logs for one request.
struct LogStream {
    api: Api,
    subscriber: LogSubscriber,
    /// Nodes that have not sent all their existing logs yet.
    pending_nodes: BTreeSet<NodeId>,
    /// Replies that can be sent now.
    ready: VecDeque<Reply>,
    follow: bool,
    caught_up: bool,
    /// The term in which this member led when it received the request.
    term: Option<u64>,
    /// Number of failed checks in a row. A check fails if this member does not lead in `term`.
    failed_checks: u32,
    /// Time at which agents that have not started their response are skipped.
    response_deadline: Instant,
    next_check: Instant,
    _gauge: GaugeGuard,
}

impl LogStream {
    async fn next(&mut self) -> Result<Option<Reply>, Status> {
        loop {
            if let Some(reply) = self.ready.pop_front() {
                return Ok(Some(reply));
            }
            if self.pending_nodes.is_empty() && !self.caught_up {
                self.caught_up = true;
                return Ok(Some(Reply::CaughtUp(proto::LogsCaughtUp {})));
            }
            if self.caught_up && !self.follow {
                return Ok(None);
            }
            tokio::select! {
                part = self.subscriber.parts.recv() => {
                    // The relay closes the channel if the client reads too slowly. With this status, the client
                    // repeats the request and continues from its last position.
                    let unread = || Status::unavailable("the client did not read the worker logs in time");
                    self.handle_part(part.ok_or_else(unread)?);
                }
                () = sleep_until(self.response_deadline), if !self.caught_up => self.skip_unresponsive_nodes(),
                () = sleep_until(self.next_check) => self.check()?,
            }
        }
    }

    fn handle_part(&mut self, part: Part) {
        match part {
            Part::Output(output) => self.ready.push_back(Reply::Output(output)),
            Part::CaughtUp(node) => drop(self.pending_nodes.remove(&node)),
            Part::Problem(node, text) => {
                self.pending_nodes.remove(&node);
                self.ready.push_back(problem_reply(&node, text));
            }
        }
    }

    /// Skips the agents that have not started to respond.
    fn skip_unresponsive_nodes(&mut self) {
        let (subscriber, ready) = (&self.subscriber, &mut self.ready);
        self.pending_nodes.retain(|node| {
            let is_receiving = subscriber.is_receiving_from(node);
            if !is_receiving {
                ready.push_back(problem_reply(
                    node,
                    format!("did not respond within {RESPONSE_TIMEOUT:?}"),
                ));
            }
            is_receiving
        });
        // No second check is needed, because the streams of the other agents have a time limit for each chunk.
        self.response_deadline += MAX_STREAM_DURATION;
    }

    /// Returns an error if this member has not led for several checks. It names the new leader if one is known,
    /// so that the client connects to it.
    fn check(&mut self) -> Result<(), Status> {
        self.next_check = Instant::now() + CHECK_INTERVAL;
        let leads = self.term.is_some() && self.api.handle.leading_term() == self.term;
        self.failed_checks = if leads { 0 } else { self.failed_checks + 1 };
        if self.failed_checks < MAX_FAILED_CHECKS {
            return Ok(());
        }
        Err(forward::not_leader(self.api.handle.leader().as_ref()))
    }
}

#[cfg(test)]
mod tests {
    use mosec_scheduler::fixtures::{model, node_id, pipeline, rollout, stage, up_node};
    use mosec_types::topology::Phase;

    use super::*;

    fn request(pipeline: &str, stage: &str, node: &str) -> proto::LogsRequest {
        proto::LogsRequest {
            query: Some(proto::LogsQuery {
                pipeline: pipeline.into(),
                stage: stage.into(),
                ..Default::default()
            }),
            node: node.into(),
            ..Default::default()
        }
    }

    #[test]
    fn requests_for_unknown_logs_are_rejected() {
        let spec = pipeline("ocr", vec![stage("read", 1), stage("find", 1)]);
        let failed = Phase::Failed { reason: "no".into() };
        let model = model(
            1,
            [up_node("a"), up_node("b")],
            vec![rollout(1, &spec, failed, vec![])],
        );
        let all = log_request(&model, request("ocr", "", "")).unwrap();
        assert_eq!((all.nodes.len(), all.every_node), (2, true));
        let one = log_request(&model, request("ocr", "find", "b")).unwrap();
        assert_eq!(
            (one.nodes, one.every_node),
            (BTreeSet::from([node_id("b")]), false)
        );
        for (request, text) in [
            (request("ocr ", "", ""), "query.pipeline: "),
            (request("other", "", ""), "there is no pipeline other"),
            (
                request("ocr", "red", ""),
                "pipeline ocr has no stage red: choose one of find, read",
            ),
            (request("ocr", "", "c"), "there is no node c"),
        ] {
            let status = log_request(&model, request).unwrap_err();
            assert!(status.message().starts_with(text), "{status:?}");
        }
        let mut many = request("ocr", "", "");
        many.seen = vec![proto::LogsPosition::default(); MAX_POSITIONS + 1];
        assert!(
            log_request(&model, many)
                .unwrap_err()
                .message()
                .starts_with("seen: ")
        );
    }
}
