//! Status, headers and body of responses, over HTTP/1.1 and HTTP/2.

use std::time::Duration;

use bytes::Bytes;
use mosec_types::ErrorCode;
use mosec_types::topology::Phase;
use tokio::io::AsyncReadExt as _;

use crate::client::{HTTP_VERSIONS, Response, body, chunked_body};
use crate::harness::{
    TestGateway, config_with, deployment, eventually, key, payload_text, respond, serving, single_request,
    spec, topology, within,
};
use crate::raw_client::{INCOMPLETE_POST, assert_ends_with, assert_starts_with, connect_and_send};

const SERVER: &str = concat!("mosec/", env!("CARGO_PKG_VERSION"));

/// Checks an error that has a text. Such responses have a `server` header, and a content type
/// only if MOSEC does not have the error.
fn assert_error(response: &Response, status: u16, text: &str) {
    response.assert_text(status, text);
    let is_own = status == 503 && text != "gracefully shutting down" || text.contains("process died");
    assert_eq!(response.header("content-type").is_some(), is_own, "{text}");
    assert_eq!(response.header("server"), Some(SERVER), "{text}");
    assert_eq!(
        response.header("retry-after"),
        (status == 503).then_some("1"),
        "{text}"
    );
}

#[tokio::test]
async fn a_result_has_the_content_type_of_the_last_stage() {
    let gateway = TestGateway::start(spec()).await;
    for version in HTTP_VERSIONS {
        for (path, stage, mime) in [
            ("/inference", 0, "application/json"),
            ("/text?ignored=1", 1, "text/plain"),
        ] {
            let mut client = gateway.client(version).await;
            let (result, ()) = tokio::join!(client.post(path, "question"), async {
                let batch = gateway.next_batch().await;
                assert_eq!(batch.stage, key(1, stage));
                let (request, _credit) = single_request(batch);
                assert_eq!(payload_text(&request), "question");
                respond(request, ErrorCode::Ok, "result");
            });
            result.assert_text(200, "result");
            assert_eq!(result.header("content-type"), Some(mime));
            assert_eq!(result.header("server"), Some(SERVER));
            assert_eq!(result.header("retry-after"), None);
        }
    }
}

#[tokio::test]
async fn errors_of_workers_have_the_status_of_their_code_and_their_own_text() {
    let gateway = TestGateway::start(spec()).await;
    for version in HTTP_VERSIONS {
        let mut client = gateway.client(version).await;
        for (code, status, text) in [
            (ErrorCode::BadRequest, 400, "decoding error: decoding error"),
            (ErrorCode::Validation, 422, "request validation error: 'x'"),
            (ErrorCode::Worker, 500, "internal error: s-msg - line2"),
            (ErrorCode::Inference, 500, "inference internal error"),
            (
                ErrorCode::ForwardTimeout,
                408,
                "mosec timeout error: forward timeout after 0.5s",
            ),
            (
                ErrorCode::WorkerCrashed,
                500,
                "the worker process died while handling this request",
            ),
            (
                ErrorCode::ReplicaLost,
                503,
                "the replica was lost before it answered",
            ),
        ] {
            let worker = gateway.respond_to_next(code, text);
            let (result, ()) = tokio::join!(client.post("/inference", "{}"), worker);
            assert_error(&result, status, text);
        }
    }
}

#[tokio::test]
async fn responses_have_the_id_of_their_request() {
    let gateway = TestGateway::start(spec()).await;
    for version in HTTP_VERSIONS {
        let mut client = gateway.client(version).await;
        for code in [ErrorCode::Ok, ErrorCode::BadRequest, ErrorCode::Inference] {
            let (result, id) = tokio::join!(client.post("/inference", "{}"), async {
                let (request, _credit) = gateway.next_request().await;
                let id = request.id.to_hex();
                respond(request, code, "text");
                id
            });
            assert_eq!(
                result.header("x-request-id"),
                Some(id.as_str()),
                "{version:?} {code}"
            );
        }
    }
}

#[tokio::test]
async fn a_request_that_the_target_drops_fails() {
    let gateway = TestGateway::start(spec()).await;
    let response = gateway.post(HTTP_VERSIONS[0], "{}");
    drop(gateway.next_batch().await);
    assert_error(&response.await.unwrap(), 500, "mosec unknown error");
}

#[tokio::test]
async fn the_home_and_metrics_pages_support_get_and_head() {
    let gateway = TestGateway::start(spec()).await;
    for version in HTTP_VERSIONS {
        let mut client = gateway.client(version).await;
        for (path, mime) in [
            ("/", Some("text/plain; charset=utf-8")),
            ("/metrics", Some("text/plain; version=0.0.4; charset=utf-8")),
        ] {
            let page = client.get(path).await;
            assert_eq!(
                (page.status.as_u16(), page.header("content-type")),
                (200, mime),
                "{version:?} {path}"
            );
            assert_eq!(page.header("server"), Some(SERVER));
            assert!(path == "/metrics" || page.text() == "MOSEC service");
            assert!(
                path == "/" || page.text().contains("\nmosec_service_remaining_task 0\n"),
                "{}",
                page.text()
            );

            let head = client.request("HEAD", path, body("")).await;
            head.assert_text(200, "");
            let length = head.header("content-length").unwrap().parse::<usize>().unwrap();
            assert!(path == "/metrics" || length == page.body.len());
            head.assert_header("server", Some(SERVER));
            head.assert_header("content-type", mime);

            let post = client.post(path, "x").await;
            post.assert_text(405, "");
            post.assert_header("allow", Some("GET,HEAD"));
            post.assert_header("server", None);
        }
    }
}

