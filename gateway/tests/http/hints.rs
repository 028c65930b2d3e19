//! Remedies for common mistakes. The bodies stay those of MOSEC.

use mosec_types::ErrorCode;

use crate::client::{Version, body};
use crate::harness::{TestGateway, spec, spec_with};
use crate::raw_client::assert_contains;

#[tokio::test]
async fn a_wrong_path_leads_to_the_right_one() {
    let gateway = TestGateway::start(spec_with(|spec| spec.routes[1].path = "/v1/embeddings".into())).await;
    let mut client = gateway.client(Version::Http1).await;
    for (path, expected) in [
        ("/docs", "page is at /openapi/swagger/"),
        ("/openapi.json", "at /openapi/metadata.json"),
        ("/health", "at /healthz"),
        ("/metrics/", "at /metrics"),
        ("/inference/", "use /inference"),
        ("//Inference", "use /inference"),
        ("/predict", "route is /inference"),
        ("/embeddings", "add /v1 to the base URL"),
        ("/v1/v1/messages", "remove /v1 from its base URL"),
        ("/v1/models", "no route has `models`"),
        ("/other", "list the routes"),
    ] {
        let response = client.get(path).await;
        response.assert_text(404, "");
        assert_contains(response.header("mosec-hint").unwrap(), expected);
        let browser = [("accept", "text/html,application/xhtml+xml,*/*;q=0.8")];
        assert_contains(
            client.request_with("GET", path, &browser, body("")).await.text(),
            expected,
        );
    }
}

#[tokio::test]
async fn an_exceeded_limit_is_named_with_its_setting() {
    let gateway = TestGateway::start(spec()).await;
    let mut client = gateway.client(Version::Http1).await;
    let response = client.request("POST", "/inference", body(vec![b'x'; 1025])).await;
    response.assert_text(413, "request body is too large");
    assert_contains(
        response.header("mosec-hint").unwrap(),
        "1024 bytes: raise --max-request-size",
    );
    for (code, expected) in [
        (
            ErrorCode::DeadlineExceeded,
            "20s, including the time in queues: raise --timeout",
        ),
        (ErrorCode::ForwardTimeout, "20s: raise `timeout` of the stage"),
        (ErrorCode::QueueFull, "raise --capacity"),
    ] {
        let response = gateway.post(Version::Http1, "1");
        gateway.respond_to_next(code, code.text()).await;
        let response = response.await.unwrap();
        response.assert_text(code.http_status(), code.text());
        assert_contains(response.header("mosec-hint").unwrap(), expected);
    }
}
