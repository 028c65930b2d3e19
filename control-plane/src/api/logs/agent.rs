//! Receives worker logs from an agent.

use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use mosec_api::{MAX_CHUNK_BYTES, proto};
use mosec_types::NodeId;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use crate::access;
use crate::api::logs::relay::{LogPublisher, Part};
use crate::api::{Api, invalid};

/// Time limit for an agent's next chunk of existing logs.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a client may stop reading, such as while its user reads a page in a pager.
const CLIENT_READ_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum size of an encoded chunk. Larger than [`MAX_CHUNK_BYTES`], which only limits the log lines: a chunk
/// also contains stage names, and entries for workers without lines.
const MAX_ENCODED_BYTES: usize = 8 * MAX_CHUNK_BYTES;

/// Receives an agent's worker logs and passes them to the client.
pub(in crate::api) async fn receive_from_agent(
    api: &Api,
    request: Request<Streaming<proto::LogsChunk>>,
) -> Result<Response<proto::SendLogsResponse>, Status> {
    let allowed_node = access::allowed_node(&request);
    let mut chunks = request.into_inner();
    let first = timeout(CHUNK_TIMEOUT, chunks.message()).await;
    let first = first.map_err(|_| Status::deadline_exceeded("no chunk received in time"))??;
    let first = first.ok_or_else(|| invalid("chunks", "expected at least one, found none"))?;
    let output = first.output.clone().unwrap_or_default();
    let node = NodeId::new(output.node).map_err(|error| invalid("output.node", error))?;
    access::check_node(allowed_node.as_ref(), &node)?;
    let publisher = api.relay.start_response(first.id, &node);
    let publisher = publisher.ok_or_else(|| Status::not_found("no client waits for these worker logs"))?;
    relay_until_cancelled(publisher, first, chunks, &api.shutdown).await?;
    Ok(Response::new(proto::SendLogsResponse {}))
}

/// Forwards chunks to the client until the stream ends or the request is cancelled.
async fn relay_until_cancelled(
    publisher: LogPublisher,
    first: proto::LogsChunk,
    chunks: impl Stream<Item = Result<proto::LogsChunk, Status>> + Unpin,
    shutdown: &CancellationToken,
) -> Result<(), Status> {
    tokio::select! {
        relayed = relay_chunks(&publisher, first, chunks) => relayed,
        // The client has disconnected, or has read nothing for too long.
        () = publisher.ended.cancelled() => Ok(()),
        () = shutdown.cancelled() => Ok(()),
    }
}

/// Forwards chunks to the client until the stream ends, and reports a premature end to the client.
async fn relay_chunks(
    publisher: &LogPublisher,
    first: proto::LogsChunk,
    mut chunks: impl Stream<Item = Result<proto::LogsChunk, Status>> + Unpin,
) -> Result<(), Status> {
    let node = &publisher.node;
    if !first.refusal.is_empty() {
        return send(publisher, Part::Problem(node.clone(), first.refusal)).await;
    }
    let mut caught_up = false;
    loop {
        let next = async {
            if caught_up {
                return chunks.next().await.transpose();
            }
            let late = |_| Status::deadline_exceeded(format!("sent nothing for {CHUNK_TIMEOUT:?}"));
            timeout(CHUNK_TIMEOUT, chunks.next())
                .await
                .map_err(late)?
                .transpose()
        };
        let problem = match next.await {
            Ok(Some(chunk)) => match to_part(node, &chunk) {
                Ok(part) => {
                    if let Some(part) = part {
                        send(publisher, part).await?;
                    }
                    if chunk.caught_up && !caught_up {
                        caught_up = true;
                        publisher.mark_caught_up();
                        send(publisher, Part::CaughtUp(node.clone())).await?;
                    }
                    continue;
                }
                Err(status) => {
                    let text = format!("sent invalid data: {}", status.message());
                    send(publisher, Part::Problem(node.clone(), text)).await?;
                    return Err(status);
                }
            },
            Ok(None) if caught_up => "closed the log stream",
            Ok(None) => "interrupted the log stream",
            Err(status) => {
                tracing::debug!(%node, %status, "log stream interrupted");
                "interrupted the log stream"
            }
        };
        // If the client does not follow new logs, the stream ends after all existing ones. This is not an error.
        let part = Part::Problem(node.clone(), problem.into());
        return if caught_up && publisher.stops_when_caught_up() {
            Ok(())
        } else {
            send(publisher, part).await
        };
    }
}

