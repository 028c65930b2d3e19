//! Counts of requests: in MOSEC's metrics, and in the reports for rollouts.

use mosec_dispatch::Window;
use mosec_types::traffic::Counts;
use mosec_types::{ErrorCode, Revision};
use tokio::io::AsyncWriteExt as _;

use crate::client::Version;
use crate::harness::{TestGateway, eventually, key, respond, spec, spec_with};
use crate::raw_client::{assert_starts_with, read_until, start_post};

#[tokio::test]
async fn mosecs_metric_counts_requests_by_status() {
    let gateway = TestGateway::start(spec_with(|spec| spec.capacity = 1)).await;
    for code in [
        ErrorCode::Ok,
        ErrorCode::Ok,
        ErrorCode::Validation,
        ErrorCode::Inference,
    ] {
        let client = gateway.post(Version::Http1, "{}");
        let (request, _credit) = gateway.next_request().await;
        assert_eq!(gateway.requests_in_flight().await, 1.0);
        respond(request, code, "");
        client.await.unwrap();
    }
    let mut client = gateway.client(Version::Http1).await;
    client.post("/inference", "").await;
    client.post("/unknown", "{}").await;
    client.get("/inference").await;
    assert_eq!(client.post("/inference", vec![0; 2048]).await.status, 413);

    let running = gateway.post(Version::Http1, "{}");
    let (request, _credit) = gateway.next_request().await;
    let waiting = gateway.post(Version::Http1, "{}");
    gateway.wait_until_queued(1).await;
    assert_eq!(gateway.post(Version::Http1, "{}").await.unwrap().status, 429);
    assert_eq!(gateway.requests_in_flight().await, 2.0);
    running.abort();
    waiting.abort();
    gateway.wait_until_in_flight(0).await;
    drop(request);

    let mut total = 0.0;
    for (status, expected) in [
        ("200", 3.0),
        ("422", 1.0),
        ("500", 1.0),
        ("429", 1.0),
        ("413", 1.0),
        ("404", 0.0),
    ] {
        let metric = format!("mosec_service_throughput_total{{code=\"{status}\",endpoint=\"/inference\"}}");
        let count = gateway.metric(&metric).await;
        assert_eq!(count, expected, "{status}");
        total += count;
    }
    assert_eq!(total, 7.0);
    let durations = "mosec_service_process_duration_second_count{connection=\"total\",stage=\"total\"}";
    assert_eq!(
        gateway.metric(durations).await,
        2.0,
        "only results of workers have a duration"
    );
    let name = "mosec_dispatch_rejected_total{pipeline=\"echo\",reason=\"queue_full\",stage=\"Echo_1\"}";
    assert_eq!(gateway.metric(name).await, 1.0);
    let queued = "mosec_dispatch_queue_requests{pipeline=\"echo\",stage=\"Echo_1\"}";
    gateway.wait_for_metric(queued, 0.0).await;
}

#[tokio::test]
async fn requests_without_a_replica_count_as_errors_whether_their_body_has_arrived_or_not() {
    let gateway = TestGateway::start(spec()).await;
    gateway.set_window(key(1, 0), Window::default());
    eventually("the stage has no replica", async || {
        let dispatcher = gateway.registry.dispatcher(key(1, 0));
        dispatcher
            .is_some_and(|stage| stage.check_admission(&Default::default()) == Some(ErrorCode::NoReplica))
    })
    .await;
    for (request_count, headers_and_body) in [
        (1, "content-length: 3\r\n\r\nabc"),
        (2, "content-length: 3\r\n\r\n"),
        (3, "expect: 100-continue\r\ncontent-length: 3\r\n\r\n"),
    ] {
        let mut stream = start_post(&gateway, headers_and_body).await;
        if request_count == 2 {
            eventually("the request is counted before its body arrives", async || {
                (gateway.request_counts)()[0].1.requests == request_count
            })
            .await;
            stream.write_all(b"abc").await.unwrap();
        }
        let response = read_until(&mut stream, "no ready replica").await;
        assert_starts_with(&response, "HTTP/1.1 503 ");
        let counts = Counts {
            requests: request_count,
            errors: request_count,
            ..Default::default()
        };
        assert_eq!(
            (gateway.request_counts)(),
            [(Revision(1), counts)],
            "{headers_and_body}"
        );
    }
}
