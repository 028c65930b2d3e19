//! Responses whose status and headers a worker chooses, and routes with other methods than POST.

use mosec_types::{ErrorCode, Revision};

use crate::client::{HTTP_VERSIONS, Version, body};
use crate::harness::{TestGateway, payload_text, respond, spec, spec_with};

#[tokio::test]
async fn the_gateway_decides_how_the_response_of_a_worker_is_sent() {
    let gateway = TestGateway::start(spec()).await;
    for version in HTTP_VERSIONS {
        let client = gateway.post(version, "{}");
        let (request, _credit) = gateway.next_request().await;
        let payload = "201\nx-a:b\ncontent-length:1\ntransfer-encoding:chunked\nconnection:close\n\nbody";
        respond(request, ErrorCode::Response, payload);
        let response = client.await.unwrap();
        response.assert_text(201, "body");
        let headers = ["x-a", "content-length", "transfer-encoding", "connection"];
        let headers = headers.map(|name| response.header(name));
        assert_eq!(headers, [Some("b"), Some("4"), None, None], "{version:?}");
    }
}

#[tokio::test]
async fn rollouts_count_responses_of_workers_by_their_status() {
    let gateway = TestGateway::start(spec()).await;
    for (payload, status, requests, errors) in [
        ("302\n\n", 302, 1, 0),
        ("401\n\n", 401, 2, 0),
        ("429\n\n", 429, 2, 0),
        ("503\n\n", 503, 3, 1),
        ("101\n\n", 500, 4, 2),
        ("no head", 500, 5, 3),
    ] {
        let client = gateway.post(Version::Http1, "{}");
        gateway.respond_to_next(ErrorCode::Response, payload).await;
        assert_eq!(client.await.unwrap().status, status, "{payload:?}");
        let (revision, counts) = (gateway.request_counts)().remove(0);
        assert_eq!(
            (revision, counts.requests, counts.errors),
            (Revision(1), requests, errors),
            "{payload:?}"
        );
    }
}

#[tokio::test]
async fn get_and_head_reach_the_worker_without_a_body() {
    let spec = spec_with(|spec| spec.routes[0].methods = vec!["GET".into()]);
    let gateway = TestGateway::start(spec).await;
    for version in HTTP_VERSIONS {
        let mut client = gateway.client(version).await;
        for (method, expected) in [("HEAD", ""), ("GET", "page")] {
            let (response, ()) = tokio::join!(client.request(method, "/inference?a=b", body("")), async {
                let (request, _credit) = gateway.next_request().await;
                assert_eq!(request.headers, "@method:GET\n@query:a=b\n");
                assert_eq!(payload_text(&request), "");
                respond(request, ErrorCode::Ok, "page");
            });
            assert_eq!(response.text(), expected, "{version:?}");
            assert_eq!(response.header("content-length"), Some("4"), "{version:?}");
        }
        let response = client.post("/inference", "").await;
        assert_eq!(response.status, 405);
        assert_eq!(response.header("allow"), Some("GET,HEAD"));
    }
}
