//! Streams of events: their effect on deadlines and retries, and their transport over a link.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mosec_link::ItemResponse;
use mosec_types::ErrorCode;
use mosec_types::spec::Delivery;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::dispatcher::tests::DEADLINE;
use crate::link::tests::{Bench, response, until};
use crate::policy::retry::{self, FailureCause, RetryDecision, RetryPolicy};
use crate::*;

/// Records the events of a request and the code of its response, in order.
#[derive(Clone, Default)]
struct Client(Arc<Mutex<Vec<Result<String, ErrorCode>>>>);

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

    fn progress(&self, progress: job::JobProgress) {
        self.0
            .lock()
            .extend(progress.fraction().map(|it| Ok(it.to_string())));
    }

    fn is_wanted(&self) -> bool {
        true
    }
}

fn request() -> (Request, Client) {
    let client = Client::default();
    (crate::dispatcher::tests::request(1, client.clone()), client)
}

fn text(text: &'static str) -> Payload {
    Payload::Bytes(Bytes::from_static(text.as_bytes()))
}

#[tokio::test(start_paused = true)]
async fn events_extend_the_deadline_unless_it_has_expired() {
    let (mut request, client) = request();
    for _ in 0..10 {
        tokio::time::advance(DEADLINE - Duration::from_millis(1)).await;
        assert!(request.events(vec![text("e")], Instant::now()));
    }
    tokio::time::advance(DEADLINE).await;
    assert!(!request.events(vec![text("late")], Instant::now()));
    assert!(!request.is_live(Instant::now()));
    assert_eq!(client.0.lock().len(), 10);
    request.fail(ErrorCode::DeadlineExceeded);
}

