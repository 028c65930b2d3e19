//! Queued requests: capacity, deadlines, disconnected clients and replaced revisions.

use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::Window;
use mosec_dispatch::retry::FailureCause;
use mosec_types::spec::Delivery;
use mosec_types::topology::Phase;
use mosec_types::{ErrorCode, PipelineSpec, Revision, Topology};
use tokio::io::AsyncWriteExt as _;

use crate::client::{HTTP_VERSIONS, Version};
use crate::harness::{
    ONE_REPLICA, TestGateway, config_with, deployment, eventually, key, payload_text, respond, serving,
    single_request, spec, spec_with, topology, wait_until_cancelled,
};
use crate::raw_client::{connect_and_send, read_until};

#[tokio::test]
async fn a_full_queue_rejects_new_requests_and_processes_the_others() {
    let gateway = TestGateway::start(spec_with(|spec| spec.capacity = 2)).await;
    let running = gateway.post(Version::Http1, "1");
    let (first, credit) = gateway.next_request().await;
    let waiting = [
        gateway.post(Version::Http1, "2"),
        gateway.post(Version::Http2, "2"),
    ];
    gateway.wait_until_queued(2).await;
    for version in HTTP_VERSIONS {
        let rejected = gateway.post(version, "3").await.unwrap();
        rejected.assert_text(429, "too many request: task queue is full");
        rejected.assert_header("content-type", None);
        rejected.assert_header("retry-after", None);
    }
    // Requests rejected because of overload do not count for the rollout of the revision.
    let counted_requests = || (gateway.request_counts)()[0].1.requests;
    assert_eq!(counted_requests(), 0);
    respond(first, ErrorCode::Ok, "1");
    drop(credit);
    assert_eq!(running.await.unwrap().status, 200);
    assert_eq!(counted_requests(), 1);
    for client in waiting {
        let (request, _credit) = gateway.next_request().await;
        assert_eq!(payload_text(&request), "2");
        respond(request, ErrorCode::Ok, "2");
        assert_eq!(client.await.unwrap().status, 200);
    }
}

#[tokio::test]
async fn requests_without_a_ready_replica_are_rejected_with_a_retry_time() {
    let config = config_with(|config| config.replica_grace = Duration::from_millis(50));
    let gateway = TestGateway::with_config(config, serving(spec())).await;
    for version in HTTP_VERSIONS {
        let response = gateway.post(version, "{}").await.unwrap();
        response.assert_text(503, "no ready replica");
        response.assert_header("retry-after", Some("1"));
        response.assert_header("content-type", Some("text/plain; charset=utf-8"));
    }
}

#[tokio::test]
async fn a_request_waits_if_a_replica_was_ready_until_recently() {
    let config = config_with(|config| config.replica_grace = Duration::from_secs(15));
    let gateway = TestGateway::with_config(config, serving(spec())).await;
    gateway.add_replica(key(1, 0)).await;
    gateway.set_window(key(1, 0), Window::default());
    let waiting = gateway.post(Version::Http1, "{}");
    gateway.wait_until_queued(1).await;
    gateway.set_window(key(1, 0), ONE_REPLICA);
    gateway.respond_to_next(ErrorCode::Ok, "1").await;
    assert_eq!(waiting.await.unwrap().text(), "1");
}

#[tokio::test]
async fn requests_fail_at_their_deadline_in_the_queue_and_at_the_worker() {
    let gateway = TestGateway::start(spec_with(|spec| spec.timeout = Duration::from_millis(200))).await;
    for version in HTTP_VERSIONS {
        let running = gateway.post(version, "1");
        let (request, credit) = gateway.next_request().await;
        let waiting = gateway.post(version, "2");
        for client in [running, waiting] {
            let response = client.await.unwrap();
            response.assert_text(408, "inference timeout");
            assert_eq!(response.header("content-type"), None);
        }
        assert!(!request.is_live(tokio::time::Instant::now()));
        respond(request, ErrorCode::Ok, "too late");
        drop(credit);
        gateway.wait_until_queued(0).await;
        assert!(!gateway.has_batch(), "an expired request was sent to the target");
    }
}

