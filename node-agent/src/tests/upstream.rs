//! A dispatcher that sends batches to agents over links, like a gateway.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mosec_dispatch::{Connect, DispatchMetrics, Links, Registry, StageConfig};
use mosec_link::LinkError;
use mosec_link::transport::{Connection, in_memory};
use mosec_types::topology::Node;
use mosec_types::{ErrorCode, NodeId};
use tokio_util::sync::CancellationToken;

use super::harness::{TIMEOUT, TestNode, key, node_entry, request, topology, wait_for_batch, within};
use crate::agent::Agent;
use crate::pool::credit_windows::Upstream;
use crate::upstream::server::serve_link;

/// Agents by the names of their nodes.
struct Agents(HashMap<NodeId, Agent>);

impl Connect for Agents {
    fn connect(&self, node: Node) -> BoxFuture<'_, Result<Connection, LinkError>> {
        let (connection, served) = in_memory("gateway/a".parse().unwrap(), "agent/b".parse().unwrap());
        let agent = self.0[&node.id].clone();
        tokio::spawn(serve_link(
            agent,
            served,
            Upstream::Gateway,
            CancellationToken::new(),
        ));
        Box::pin(std::future::ready(Ok(connection)))
    }
}

#[tokio::test(start_paused = true)]
async fn attempts_limit_the_retries_on_all_nodes_together() {
    let mut topology = topology(1, 16);
    Arc::make_mut(&mut topology.deployments[0].spec).stages[0].attempts = 3;
    let (first_node, second_node) = (TestNode::new(), TestNode::new());
    let pools = [&first_node, &second_node].map(|node| node.pool_of(&topology, key(1, 0)));
    let nodes = ["first", "second"].map(node_entry);
    let agents = [&first_node, &second_node].map(|node| node.agent.clone());
    let agents = nodes.iter().map(|node| node.id.clone()).zip(agents).collect();
    let metrics = DispatchMetrics::new(&mosec_telemetry::MetricsRegistry::default()).unwrap();
    let registry = Registry::new(metrics);
    let config = StageConfig::of(&topology.deployments[0].spec, key(1, 0), TIMEOUT).unwrap();
    let dispatcher = registry.ensure(config);
    let mut links = Links::new(Arc::new(Agents(agents)), registry);

    let first = first_node.add_worker(&pools[0]);
    links.set_nodes([nodes[0].clone()]);
    let (request, outcome) = request(0, Bytes::from_static(b"a"));
    dispatcher.submit(request);
    wait_for_batch(&first).await;
    // The agent retries the request once.
    let second = first_node.add_worker(&pools[0]);
    first.kill();
    wait_for_batch(&second).await;
    // Then its upstream retries it on another node.
    let third = second_node.add_worker(&pools[1]);
    links.set_nodes(nodes);
    second.kill();
    wait_for_batch(&third).await;
    third.kill();
    let outcome = within("response", outcome).await.unwrap();
    assert_eq!(outcome.code, ErrorCode::WorkerCrashed);
}