#[tokio::test(start_paused = true)]
async fn a_request_with_events_is_not_retried() {
    let policy = RetryPolicy {
        delivery: Delivery::Retry,
        attempts: 3,
        once_later: Vec::new(),
    };
    for (cause, expected) in [
        (FailureCause::Worker, ErrorCode::WorkerCrashed),
        (FailureCause::Rejected, ErrorCode::WorkerCrashed),
        (FailureCause::Link, ErrorCode::ReplicaLost),
    ] {
        let [(mut started, _client), (mut silent, _other)] = [request(), request()];
        started.events(vec![text("e")], Instant::now());
        let decide = |request: &mut Request| retry::decide(request, cause, &policy, Instant::now());
        assert_eq!(decide(&mut started), RetryDecision::Fail(expected), "{cause:?}");
        assert!(
            !matches!(decide(&mut silent), RetryDecision::Fail(_)),
            "{cause:?}"
        );
        for request in [started, silent] {
            request.fail(ErrorCode::Internal);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn events_over_a_link_reach_the_client_and_extend_the_deadline() {
    let bench = Bench::new(2);
    let mut agent = bench.connect();
    let clients = [(); 2].map(|()| {
        let (request, client) = request();
        bench.dispatcher.submit(request);
        client
    });
    let batch = agent.batch().await;
    let event = ItemResponse {
        last: false,
        payload: Bytes::from_static(b"e"),
        ..response(1)
    };
    for _ in 0..3 {
        tokio::time::sleep(DEADLINE / 2).await;
        agent.respond(&batch, [event.clone()]);
    }
    agent.respond(&batch, [response(1)]);
    until(|| clients[1].0.lock().len() == 4).await;
    let event = || Ok("e".to_owned());
    assert_eq!(
        *clients[1].0.lock(),
        [event(), event(), event(), Err(ErrorCode::Ok)]
    );
    assert_eq!(*clients[0].0.lock(), [Err(ErrorCode::DeadlineExceeded)]);
}

#[tokio::test(start_paused = true)]
async fn only_jobs_have_progress_and_it_does_not_prevent_their_retry() {
    let (mut request, client) = request();
    request.report_progress(job::JobProgress::from_thousandths(100));
    request.class = QueueClass::JOB;
    for event in [
        job::JobProgress::from_thousandths(400).to_event(),
        "invalid".into(),
        vec![254; 2].into(),
    ] {
        request.events(vec![Payload::Bytes(event)], Instant::now());
    }
    assert_eq!(*client.0.lock(), [Ok("0.4".into()), Ok("1".into())]);
    assert!(!request.stream.has_started() && !request.stream.is_bound_to_replica());
    request.fail(ErrorCode::Internal);
}

#[tokio::test(start_paused = true)]
async fn progress_is_kept_if_the_start_arrives_in_the_same_frame() {
    let (mut request, client) = request();
    request.class = QueueClass::JOB;
    let events = [job::JobProgress::from_thousandths(250), job::JobProgress::STARTED];
    request.events(
        Vec::from(events.map(|it| Payload::Bytes(it.to_event()))),
        Instant::now(),
    );
    assert_eq!(*client.0.lock(), [Ok("0.25".into())]);
    request.fail(ErrorCode::Internal);
}

#[test]
fn the_start_of_a_job_crosses_a_link_without_becoming_progress() {
    let received = job::JobProgress::from_event(&job::JobProgress::STARTED.to_event());
    assert_eq!(received.map(job::JobProgress::fraction), Some(None));
}

#[test]
fn an_origin_crosses_a_link_wherever_its_lines_stand() {
    let now = Instant::now();
    let repeat = QueueClass {
        is_repeat: true,
        ..QueueClass::JOB
    };
    let likely_bad = QueueClass {
        is_likely_bad: true,
        ..repeat
    };
    let held = QueueClass {
        was_held: true,
        ..QueueClass::default()
    };
    for class in [
        QueueClass::default(),
        QueueClass::JOB,
        held,
        repeat,
        likely_bad,
        QueueClass::client(Some("a")),
    ] {
        let call = |is_follow_up| class.of_call(mosec_types::StageIndex(3), now, is_follow_up);
        for class in [class, call(false), call(true)] {
            for headers in ["", "traceparent:x\n", "from:@job:a\n@query:@key:1\n"] {
                let sent = class.add_to_headers(&headers.into());
                assert_eq!(QueueClass::from_headers(&sent, now), class, "{sent:?}");
            }
        }
    }
}

#[test]
fn a_job_can_ask_for_a_crash_check() {
    let (mut request, _client) = request();
    assert!(!request.asks_for_crash_check());
    request.headers = [b"@job:a\n", Fact::CHECK_CRASH_LINE].concat().into();
    assert!(request.asks_for_crash_check());
}

#[tokio::test]
async fn a_response_in_a_tunnel_is_late_only_if_it_is_cut_off() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    const HEAD: &str = "Transfer-Encoding: chunked\r\n\r\n";
    for (pieces, is_late) in [
        (&[][..], true),
        (&["\n", "\n"], true),
        (&["HTTP/1.1 200 OK\r\n", HEAD, "1\r\n0\r\n"], true),
        (&["HTTP/1.1 200 OK\r\n", HEAD, "1\r\na\r\n0", "\r\n\r\n"], false),
        (&["HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\na"], false),
    ] {
        let ((mut request, _client), now) = (request(), Instant::now());
        let (queue, reports) = std::sync::mpsc::channel();
        request.watch(
            queue,
            super::late::Wait {
                request: request.id,
                began: now,
                queued: now,
                left: now,
            },
        );
        let (tunnel, mut replica) = tokio::io::duplex(100);
        let mut tunnel = request.stream.watchers.as_mut().unwrap().follow(Box::new(tunnel));
        for piece in pieces {
            replica.write_all(piece.as_bytes()).await.unwrap();
            tunnel.read_exact(&mut vec![0; piece.len()]).await.unwrap();
        }
        request.respond(ErrorCode::Ok, Payload::Bytes(Bytes::new()));
        assert_eq!(reports.try_recv().is_ok(), is_late, "{pieces:?}");
    }
}
