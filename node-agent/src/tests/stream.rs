//! Streams of events on their way through an agent.

use std::sync::Arc;

use bytes::Bytes;
use mosec_dispatch::{Outcome, Payload, Request, ResponseSink};
use mosec_link::frame::Frame;
use mosec_types::ErrorCode;
use parking_lot::Mutex;

use super::harness::{key, request_with_sink, wait_for_batch};
use super::pool::pool_with_worker;
use super::server::{link_to_worker, text};

/// Records the events of a request and the code of its response, in order.
#[derive(Clone, Default)]
struct Client(Arc<Mutex<Vec<Result<String, ErrorCode>>>>);

impl Client {
    fn request(&self) -> Request {
        request_with_sink(0, Bytes::new(), self.clone())
    }
}

impl ResponseSink for Client {
    fn respond(self: Box<Self>, outcome: Outcome) {
        self.0.lock().push(Err(outcome.code));
    }

    fn events(&self, events: Vec<Payload>) {
        let texts = events
            .iter()
            .map(|event| Ok(String::from_utf8(event.to_bytes().to_vec()).unwrap()));
        self.0.lock().extend(texts);
    }

    fn is_wanted(&self) -> bool {
        true
    }
}

fn event(text: &str) -> Result<String, ErrorCode> {
    Ok(text.to_owned())
}

#[tokio::test]
async fn events_reach_the_client_in_order_and_before_the_response() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    let clients = [Client::default(), Client::default()];
    upstream.send_requests(&pool, clients.iter().map(Client::request).collect());
    let batch = worker.next_batch().unwrap();
    for text in ["1", "", "3"] {
        worker.send_event(&batch, 1, text);
        worker.send_event(&batch, 0, "other");
    }
    worker.respond(
        &batch,
        &[(1, ErrorCode::Ok, ""), (0, ErrorCode::Validation, "no")],
    );
    assert_eq!(
        *clients[1].0.lock(),
        [event("1"), event(""), event("3"), Err(ErrorCode::Ok)]
    );
    assert_eq!(clients[0].0.lock().last(), Some(&Err(ErrorCode::Validation)));
    assert_eq!((upstream.used_credits(), worker.worker.used_places()), (0, 0));
}

#[tokio::test]
async fn events_of_earlier_stages_are_dropped() {
    let (node, pool, worker, upstream) = pool_with_worker();
    let client = Client::default();
    upstream.send_requests(&pool, vec![request_with_sink(1, Bytes::new(), client.clone())]);
    let batch = worker.next_batch().unwrap();
    worker.send_event(&batch, 0, "early");
    let next = node.add_worker(&pool);
    worker.kill();
    assert!(
        next.next_batch().is_some(),
        "the client has received no event, so the request runs again"
    );
    assert_eq!(*client.0.lock(), []);
    next.kill();
}

#[tokio::test]
async fn after_a_worker_failure_only_streams_that_have_started_fail() {
    let (node, pool, worker, upstream) = pool_with_worker();
    let clients = [Client::default(), Client::default()];
    upstream.send_requests(&pool, clients.iter().map(Client::request).collect());
    let batch = worker.next_batch().unwrap();
    worker.send_event(&batch, 0, "1");
    let next = node.add_worker(&pool);
    worker.kill();
    assert_eq!(*clients[0].0.lock(), [event("1"), Err(ErrorCode::WorkerCrashed)]);
    next.respond_to_next(&[(0, ErrorCode::Ok, "")]);
    assert_eq!(*clients[1].0.lock(), [Err(ErrorCode::Ok)]);
    assert!(next.next_batch().is_none());
}

#[tokio::test(start_paused = true)]
async fn events_that_wait_in_the_ring_share_a_frame() {
    let (_node, worker, mut link) = link_to_worker();
    link.send(key(1, 0), 0, &["a"]);
    let batch = wait_for_batch(&worker).await;
    worker.send_events(&batch, 0, &["1", "2", "3"]);
    let Some(Frame::Responses { responses, .. }) = link.next_frame().await else {
        panic!("expected events");
    };
    let texts: Vec<_> = responses.iter().map(text).collect();
    assert_eq!(texts, ["1", "2", "3"]);
}

#[tokio::test(start_paused = true)]
async fn events_are_sent_over_a_link_in_order_and_before_the_last_response() {
    let (_node, worker, mut link) = link_to_worker();
    let number = link.send(key(1, 0), 0, &["a", "b"]);
    let batch = wait_for_batch(&worker).await;
    worker.send_event(&batch, 1, "1");
    let mut responses = link.responses(number, 1).await;
    for event in ["2", "3"] {
        worker.send_event(&batch, 1, event);
    }
    worker.respond(&batch, &[(1, ErrorCode::Ok, "end"), (0, ErrorCode::Ok, "A")]);
    responses.extend(link.responses(number, 4).await);
    let found: Vec<_> = responses
        .iter()
        .map(|response| (response.item, response.last, text(response)))
        .collect();
    let expected = [
        (1, false, "1"),
        (1, false, "2"),
        (1, false, "3"),
        (1, true, "end"),
        (0, true, "A"),
    ];
    assert_eq!(
        found,
        expected.map(|(item, last, text)| (item, last, text.to_owned()))
    );
}
