//! Remedies for common mistakes. The bodies stay those of MOSEC.

use mosec_types::ErrorCode;
use mosec_types::spec::Delivery::{AtMostOnce, Retry};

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

#[tokio::test]
async fn other_apis_for_chats_lead_to_chat_completions() {
    let gateway = TestGateway::start(spec_with(|spec| {
        spec.routes[1].path = "/a/v1/chat/completions".into()
    }))
    .await;
    let mut client = gateway.client(Version::Http1).await;
    for (path, expected) in [
        ("/a/v1/responses", "set_default_openai_api('chat_completions')"),
        ("/a/v1/completions", "completions: use chat completions"),
        ("/a/v1/messages", "messages: use a client for OpenAI"),
        ("/b/v1/responses", "check the base URL"),
    ] {
        let agents_sdk = [
            ("user-agent", "Agents/Python 0.30"),
            ("x-stainless-lang", "python"),
        ];
        assert_contains(
            client
                .request_with("POST", path, &agents_sdk, body(""))
                .await
                .text(),
            expected,
        );
    }
}

#[tokio::test]
async fn a_timeout_makes_no_client_repeat_an_at_most_once_request() {
    let code = ErrorCode::ForwardTimeout;
    for (delivery, agent, other, status, delay) in [
        (AtMostOnce, "Mozilla/5.0 Chrome/140", "accept-language", 504, None),
        (AtMostOnce, "Mozilla/5.0 PowerShell/7", "accept", 408, None),
        (AtMostOnce, "node", "accept-language", 408, None),
        (AtMostOnce, "okhttp/4.12.0", "accept", 408, Some("1")),
        (Retry, "Mozilla/5.0 Chrome/140", "accept-language", 408, None),
        (Retry, "okhttp/4.12.0", "accept", 408, None),
    ] {
        let gateway = TestGateway::start(spec_with(|spec| spec.stages[0].delivery = delivery)).await;
        let mut client = gateway.client(Version::Http1).await;
        let headers = [("user-agent", agent), (other, "*")];
        let request = client.request_with("POST", "/inference", &headers, body("1"));
        let (response, _) = tokio::join!(request, gateway.respond_to_next(code, code.text()));
        response.assert_text(status, code.text());
        assert_eq!(response.header("retry-after"), delay);
    }
}
