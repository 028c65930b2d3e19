//! The OpenAPI document, the Swagger page, the playground and the health page.

use std::io::Read as _;
use std::sync::Arc;

use mosec_gateway::Config;
use mosec_link::Window;
use mosec_types::ErrorCode;
use mosec_types::spec::PLAYGROUND_PATH;

use crate::client::{HTTP_VERSIONS, Version, body};
use crate::harness::{TestGateway, eventually, key, serving, spec, spec_with};

const DOCUMENT: &str = "/openapi/metadata.json";
const SWAGGER: &str = "/openapi/swagger/";

#[tokio::test]
async fn the_openapi_document_of_a_pipeline_is_served_unchanged_with_an_etag() {
    let text = "{\"openapi\":  \"3.2.0\"}";
    let gateway = TestGateway::start(spec_with(|spec| spec.openapi = Some(text.into()))).await;
    for version in HTTP_VERSIONS {
        let mut client = gateway.client(version).await;
        let document = client.get(DOCUMENT).await;
        document.assert_text(200, text);
        document.assert_header("content-type", Some("application/json"));
        document.assert_header("server", None);
        let tag = document.header("etag").unwrap();
        let unchanged = client.get_with(DOCUMENT, &[("if-none-match", tag)]).await;
        unchanged.assert_text(304, "");
        assert_eq!(unchanged.header("etag"), Some(tag));
        let changed = client.get_with(DOCUMENT, &[("if-none-match", "\"other\"")]).await;
        assert_eq!(changed.text(), text);
        let head = client.request("HEAD", DOCUMENT, body("")).await;
        assert_eq!(head.status, 200);
        assert_eq!(head.text(), "");
        head.assert_header("etag", Some(tag));
    }
}

#[tokio::test]
async fn the_routes_of_a_pipeline_without_an_openapi_document_are_described() {
    let gateway = TestGateway::start(spec()).await;
    let document = gateway.get(Version::Http1, DOCUMENT).await;
    let document: serde_json::Value = serde_json::from_slice(&document.body).unwrap();
    assert_eq!(document["openapi"], "3.1.0");
    let paths: Vec<_> = document["paths"].as_object().unwrap().keys().collect();
    assert_eq!(paths, ["/inference", "/text"]);
}

#[tokio::test]
async fn the_swagger_page_does_not_refer_to_other_files() {
    let gateway = TestGateway::start(spec()).await;
    let mut client = gateway.client(Version::Http1).await;
    let redirect = client.get("/openapi/swagger").await;
    assert_eq!(redirect.status, 307);
    redirect.assert_header("location", Some(SWAGGER));
    assert_eq!(redirect.text(), "");
    let plain = client.get(SWAGGER).await;
    assert_eq!(plain.status, 200);
    plain.assert_header("content-type", Some("text/html"));
    assert!(plain.text().starts_with("<!DOCTYPE html>"));
    for reference in ["<script src=", "<link rel=\"stylesheet\"", "@import "] {
        assert!(!plain.text().contains(reference), "{reference}");
    }
    let compressed = client.get_with(SWAGGER, &[("accept-encoding", "br, gzip")]).await;
    assert_eq!(compressed.header("content-encoding"), Some("gzip"));
    let mut decompressed = String::new();
    flate2::read::GzDecoder::new(&compressed.body[..])
        .read_to_string(&mut decompressed)
        .unwrap();
    assert_eq!(decompressed, plain.text());
    let tag = compressed.header("etag").unwrap();
    let unchanged = client
        .get_with(SWAGGER, &[("accept-encoding", "gzip"), ("if-none-match", tag)])
        .await;
    assert_eq!(unchanged.status, 304);
}

#[tokio::test]
async fn the_playground_is_served_unless_a_route_has_its_path() {
    let gateway = TestGateway::start(spec()).await;
    let redirect = gateway.get(Version::Http1, "/openapi/playground").await;
    redirect.assert_header("location", Some("playground/"));
    let page = gateway.get(Version::Http1, PLAYGROUND_PATH).await;
    page.assert_header("content-type", Some("text/html"));
    page.assert_header("content-security-policy", Some("frame-ancestors 'none'"));

    let gateway = TestGateway::start(spec_with(|spec| spec.routes[0].path = PLAYGROUND_PATH.into())).await;
    let of_route = gateway.get(Version::Http1, PLAYGROUND_PATH).await;
    of_route.assert_header("allow", Some("POST"));
}

