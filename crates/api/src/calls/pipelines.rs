//! Client calls that deploy and change pipelines.

use std::collections::BTreeMap;
use std::time::Duration;

use mosec_types::spec::DEFAULT_START_TIMEOUT;
use mosec_types::units::to_millis;
use mosec_types::{PipelineName, PipelineSpec, Revision};

use crate::client::{ControlClient, ControlError};
use crate::generated::proto;

impl ControlClient {
    /// Deploys a new revision of a pipeline. Retries after a lost response do not create another revision.
    ///
    /// `healthy_deadline` limits how long the replicas of each rollout step may take to become ready. If it is
    /// `None`, the limit is [`PipelineSpec::step_timeout`].
    pub async fn deploy(
        &self,
        spec: &PipelineSpec,
        healthy_deadline: Option<Duration>,
    ) -> Result<Revision, ControlError> {
        let response = self.deploy_with(spec, healthy_deadline, false).await?;
        Ok(Revision(response.revision))
    }

    /// Like [`Self::deploy`]. With `if_changed`, the leader creates no revision if the newest running one is the same.
    pub async fn deploy_with(
        &self,
        spec: &PipelineSpec,
        healthy_deadline: Option<Duration>,
        if_changed: bool,
    ) -> Result<proto::DeployResponse, ControlError> {
        let request = proto::DeployRequest {
            spec: Some(spec.into()),
            dedup: Some(self.next_dedup()),
            healthy_deadline_ms: to_nonzero_millis(healthy_deadline.unwrap_or_else(|| spec.step_timeout())),
            uses_start_timeout: healthy_deadline.is_none(),
            by: String::new(),
            by_scope: String::new(),
            if_changed,
        };
        self.call(request).await
    }

    /// Deploys the specification of revision `to` again, as a new revision. If `to` is `None`, uses the revision that
    /// served previously.
    pub async fn rollback(
        &self,
        pipeline: &PipelineName,
        to: Option<Revision>,
        healthy_deadline: Option<Duration>,
    ) -> Result<Revision, ControlError> {
        let request = proto::RollbackRequest {
            pipeline: pipeline.to_string(),
            revision: to.map(|revision| revision.0),
            dedup: Some(self.next_dedup()),
            healthy_deadline_ms: to_nonzero_millis(healthy_deadline.unwrap_or(DEFAULT_START_TIMEOUT)),
            uses_start_timeout: healthy_deadline.is_none(),
            by: String::new(),
            by_scope: String::new(),
        };
        Ok(Revision(self.call(request).await?.revision))
    }

    /// Deploys the specification of the serving revision again, with its scale and the newest values of its secrets.
    pub async fn restart(
        &self,
        pipeline: &PipelineName,
        healthy_deadline: Option<Duration>,
        in_place: bool,
    ) -> Result<Revision, ControlError> {
        let request = proto::RestartRequest {
            pipeline: pipeline.to_string(),
            dedup: Some(self.next_dedup()),
            healthy_deadline_ms: healthy_deadline.map_or(0, to_nonzero_millis),
            in_place,
            ..Default::default()
        };
        Ok(Revision(self.call(request).await?.revision))
    }

    /// Returns the revisions of a pipeline, oldest first.
    pub async fn history(&self, pipeline: &PipelineName) -> Result<Vec<proto::RevisionRecord>, ControlError> {
        let request = proto::HistoryRequest {
            pipeline: pipeline.to_string(),
        };
        Ok(self.call(request).await?.revisions)
    }

    /// Returns the recent decisions about the size of a pipeline, oldest first.
    pub async fn scaling_history(
        &self,
        pipeline: &PipelineName,
    ) -> Result<Vec<proto::ScalingDecision>, ControlError> {
        let pipeline = pipeline.to_string();
        Ok(self.call(proto::HistoryRequest { pipeline }).await?.scaling)
    }

    /// Deletes all revisions of a pipeline.
    pub async fn delete(&self, pipeline: &PipelineName) -> Result<(), ControlError> {
        let request = proto::DeleteRequest {
            pipeline: pipeline.to_string(),
            dedup: Some(self.next_dedup()),
            by: String::new(),
        };
        self.call(request).await.map(drop)
    }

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
        Ok(self.call(request).await?.version)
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
        Ok(self.call(request).await?.version)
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
        Ok(self.call(request).await?.version)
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
        Ok(self.call(request).await?.version)
    }

    /// Returns where the replicas of a specification would be placed, without deploying it.
    pub async fn plan(&self, spec: &PipelineSpec) -> Result<proto::PlanResponse, ControlError> {
        let request = proto::PlanRequest {
            spec: Some(spec.into()),
            by_scope: String::new(),
        };
        self.call(request).await
    }
}

/// Converts a deadline to milliseconds. Returns at least 1, because 0 means the control plane's default.
fn to_nonzero_millis(deadline: Duration) -> u64 {
    to_millis(deadline).max(1)
}
