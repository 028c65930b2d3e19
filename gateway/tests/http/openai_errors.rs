//! Errors for `openai` clients: their format, and whether the client may repeat the request.

use mosec_types::ErrorCode;
use mosec_types::spec::Delivery;
use serde_json::{Value, json};

use crate::client::{HTTP_VERSIONS, Response, Version, body};
use crate::harness::{TestGateway, spec, spec_with};

const OPENAI: &[(&str, &str)] = &[("user-agent", "OpenAI/Python 2.0.0")];

fn error_of(response: &Response) -> Value {
    assert_eq!(response.header("content-type"), Some("application/json"));
    serde_json::from_slice::<Value>(&response.body).unwrap()["error"].take()
}

/// Returns the response to a request that its stage ends with `code`.
async fn fail(gateway: &TestGateway, path: &str, code: ErrorCode) -> Response {
    let mut client = gateway.client(Version::Http1).await;
    let stage = gateway.respond_to_next(code, "a \"text\"");
    let response = client.request_with("POST", path, OPENAI, body("{}"));
    tokio::join!(response, stage).0
}

#[tokio::test]
async fn errors_of_the_gateway_have_a_message_in_both_http_versions() {
    let gateway = TestGateway::start(spec()).await;
    for version in HTTP_VERSIONS {
        let mut client = gateway.client(version).await;
        for (method, path, bytes, code, message) in [
            (
                "POST",
                "/v1/a",
                0,
                "unknown_route",
                "no route has the path /v1/a: check the base URL",
            ),
            (
                "GET",
                "/text",
                0,
                "method_not_allowed",
                "/text does not accept GET: use POST",
            ),
            (
                "PUT",
                "/metrics",
                0,
                "method_not_allowed",
                "/metrics does not accept PUT: use GET or HEAD",
            ),
            (
                "POST",
                "/text",
                1025,
                "body_too_large",
                "request body is too large: the limit is 1024 bytes",
            ),
        ] {
            let response = client
                .request_with(method, path, OPENAI, body(vec![b'x'; bytes]))
                .await;
            let expected =
                json!({"message": message, "type": "invalid_request_error", "param": null, "code": code});
            assert_eq!(error_of(&response), expected);
        }
        let head = client.request_with("HEAD", "/text", OPENAI, body("")).await;
        head.assert_text(405, "");
    }
}

#[tokio::test]
async fn clients_must_not_repeat_slow_or_at_most_once_work() {
    let mut at_most_once = spec();
    for stage in &mut at_most_once.stages[..2] {
        stage.delivery = Delivery::AtMostOnce;
    }
    let (plain, at_most_once) = (
        TestGateway::start(spec()).await,
        TestGateway::start(at_most_once).await,
    );
    // The routes: an ordinary one, one with only an at-most-once stage, and one with a later stage.
    let routes = [
        (&plain, "/text"),
        (&at_most_once, "/inference"),
        (&at_most_once, "/text"),
    ];
    for (code, may_retry) in [
        (ErrorCode::ForwardTimeout, [false, false, false]),
        (ErrorCode::DeadlineExceeded, [false, false, false]),
        (ErrorCode::WorkerCrashed, [false, false, false]),
        (ErrorCode::Worker, [true, false, false]),
        (ErrorCode::Inference, [false, false, false]),
        (ErrorCode::ReplicaLost, [false, false, false]),
        (ErrorCode::ArenaFull, [true, false, false]),
        (ErrorCode::NoReplica, [true, true, false]),
        (ErrorCode::QueueFull, [true, true, false]),
    ] {
        for ((gateway, path), may_retry) in routes.into_iter().zip(may_retry) {
            let response = fail(gateway, path, code).await;
            let error = error_of(&response);
            assert_eq!(
                (&error["code"], &error["message"]),
                (&json!(code.name()), &json!("a \"text\""))
            );
            assert_eq!(response.status.as_u16(), code.http_status());
            assert_eq!(response.header("retry-after").is_some(), code.is_retryable());
            assert_eq!(
                response.header("x-should-retry"),
                (!may_retry).then_some("false"),
                "{code} {path}"
            );
        }
    }
}

#[tokio::test]
async fn clients_may_repeat_a_request_after_an_exception_that_another_one_may_have_caused() {
    let gateway = TestGateway::start(spec_with(|spec| spec.stages[2].max_batch_size = 8)).await;
    let response = fail(&gateway, "/text", ErrorCode::Inference).await;
    response.assert_header("x-should-retry", None);
}