#[tokio::test]
async fn a_gateway_is_healthy_after_its_first_topology_until_it_drains() {
    let gateway = TestGateway::with_config(Config::default(), Arc::default()).await;
    for version in HTTP_VERSIONS {
        let unhealthy = gateway.get(version, "/healthz").await;
        let reason = "the gateway has not received the pipelines from the control plane yet\n";
        unhealthy.assert_text(503, reason);
        let mut client = gateway.client(version).await;
        assert_eq!(gateway.post(version, "1").await.unwrap().status, 503);
        // MOSEC's clients check this page, which does not depend on the topology.
        assert_eq!(client.get("/").await.status, 200);
        let head = client.request("HEAD", "/healthz", body("")).await;
        head.assert_text(503, "");
    }
    // The topology of a new cluster equals the placeholder, but now it was received.
    gateway.set_topology(Arc::default());
    eventually("the gateway is healthy", async || {
        gateway.get(Version::Http1, "/healthz").await.text() == "ok\n"
    })
    .await;
    gateway.set_topology(serving(spec()));
    gateway.add_replica(key(1, 0)).await;
    let _running = gateway.post(Version::Http1, "{}");
    let (_request, _credit) = gateway.next_request().await;
    assert_eq!(gateway.get(Version::Http2, "/healthz").await.status, 200);
    gateway.stop.cancel();
    eventually("the health page shows that the gateway drains", async || {
        let response = gateway.get(Version::Http1, "/healthz").await;
        response.status == 503 && response.text().starts_with("the gateway is stopping: ")
    })
    .await;
}

#[tokio::test]
async fn a_gateway_that_starts_with_a_saved_topology_is_healthy() {
    let gateway = TestGateway::start(spec()).await;
    assert_eq!(gateway.get(Version::Http1, "/healthz").await.status, 200);
    // The page only supports GET and HEAD.
    let mut client = gateway.client(Version::Http1).await;
    let rejected = client.post("/healthz", "x").await;
    assert_eq!(rejected.status, 405);
    rejected.assert_header("allow", Some("GET,HEAD"));
}

#[tokio::test]
async fn a_pipeline_can_use_the_path_of_the_health_page() {
    let spec = spec_with(|spec| spec.routes[0].path = "/healthz".into());
    let gateway = TestGateway::start(spec).await;
    for version in HTTP_VERSIONS {
        assert_eq!(gateway.get(version, "/healthz").await.text(), "ok\n");
        let mut client = gateway.client(version).await;
        let worker = gateway.respond_to_next(ErrorCode::Ok, "result");
        let (result, ()) = tokio::join!(client.post("/healthz", "{}"), worker);
        assert_eq!(result.text(), "result", "{version:?}");
    }
}

#[tokio::test]
async fn the_health_page_lists_routes_without_workers_although_the_gateway_is_healthy() {
    let gateway = TestGateway::start(spec()).await;
    let get = async |path: &str| {
        let response = gateway.get(Version::Http1, path).await;
        (response.status.as_u16(), response.text().to_owned())
    };
    let (inference, text) = ("/healthz?route=%2Finference", "/healthz?x=1&route=/text");
    let ok = (200, "ok\n".to_owned());
    for path in [inference, text, "/healthz"] {
        assert_eq!(get(path).await, ok, "{path}");
    }
    let unknown = get("/healthz?route=/none").await;
    assert!(unknown.0 == 404 && unknown.1.contains("\"/none\""), "{unknown:?}");
    // The gateway knows the state of first stages from their nodes, and that of later stages from the control plane.
    gateway.set_window(key(1, 0), Window::default());
    (gateway.set_unready_stages)(vec![key(1, 2)]);
    let lines = [
        "/inference: stage Echo_1 of pipeline echo has no ready worker\n",
        "/text: stage Write_3 of pipeline echo has no ready worker\n",
    ];
    eventually("both routes are listed", async || {
        get("/healthz").await == (200, format!("ok\n{}{}", lines[0], lines[1]))
    })
    .await;
    assert_eq!(get(inference).await, (503, lines[0].into()));
    assert_eq!(get(text).await, (503, lines[1].into()));
    (gateway.set_unready_stages)(vec![]);
    assert_eq!(get(text).await, ok);
}

#[tokio::test]
async fn openapi_pages_only_support_get_and_head() {
    let gateway = TestGateway::start(spec()).await;
    let mut client = gateway.client(Version::Http1).await;
    for path in [DOCUMENT, "/openapi/swagger", SWAGGER] {
        let rejected = client.post(path, "x").await;
        assert_eq!(rejected.status, 405);
        rejected.assert_header("allow", Some("GET,HEAD"));
    }
    for path in ["/openapi", "/openapi/", "/openapi/swagger/x"] {
        assert_eq!(client.get(path).await.status, 404, "{path}");
    }
}
