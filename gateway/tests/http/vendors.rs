//! Errors and lists of models for the clients of Anthropic and Cohere, and models outside `/v1`.

use serde_json::{Value, json};

use crate::client::{Version, body};
use crate::harness::{TestGateway, spec_with};

const ANTHROPIC: (&str, &str) = ("anthropic-version", "2023-06-01");
const COHERE: (&str, &str) = ("x-fern-sdk-name", "cohere");
const OPENAI: (&str, &str) = ("x-stainless-lang", "python");

#[tokio::test]
async fn each_client_finds_its_fields() {
    let gateway = TestGateway::start(spec_with(|spec| {
        for (route, (path, model)) in spec
            .routes
            .iter_mut()
            .zip([("/healthz", "a"), ("/team/v1/rerank", "b")])
        {
            (route.path, route.models) = (path.into(), vec![model.into()]);
        }
    }))
    .await;
    let mut client = gateway.client(Version::Http1).await;
    assert_eq!(client.get("/healthz").await.status, 200);
    for (header, path, field, expected) in [
        (ANTHROPIC, "/v1/models", "/has_more", json!(false)),
        (ANTHROPIC, "/v1/models/a", "/display_name", json!("a")),
        (ANTHROPIC, "/v1/models/c", "/type", json!("error")),
        (ANTHROPIC, "/v1/models/c", "/error/type", json!("not_found_error")),
        (COHERE, "/v1/models", "/models/1/name", json!("b")),
        (
            COHERE,
            "/x",
            "/message",
            json!("no route has the path /x: check the base URL"),
        ),
        (
            OPENAI,
            "/team/v1/models",
            "/data",
            json!([{"id": "b", "object": "model", "created": 0, "owned_by": "mosec"}]),
        ),
        (OPENAI, "/other/v1/models", "/error/code", json!("unknown_route")),
    ] {
        let response = client.request_with("GET", path, &[header], body("")).await;
        let document: Value = serde_json::from_slice(&response.body).unwrap();
        assert_eq!(document.pointer(field), Some(&expected), "{path}: {document}");
        let has_id = header == ANTHROPIC && response.status == 404;
        assert_eq!(response.header("request-id").is_some(), has_id, "{path}");
    }
}