#[tokio::test]
async fn responses_to_unknown_methods_and_paths_have_no_text_and_no_server_header() {
    let gateway = TestGateway::start(spec()).await;
    for version in HTTP_VERSIONS {
        let mut client = gateway.client(version).await;
        for method in ["GET", "HEAD", "PUT", "DELETE"] {
            let wrong = client.request(method, "/inference", body("")).await;
            wrong.assert_text(405, "");
            wrong.assert_header("allow", Some("POST"));
            wrong.assert_header("server", None);
        }
        for path in [
            "/inference/",
            "/inferenc",
            "/Inference",
            "//inference",
            "/metrics/",
            "/favicon.ico",
        ] {
            let unknown = client.post(path, "{}").await;
            unknown.assert_text(404, "");
            unknown.assert_header("server", None);
            unknown.assert_header("content-type", None);
        }
    }
    assert!(!gateway.has_batch());
}

#[tokio::test]
async fn requests_with_an_empty_body_do_not_reach_a_worker() {
    let gateway = TestGateway::start(spec()).await;
    for version in HTTP_VERSIONS {
        let mut client = gateway.client(version).await;
        for empty in [body(""), chunked_body([])] {
            let response = client.request("POST", "/inference", empty).await;
            response.assert_text(200, "no data provided");
            response.assert_header("content-type", None);
            response.assert_header("server", Some(SERVER));
        }
    }
    assert!(!gateway.has_batch());
}

#[tokio::test]
async fn a_body_above_the_limit_is_rejected() {
    let gateway = TestGateway::start(spec()).await;
    let half = Bytes::from(vec![b'x'; 512]);
    for version in HTTP_VERSIONS {
        for allowed in [body(vec![b'x'; 1024]), chunked_body([half.clone(), half.clone()])] {
            let mut client = gateway.client(version).await;
            let (result, ()) = tokio::join!(client.request("POST", "/inference", allowed), async {
                let (request, _credit) = gateway.next_request().await;
                assert_eq!(request.payload.len(), 1024);
                respond(request, ErrorCode::Ok, "");
            });
            result.assert_text(200, "");
        }
        let one_byte = Bytes::from_static(b"x");
        for too_large in [
            body(vec![b'x'; 1025]),
            chunked_body([half.clone(), half.clone(), one_byte]),
            body(vec![b'x'; 1 << 18]),
        ] {
            let mut client = gateway.client(version).await;
            let response = client.request("POST", "/inference", too_large).await;
            assert_error(&response, 413, "request body is too large");
        }
    }
    assert!(!gateway.has_batch());
}

#[tokio::test]
async fn a_body_that_does_not_arrive_in_time_is_an_error() {
    let config = config_with(|config| config.body_timeout = Duration::from_millis(50));
    let gateway = TestGateway::with_config(config, serving(spec())).await;
    let mut stalled = connect_and_send(&gateway, INCOMPLETE_POST).await;
    let mut response = String::new();
    within("end of the connection", stalled.read_to_string(&mut response))
        .await
        .unwrap();
    assert_starts_with(&response, "HTTP/1.1 400 Bad Request\r\n");
    assert_ends_with(&response, "\r\n\r\nrequest body could not be read");
}

#[tokio::test]
async fn a_request_is_not_in_flight_after_its_client_disconnects_during_the_body() {
    let gateway = TestGateway::start(spec()).await;
    let stream = connect_and_send(&gateway, INCOMPLETE_POST).await;
    gateway.wait_until_in_flight(1).await;
    drop(stream);
    gateway.wait_until_in_flight(0).await;
    assert!(!gateway.has_batch());
}

#[tokio::test]
async fn routes_change_with_the_topology() {
    let config = config_with(|config| config.replica_grace = Duration::from_millis(50));
    let starting = topology(1, vec![deployment(1, spec(), Phase::Starting)]);
    let gateway = TestGateway::with_config(config, starting).await;
    let mut client = gateway.client(HTTP_VERSIONS[0]).await;
    assert_eq!(client.post("/inference", "{}").await.status, 404);

    gateway.set_topology(topology(2, vec![deployment(1, spec(), Phase::Serving)]));
    gateway.add_replica(key(1, 0)).await;
    let worker = gateway.respond_to_next(ErrorCode::Ok, "1");
    let (result, ()) = tokio::join!(client.post("/inference", "{}"), worker);
    assert_eq!(result.text(), "1");

    let in_flight = gateway.post(HTTP_VERSIONS[0], "{}");
    let (request, _credit) = gateway.next_request().await;
    gateway.set_topology(topology(3, Vec::new()));
    eventually("the route was removed", async || {
        gateway.get(HTTP_VERSIONS[1], "/inference").await.status == 404
    })
    .await;
    respond(request, ErrorCode::Ok, "late");
    assert_eq!(
        in_flight.await.unwrap().text(),
        "late",
        "requests of a removed revision finish"
    );
}
