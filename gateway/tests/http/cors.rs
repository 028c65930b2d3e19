//! Requests of web pages from other origins.

use mosec_types::ErrorCode;

use crate::client::{HTTP_VERSIONS, Version, body};
use crate::harness::{TestGateway, respond, spec, spec_with};
use crate::raw_client::{assert_contains, connect_and_send, read_until};

const FLAGS: &[&str] = &["--cors-origins=http://other,https://app"];
const ALLOW_ORIGIN: &str = "access-control-allow-origin";

fn preflight(origin: &str) -> [(&str, &str); 3] {
    [
        ("origin", origin),
        ("access-control-request-method", "POST"),
        ("access-control-request-headers", "authorization,content-type"),
    ]
}

#[tokio::test]
async fn the_gateway_responds_to_preflights() {
    let gateway = TestGateway::with_flags(FLAGS, spec()).await;
    for version in HTTP_VERSIONS {
        let mut client = gateway.client(version).await;
        let mut send = async |headers: &[(&str, &str)]| {
            client
                .request_with("OPTIONS", "/inference", headers, body(""))
                .await
        };
        let allowed = send(&preflight("https://app")).await;
        assert_eq!(allowed.status, 204);
        for (name, value) in [
            (ALLOW_ORIGIN, "https://app"),
            ("access-control-allow-methods", "POST"),
            ("access-control-allow-headers", "authorization,content-type"),
            ("access-control-allow-credentials", "true"),
            ("vary", "origin"),
        ] {
            assert_eq!(allowed.header(name), Some(value), "{name}");
        }
        let denied = send(&preflight("https://app.evil")).await;
        assert_eq!((denied.status.as_u16(), denied.header(ALLOW_ORIGIN)), (403, None));
        let ordinary = send(&[("origin", "https://app")]).await;
        assert_eq!(ordinary.status, 405, "this is not a preflight");
    }
}

#[tokio::test]
async fn pages_can_read_results_errors_and_streams() {
    let spec = spec_with(|spec| spec.stages[2].streaming = true);
    let gateway = TestGateway::with_flags(FLAGS, spec).await;
    for (path, length, code, status) in [
        ("/inference", 2, Some(ErrorCode::Ok), 200),
        ("/inference", 2, Some(ErrorCode::Validation), 422),
        ("/inference", 2000, None, 413),
        ("/missing", 2, None, 404),
        ("/text", 2, None, 200),
    ] {
        let payload = "1".repeat(length);
        let request = format!(
            "POST {path} HTTP/1.1\r\nhost: x\r\norigin: https://app\r\ncontent-length: {length}\r\n\r\n{payload}"
        );
        let mut client = connect_and_send(&gateway, request.as_bytes()).await;
        if let Some(code) = code {
            respond(gateway.next_request().await.0, code, "text");
        }
        let head = read_until(&mut client, "\r\n\r\n").await;
        assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{head}");
        assert_contains(&head, "access-control-allow-origin: https://app\r\n");
        assert_contains(&head, "access-control-expose-headers: x-request-id,");
    }
}

#[tokio::test]
async fn without_the_flag_nothing_is_added() {
    let gateway = TestGateway::start(spec()).await;
    let mut client = gateway.client(Version::Http1).await;
    let headers = preflight("https://app");
    let response = client
        .request_with("OPTIONS", "/inference", &headers, body(""))
        .await;
    assert_eq!(response.status, 405);
    response.assert_header(ALLOW_ORIGIN, None);
    response.assert_header("vary", None);
}
