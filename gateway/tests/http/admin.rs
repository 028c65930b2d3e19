//! The separate port for metrics and health checks.

use mosec_types::ErrorCode;

use crate::client::{Client, Version};
use crate::harness::{TestGateway, eventually, respond, spec, wait_until_stopped, within};

const FLAGS: &[&str] = &["--admin=127.0.0.1:0"];

#[tokio::test]
async fn each_page_is_on_exactly_one_port() {
    let gateway = TestGateway::with_flags(FLAGS, spec()).await;
    let mut public = gateway.client(Version::Http1).await;
    let mut admin = Client::connect(gateway.admin.unwrap(), Version::Http1).await;
    for (path, on_public, on_admin) in [
        ("/", 404, 200),
        ("/metrics", 404, 200),
        ("/healthz", 404, 200),
        ("/healthz?route=/inference", 404, 200),
        ("/openapi/metadata.json", 200, 404),
        ("/inference", 405, 404),
    ] {
        assert_eq!(public.get(path).await.status, on_public, "{path}");
        assert_eq!(admin.get(path).await.status, on_admin, "{path}");
    }
}

#[tokio::test]
async fn the_admin_port_reports_a_drain_and_closes_with_the_gateway() {
    let gateway = TestGateway::with_flags(FLAGS, spec()).await;
    let address = gateway.admin.unwrap();
    let response = gateway.post(Version::Http1, "1");
    let (request, _credit) = gateway.next_request().await;
    gateway.stop.cancel();
    eventually("the health check fails", async || {
        let mut admin = Client::connect(address, Version::Http1).await;
        admin.get("/healthz").await.status == 503
    })
    .await;
    let mut idle = Client::connect(address, Version::Http1).await;
    respond(request, ErrorCode::Ok, "1");
    assert_eq!(response.await.unwrap().status, 200);
    wait_until_stopped(gateway.running).await;
    within("end of the connection", idle.wait_until_closed()).await;
}
