//! Status, headers and body of responses, over HTTP/1.1 and HTTP/2.

use std::time::Duration;

use bytes::Bytes;
use mosec_gateway::Config;
use mosec_types::ErrorCode;
use mosec_types::topology::Phase;
use tokio::io::AsyncReadExt as _;

use crate::client::{HTTP_VERSIONS, Response, body, chunked_body};
use crate::harness::{
    TestGateway, deployment, eventually, key, payload_text, respond, serving, single_request, spec, topology,
    within,
};
use crate::raw_client::{INCOMPLETE_POST, connect_and_send};

const SERVER: &str = concat!("mosec/", env!("CARGO_PKG_VERSION"));

/// Checks an error that has a text. Such responses have a `server` header, and a content type
/// only if MOSEC does not have the error.
fn assert_error(response: &Response, status: u16, text: &str) {
    assert_eq!((response.status.as_u16(), response.text()), (status, text));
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
            let (result, ()) = tokio::join!(client.request("POST", path, body("question")), async {
                let batch = gateway.next_batch().await;
                assert_eq!(batch.stage, key(1, stage));
                let (request, _credit) = single_request(batch);
                assert_eq!(payload_text(&request), "question");
                respond(request, ErrorCode::Ok, "result");
            });
            assert_eq!(
                (result.status.as_u16(), result.text()),
                (200, "result"),
                "{version:?}"
            );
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
            let (result, ()) = tokio::join!(client.request("POST", "/inference", body("{}")), async {
                let (request, _credit) = gateway.next_request().await;
                respond(request, code, text);
            });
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
            let (result, id) = tokio::join!(client.request("POST", "/inference", body("{}")), async {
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
            let page = client.request("GET", path, body("")).await;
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
            assert_eq!(
                (head.status.as_u16(), head.text()),
                (200, ""),
                "{version:?} HEAD {path}"
            );
            let length = head.header("content-length").unwrap().parse::<usize>().unwrap();
            assert!(path == "/metrics" || length == page.body.len());
            assert_eq!(
                (head.header("server"), head.header("content-type")),
                (Some(SERVER), mime)
            );

            let post = client.request("POST", path, body("x")).await;
            assert_eq!((post.status.as_u16(), post.text()), (405, ""));
            assert_eq!(
                (post.header("allow"), post.header("server")),
                (Some("GET,HEAD"), None)
            );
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
            assert_eq!(
                (wrong.status.as_u16(), wrong.text()),
                (405, ""),
                "{version:?} {method}"
            );
            assert_eq!(
                (wrong.header("allow"), wrong.header("server")),
                (Some("POST"), None)
            );
        }
        for path in [
            "/inference/",
            "/inferenc",
            "/Inference",
            "//inference",
            "/metrics/",
            "/favicon.ico",
        ] {
            let unknown = client.request("POST", path, body("{}")).await;
            assert_eq!(
                (unknown.status.as_u16(), unknown.text()),
                (404, ""),
                "{version:?} {path}"
            );
            assert_eq!(
                (unknown.header("server"), unknown.header("content-type")),
                (None, None)
            );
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
            assert_eq!(
                (response.status.as_u16(), response.text()),
                (200, "no data provided"),
                "{version:?}"
            );
            assert_eq!(
                (response.header("content-type"), response.header("server")),
                (None, Some(SERVER))
            );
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
            assert_eq!((result.status.as_u16(), result.text()), (200, ""), "{version:?}");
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
    let config = Config {
        body_timeout: Duration::from_millis(50),
        ..Default::default()
    };
    let gateway = TestGateway::with_config(config, serving(spec())).await;
    let mut stalled = connect_and_send(&gateway, INCOMPLETE_POST).await;
    let mut response = String::new();
    within("end of the connection", stalled.read_to_string(&mut response))
        .await
        .unwrap();
    assert!(response.starts_with("HTTP/1.1 400 Bad Request\r\n"), "{response}");
    assert!(
        response.ends_with("\r\n\r\nrequest body could not be read"),
        "{response}"
    );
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
    let config = Config {
        replica_grace: Duration::from_millis(50),
        ..Default::default()
    };
    let starting = topology(1, vec![deployment(1, spec(), Phase::Starting)]);
    let gateway = TestGateway::with_config(config, starting).await;
    let mut client = gateway.client(HTTP_VERSIONS[0]).await;
    assert_eq!(client.request("POST", "/inference", body("{}")).await.status, 404);

    gateway.set_topology(topology(2, vec![deployment(1, spec(), Phase::Serving)]));
    gateway.add_replica(key(1, 0)).await;
    let (result, ()) = tokio::join!(client.request("POST", "/inference", body("{}")), async {
        let (request, _credit) = gateway.next_request().await;
        respond(request, ErrorCode::Ok, "1");
    });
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