#[tokio::test]
async fn requests_of_disconnected_clients_leave_the_queue() {
    let gateway = TestGateway::start(spec()).await;
    for version in HTTP_VERSIONS {
        let running = gateway.post(version, "1");
        let (first, credit) = gateway.next_request().await;
        let disconnecting = gateway.post(version, "2");
        gateway.wait_until_queued(1).await;
        let waiting = gateway.post(version, "3");
        gateway.wait_until_queued(2).await;
        disconnecting.abort();
        gateway.wait_until_in_flight(2).await;

        running.abort();
        wait_until_cancelled(&first).await;
        drop(first);
        drop(credit);
        let (next, _credit) = gateway.next_request().await;
        assert_eq!(payload_text(&next), "3", "{version:?}");
        respond(next, ErrorCode::Ok, "3");
        assert_eq!(waiting.await.unwrap().text(), "3");
        gateway.wait_until_in_flight(0).await;
    }
}

/// Returns a topology in which revision 1 is retiring, and revision 2 accepts requests.
fn with_successor(successor: PipelineSpec) -> Arc<Topology> {
    let retiring = deployment(1, spec(), Phase::Retiring);
    topology(2, vec![retiring, deployment(2, successor, Phase::Serving)])
}

/// Waits until revision 1 rejects requests because another revision has replaced it.
async fn wait_until_replaced(gateway: &TestGateway) {
    let dispatcher = gateway.registry.dispatcher(key(1, 0)).unwrap();
    eventually("revision 1 is replaced", async || {
        dispatcher.check_admission(&Default::default()) == Some(ErrorCode::Draining)
    })
    .await;
}

#[tokio::test]
async fn queued_requests_of_a_replaced_revision_move_to_its_successor() {
    for version in HTTP_VERSIONS {
        let gateway = TestGateway::start(spec()).await;
        let running = gateway.post(version, "1");
        let (first, _credit) = gateway.next_request().await;
        let waiting = [(); 4].map(|()| gateway.post(version, "2"));
        gateway.wait_until_queued(4).await;

        // The successor accepts all of them, although its queue has a capacity of 1.
        gateway.set_window(key(2, 0), ONE_REPLICA);
        let successor = spec_with(|spec| spec.capacity = 1);
        gateway.set_topology(with_successor(successor));
        for client in waiting {
            let batch = gateway.next_batch().await;
            assert_eq!(batch.stage, key(2, 0));
            let (request, _credit) = single_request(batch);
            assert_eq!(payload_text(&request), "2");
            respond(request, ErrorCode::Ok, "from revision 2");
            assert_eq!(client.await.unwrap().text(), "from revision 2");
        }
        // The request that was already running stays with revision 1.
        respond(first, ErrorCode::Ok, "from revision 1");
        assert_eq!(running.await.unwrap().text(), "from revision 1");
        let migrated = gateway
            .metric("mosec_dispatch_migrated_total{pipeline=\"echo\",stage=\"Echo_1\"}")
            .await;
        assert_eq!(migrated, 4.0);
        // Requests count for the revision that responded.
        let counts = (gateway.request_counts)();
        let (_, successor_counts) = counts
            .into_iter()
            .find(|&(revision, _)| revision == Revision(2))
            .unwrap();
        assert_eq!(successor_counts.requests, 4);
    }
}

#[tokio::test]
async fn queued_requests_stay_with_their_revision_if_its_successor_does_not_have_their_path() {
    let gateway = TestGateway::start(spec()).await;
    let running = gateway.post(Version::Http1, "1");
    let (first, credit) = gateway.next_request().await;
    let waiting = gateway.post(Version::Http1, "2");
    gateway.wait_until_queued(1).await;
    let mut successor = spec();
    successor.routes.remove(0);
    gateway.set_topology(with_successor(successor));
    eventually("the path is unknown", async || {
        gateway.post(Version::Http1, "3").await.unwrap().status == 404
    })
    .await;
    respond(first, ErrorCode::Ok, "1");
    drop(credit);
    gateway.respond_to_next(ErrorCode::Ok, "2").await;
    for (client, text) in [(running, "1"), (waiting, "2")] {
        assert_eq!(client.await.unwrap().text(), text);
    }
}

