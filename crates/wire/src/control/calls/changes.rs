//! Client calls that change running deployments and nodes without creating a revision.

use std::collections::BTreeMap;

use mosec_types::{NodeId, PipelineName, PipelineSpec, Revision};

use crate::control::client::{ControlClient, ControlError, Service};
use crate::control::proto;

impl ControlClient {
    /// Promotes the canary of a pipeline, if `revision` is the one that is being rolled out.
    ///
    /// Like the other methods that change something, returns the topology version that contains the change.
    pub async fn promote(&self, pipeline: &PipelineName, revision: Revision) -> Result<u64, ControlError> {
        let request = proto::PromoteRequest {
            pipeline: pipeline.to_string(),
            revision: Some(revision.0),
            dedup: Some(self.next_dedup()),
            by: String::new(),
        };
        let send = |mut client: Service, request| async move { client.promote(request).await };
        Ok(self.call(request, send).await?.version)
    }

    /// Aborts the rollout of a pipeline, if `revision` is the one that is being rolled out. The previous
    /// revision then serves all requests again.
    pub async fn abort(&self, pipeline: &PipelineName, revision: Revision) -> Result<u64, ControlError> {
        let request = proto::AbortRequest {
            pipeline: pipeline.to_string(),
            revision: Some(revision.0),
            dedup: Some(self.next_dedup()),
            by: String::new(),
        };
        let send = |mut client: Service, request| async move { client.abort(request).await };
        Ok(self.call(request, send).await?.version)
    }

    /// Sets the number of replicas of stages, by their names. Other stages do not change.
    pub async fn scale(
        &self,
        pipeline: &PipelineName,
        replicas: &BTreeMap<String, u32>,
    ) -> Result<u64, ControlError> {
        let request = proto::ScaleRequest {
            pipeline: pipeline.to_string(),
            replicas: replicas.clone(),
            dedup: Some(self.next_dedup()),
            by: String::new(),
        };
        let send = |mut client: Service, request| async move { client.scale(request).await };
        Ok(self.call(request, send).await?.version)
    }

    /// Sets the canary's share of requests in percent, if `revision` is the one that is being rolled out.
    pub async fn set_traffic(
        &self,
        pipeline: &PipelineName,
        revision: Revision,
        weight: u32,
    ) -> Result<u64, ControlError> {
        let request = proto::SetTrafficRequest {
            pipeline: pipeline.to_string(),
            revision: Some(revision.0),
            weight,
            dedup: Some(self.next_dedup()),
            by: String::new(),
        };
        let send = |mut client: Service, request| async move { client.set_traffic(request).await };
        Ok(self.call(request, send).await?.version)
    }

    /// Drains a node or, if `draining` is false, makes it available again. Draining moves its replicas to other nodes.
    pub async fn drain_node(&self, node: &NodeId, draining: bool) -> Result<u64, ControlError> {
        let request = proto::DrainNodeRequest {
            node: node.to_string(),
            draining,
            dedup: Some(self.next_dedup()),
            by: String::new(),
        };
        let send = |mut client: Service, request| async move { client.drain_node(request).await };
        Ok(self.call(request, send).await?.version)
    }

    /// Removes an unreachable node from the cluster.
    pub async fn remove_node(&self, node: &NodeId) -> Result<u64, ControlError> {
        let request = proto::RemoveNodeRequest {
            node: node.to_string(),
            dedup: Some(self.next_dedup()),
            by: String::new(),
        };
        let send = |mut client: Service, request| async move { client.remove_node(request).await };
        Ok(self.call(request, send).await?.version)
    }

    /// Returns where the replicas of a specification would be placed, without deploying it.
    pub async fn plan(&self, spec: &PipelineSpec) -> Result<proto::PlanResponse, ControlError> {
        let request = proto::PlanRequest {
            spec: Some(spec.into()),
        };
        let send = |mut client: Service, request| async move { client.plan(request).await };
        self.call(request, send).await
    }
}