/// Returns the content of a chunk, or `None` if it has none.
fn to_part(node: &NodeId, chunk: &proto::LogsChunk) -> Result<Option<Part>, Status> {
    use prost::Message as _;
    let length = chunk.encoded_len();
    if length > MAX_ENCODED_BYTES {
        return Err(invalid(
            "output",
            format!("expected at most {MAX_ENCODED_BYTES} bytes, found {length}"),
        ));
    }
    let output = chunk.output.clone().unwrap_or_default();
    if output.node != node.as_str() {
        return Err(invalid(
            "output.node",
            format!("expected {node}, found {}", output.node),
        ));
    }
    Ok((!output.workers.is_empty()).then_some(Part::Output(output)))
}

/// Sends a part to the client. Cancels the request if the client does not read.
async fn send(publisher: &LogPublisher, part: Part) -> Result<(), Status> {
    match timeout(CLIENT_READ_TIMEOUT, publisher.parts.send(part)).await {
        // Sending fails if the client has disconnected. `relay_until_cancelled` then ends the response.
        Ok(_) => Ok(()),
        Err(_) => {
            publisher.cancel_request();
            Err(Status::aborted("the client does not read the worker logs"))
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use mosec_scheduler::fixtures::node_id;

    use super::*;
    use crate::api::logs::relay::{LogRequest, Relay};

    /// Returns a chunk with a number of workers without lines.
    fn chunk(node: &str, workers: usize, caught_up: bool) -> proto::LogsChunk {
        proto::LogsChunk {
            output: Some(proto::NodeOutput {
                node: node.into(),
                incarnation: 1,
                workers: vec![proto::WorkerOutput::default(); workers],
            }),
            caught_up,
            ..Default::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unread_log_streams_are_cancelled() {
        let relay = Relay::default();
        let nodes = ["busy", "quiet"].map(node_id);
        let mut subscriber = relay
            .add_request(LogRequest {
                query: proto::LogsQuery {
                    follow: true,
                    ..Default::default()
                },
                nodes: nodes.clone().into(),
                every_node: true,
                seen: Vec::new(),
                caught_up: false,
            })
            .unwrap();
        let begin = |node| {
            relay
                .start_response(relay.pending_requests(node)[0].id, node)
                .unwrap()
        };
        let [busy, quiet] = nodes.each_ref().map(begin);
        let shutdown = CancellationToken::new();
        let endless_chunks = stream::repeat_with(|| Ok(chunk("busy", 1, true)));
        let one_chunk = stream::iter([Ok(chunk("quiet", 0, true))]).chain(stream::pending());
        let parts = &mut subscriber.parts;
        let relay_busy = async {
            // Start the busy node after the quiet one has responded, because the busy one fills the channel.
            assert_eq!(parts.recv().await, Some(Part::CaughtUp(node_id("quiet"))));
            relay_until_cancelled(busy, chunk("busy", 0, false), endless_chunks, &shutdown).await
        };
        let (busy, quiet) = tokio::join!(
            relay_busy,
            relay_until_cancelled(quiet, chunk("quiet", 0, false), Box::pin(one_chunk), &shutdown),
        );
        assert_eq!(busy.unwrap_err().code(), tonic::Code::Aborted);
        quiet.expect("the agent stops without an error");
        let drain = async { while subscriber.parts.recv().await.is_some() {} };
        let drained = timeout(Duration::from_secs(1), drain).await;
        drained.expect("the client gets the buffered parts and then the end of the stream");
        assert!(nodes.iter().all(|node| relay.pending_requests(node).is_empty()));
    }

    #[test]
    fn oversized_chunks_and_chunks_of_other_nodes_are_rejected() {
        let chunk = |node: &str, text: usize| proto::LogsChunk {
            output: Some(proto::NodeOutput {
                node: node.into(),
                incarnation: 1,
                workers: vec![proto::WorkerOutput {
                    lines: vec![proto::OutputLine {
                        text: "x".repeat(text),
                        ..Default::default()
                    }],
                    ..Default::default()
                }],
            }),
            ..Default::default()
        };
        let a = node_id("a");
        assert!(matches!(
            to_part(&a, &chunk("a", MAX_CHUNK_BYTES)),
            Ok(Some(Part::Output(_)))
        ));
        assert!(to_part(&a, &chunk("b", 1)).is_err());
        assert!(to_part(&a, &chunk("a", MAX_ENCODED_BYTES)).is_err());
        let mut empty = chunk("a", 0);
        empty.output.as_mut().unwrap().workers.clear();
        assert_eq!(to_part(&a, &empty).unwrap(), None);
    }
}