#[tokio::test]
async fn a_request_moves_to_the_successor_if_its_replica_fails_and_retries_are_allowed() {
    for (delivery, status) in [(Delivery::Retry, 200), (Delivery::AtMostOnce, 503)] {
        let gateway = TestGateway::start(spec()).await;
        let running = gateway.post(Version::Http1, "1");
        let batch = gateway.next_batch().await;
        gateway.set_window(key(2, 0), ONE_REPLICA);
        let successor = spec_with(|spec| spec.stages[0].delivery = delivery);
        gateway.set_topology(with_successor(successor));
        wait_until_replaced(&gateway).await;
        gateway.set_window(key(1, 0), Window::default());
        batch.owner.return_credit();
        batch.owner.return_requests(batch.requests, FailureCause::Worker);
        // With `AtMostOnce`, the successor must not process the request, because the failed replica may have done so.
        if delivery == Delivery::Retry {
            let batch = gateway.next_batch().await;
            assert_eq!(batch.stage, key(2, 0));
            let (request, _credit) = single_request(batch);
            assert_eq!(request.losses, 1);
            respond(request, ErrorCode::Ok, "1");
        }
        assert_eq!(running.await.unwrap().status, status);
    }
}

#[tokio::test]
async fn a_request_moves_to_the_successor_if_its_revision_is_replaced_while_its_body_arrives() {
    let gateway = TestGateway::start(spec()).await;
    // This batch stays in flight, so the dispatcher of revision 1 still exists after the revision was replaced.
    let _running = gateway.post(Version::Http1, "1");
    let _batch = gateway.next_batch().await;
    let sent = b"POST /inference HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\n2";
    let mut stream = connect_and_send(&gateway, sent).await;
    gateway.wait_until_in_flight(2).await;
    gateway.set_window(key(2, 0), ONE_REPLICA);
    gateway.set_topology(with_successor(spec()));
    wait_until_replaced(&gateway).await;
    stream.write_all(b"2").await.unwrap();
    let batch = gateway.next_batch().await;
    assert_eq!(batch.stage, key(2, 0));
    respond(single_request(batch).0, ErrorCode::Ok, "22");
    read_until(&mut stream, "\r\n\r\n22").await;
}

#[tokio::test]
async fn the_serving_revision_takes_the_share_of_a_canary_without_a_ready_replica() {
    let silent = Window {
        limit: 0,
        ..ONE_REPLICA
    };
    for lost in [Window::default(), silent] {
        let gateway = TestGateway::with_config(Default::default(), serving(spec())).await;
        gateway.add_replica(key(1, 0)).await;
        let mut revisions = vec![
            deployment(1, spec(), Phase::Serving),
            deployment(2, spec(), Phase::Canary),
        ];
        (revisions[0].weight, revisions[1].weight) = (1, 99);
        gateway.set_topology(topology(2, revisions));
        gateway.add_replica(key(2, 0)).await;
        let expect = async |revision, client: tokio::task::JoinHandle<crate::client::Response>| {
            let batch = gateway.next_batch().await;
            assert_eq!(batch.stage, key(revision, 0));
            respond(single_request(batch).0, ErrorCode::Ok, "1");
            assert_eq!(client.await.unwrap().status, 200);
        };
        let post = || gateway.post(Version::Http1, "1");
        // The first of each 100 requests is the share of the serving revision.
        expect(1, post()).await;
        let (running, batch) = (post(), gateway.next_batch().await);
        assert_eq!(batch.stage, key(2, 0));
        gateway.set_window(key(2, 0), lost);
        batch.owner.return_credit();
        batch.owner.return_requests(batch.requests, FailureCause::Link);
        expect(1, running).await;
        expect(1, post()).await;
        gateway.set_window(key(2, 0), ONE_REPLICA);
        expect(2, post()).await;
    }
}
