//! The `server-timing` header, which shows where a request spent its time.

use std::time::Duration;

use mosec_types::{ErrorCode, Span, SpanKind, StageIndex};

use crate::client::{HTTP_VERSIONS, Version, body};
use crate::harness::{TestGateway, respond, spec, spec_with};
use crate::raw_client::assert_contains;

/// Parses a header such as `name;desc="...";dur=1.234, ...`. Returns the name and the milliseconds of each entry.
fn parse_durations(header: &str) -> Vec<(String, f64)> {
    let entries = header.split(", ").map(|entry| {
        let (name, rest) = entry.split_once(';').unwrap();
        let (_, duration) = rest.rsplit_once("dur=").unwrap();
        (name.to_owned(), duration.parse().unwrap())
    });
    entries.collect()
}

#[tokio::test]
async fn the_durations_add_up_to_the_total() {
    let gateway = TestGateway::start(spec()).await;
    for version in HTTP_VERSIONS {
        let mut client = gateway.client(version).await;
        let request = client.request_with("POST", "/text", &[("mosec-trace", "1")], body("{}"));
        let (result, ()) = tokio::join!(request, async {
            let (mut request, _credit) = gateway.next_request().await;
            assert!(request.traced);
            let span = Duration::from_millis(3);
            tokio::time::sleep(span * 2).await;
            for stage in [1, 2] {
                let micros = u32::try_from(span.as_micros()).unwrap();
                request.spans.push(Span {
                    kind: SpanKind::Worker,
                    stage: StageIndex(stage),
                    micros,
                });
            }
            respond(request, ErrorCode::Ok, "result");
        });
        let header = result.header("server-timing").unwrap();
        assert_contains(
            header,
            "worker-2;desc=\"Decode_2\";dur=3.000, worker-3;desc=\"Write_3\"",
        );
        let durations = parse_durations(header);
        let names: Vec<_> = durations.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["total", "gateway", "queue-2", "worker-2", "worker-3"]);
        let total = durations[0].1;
        assert!(total >= 6.0, "{header}");
        let sum: f64 = durations[1..].iter().map(|(_, duration)| duration).sum();
        assert!((sum - total).abs() < 0.0005, "{header}");
    }
}

#[tokio::test]
async fn responses_have_no_server_timing_unless_the_client_requests_it() {
    let gateway = TestGateway::start(spec()).await;
    let client = gateway.post(Version::Http1, "{}");
    gateway.respond_to_next(ErrorCode::Ok, "").await;
    assert_eq!(client.await.unwrap().header("server-timing"), None);
}

#[tokio::test]
async fn streams_have_no_server_timing() {
    let streaming = spec_with(|spec| spec.stages[0].streaming = true);
    let gateway = TestGateway::start(streaming).await;
    let mut client = gateway.client(Version::Http1).await;
    let request = client.request_with("POST", "/inference", &[("mosec-trace", "1")], body("{}"));
    let (result, ()) = tokio::join!(request, async {
        let (request, _credit) = gateway.next_request().await;
        assert!(!request.traced);
        assert!(request.spans.is_empty());
        respond(request, ErrorCode::Ok, "");
    });
    assert_eq!(result.status, 200);
    result.assert_header("server-timing", None);
}
