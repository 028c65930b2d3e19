//! Tests of worker logs, which members pass from agents to clients.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mosec_api::proto::logs_reply::Part;
use mosec_api::{ControlClient, ControlError, LogRequest, proto};
use mosec_types::topology::NodeHealth::Up;
use tokio::time::timeout;
use tonic::{Code, Streaming};

use crate::agents::Agent;
use crate::harness::{Cluster, TIMEOUT, Watch, pipeline};

fn request(pipeline: &str, follow: bool) -> proto::LogsRequest {
    proto::LogsRequest {
        query: Some(proto::LogsQuery {
            pipeline: pipeline.into(),
            tail: 10,
            follow,
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Returns the next request for logs. Ignores repetitions of the request `answered`.
async fn next_log_request(agent: &mut Agent, answered: Option<u64>) -> LogRequest {
    let next = async {
        loop {
            let request = agent.log_requests.recv().await.unwrap();
            if Some(request.wanted.id) != answered {
                return request;
            }
        }
    };
    timeout(TIMEOUT, next).await.unwrap()
}

fn chunk(id: u64, text: &str, caught_up: bool) -> proto::LogsChunk {
    let line = proto::OutputLine {
        text: text.into(),
        ..Default::default()
    };
    proto::LogsChunk {
        id,
        output: Some(proto::NodeOutput {
            node: "a".into(),
            incarnation: 1,
            workers: vec![proto::WorkerOutput {
                lines: vec![line],
                next: 1,
                ..Default::default()
            }],
        }),
        caught_up,
        refusal: String::new(),
    }
}

/// Returns the first chunk of a response, which has no lines.
fn opening_chunk(id: u64) -> proto::LogsChunk {
    let mut opening = chunk(id, "", false);
    opening.output.as_mut().unwrap().workers.clear();
    opening
}

async fn next_part(replies: &mut Streaming<proto::LogsReply>) -> Option<Part> {
    let reply = timeout(TIMEOUT, replies.message()).await.unwrap().unwrap();
    reply.map(|reply| reply.part.unwrap())
}

fn line_text(part: Option<Part>) -> String {
    match part {
        Some(Part::Output(output)) => output.workers[0].lines[0].text.clone(),
        other => panic!("{other:?}"),
    }
}

/// Starts an agent and deploys a pipeline on it.
async fn deploy_on_one_agent(cluster: &Cluster) -> (ControlClient, Agent) {
    let client = cluster.client(&[1, 2, 3]);
    let mut watch = Watch::new(&client);
    let agent = Agent::start(&client, "a", 1);
    watch.wait_for_node("a", |node| node.health == Up).await;
    client.deploy(&pipeline("p", 1), None).await.unwrap();
    (client, agent)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_returns_worker_logs() {
    let cluster = Cluster::start(3).await;
    let (client, mut agent) = deploy_on_one_agent(&cluster).await;
    let mut answered = None;
    for member in 1..=3 {
        let reader = cluster.client(&[member]);
        let mut replies = reader.logs(request("p", false)).await.unwrap();
        let LogRequest { member, wanted } = next_log_request(&mut agent, answered).await;
        answered = Some(wanted.id);
        assert_eq!(wanted.query, request("p", false).query);
        let chunks = [
            opening_chunk(wanted.id),
            chunk(0, "one", false),
            chunk(0, "two", true),
        ];
        client.send_logs(&member, stream::iter(chunks)).await.unwrap();
        assert_eq!(line_text(next_part(&mut replies).await), "one");
        assert_eq!(line_text(next_part(&mut replies).await), "two");
        assert!(matches!(next_part(&mut replies).await, Some(Part::CaughtUp(_))));
        assert_eq!(next_part(&mut replies).await, None);
        let again = client
            .send_logs(&member, stream::iter([opening_chunk(wanted.id)]))
            .await;
        assert_eq!(
            again.unwrap_err().code(),
            Code::NotFound,
            "the client no longer waits"
        );
    }
    let unknown = client.logs(request("q", false)).await.unwrap_err();
    assert!(
        matches!(
            &unknown,
            ControlError::Rejected {
                code: Code::NotFound,
                ..
            }
        ),
        "{unknown}"
    );
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_log_stream_is_resumed_until_the_client_disconnects() {
    let cluster = Cluster::start(3).await;
    let (client, mut agent) = deploy_on_one_agent(&cluster).await;
    let mut replies = client.logs(request("p", true)).await.unwrap();
    let LogRequest { member, wanted } = next_log_request(&mut agent, None).await;
    let broken = [opening_chunk(wanted.id), chunk(0, "one", true)];
    client.send_logs(&member, stream::iter(broken)).await.unwrap();
    assert_eq!(line_text(next_part(&mut replies).await), "one");
    let mut parts = [next_part(&mut replies).await, next_part(&mut replies).await];
    parts.sort_by_key(|part| matches!(part, Some(Part::Problem(_))));
    assert!(matches!(&parts[0], Some(Part::CaughtUp(_))), "{parts:?}");
    assert!(
        matches!(&parts[1], Some(Part::Problem(problem)) if problem.node == "a"),
        "{parts:?}"
    );

    let LogRequest { member, wanted } = next_log_request(&mut agent, None).await;
    let open_stream =
        stream::iter([opening_chunk(wanted.id), chunk(0, "two", true)]).chain(stream::pending());
    let sending = tokio::spawn({
        let client = client.clone();
        async move { client.send_logs(&member, open_stream).await }
    });
    assert_eq!(line_text(next_part(&mut replies).await), "two");
    drop(replies);
    timeout(TIMEOUT, sending).await.unwrap().unwrap().unwrap();
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_does_not_respond_is_reported() {
    let cluster = Cluster::start(3).await;
    let (client, agent) = deploy_on_one_agent(&cluster).await;
    let mut replies = client.logs(request("p", false)).await.unwrap();
    let reply = timeout(Duration::from_secs(20), replies.message()).await;
    let part = reply.unwrap().unwrap().and_then(|reply| reply.part);
    let Some(Part::Problem(problem)) = part else {
        panic!("{part:?}");
    };
    assert_eq!(
        (problem.node.as_str(), problem.problem.as_str()),
        ("a", "did not respond within 5s")
    );
    assert!(matches!(next_part(&mut replies).await, Some(Part::CaughtUp(_))));
    agent.stop().await;
}
