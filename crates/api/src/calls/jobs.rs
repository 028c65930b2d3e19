//! Operations on the job store, which the leader passes to a gateway.

use std::time::Duration;

use crate::client::{ControlClient, ControlError};
use crate::generated::proto;

/// Longer than members wait for the leader, and the leader for a gateway.
const TIMEOUT: Duration = Duration::from_secs(20);

impl ControlClient {
    pub async fn operate_jobs(
        &self,
        operation: String,
        is_change: bool,
    ) -> Result<proto::JobsResponse, ControlError> {
        // Finds a member that responds, within the usual time limits.
        self.call(proto::WhoAmIRequest::default()).await?;
        if is_change {
            let request = proto::ChangeJobsRequest {
                operation,
                ..Default::default()
            };
            return self.call_within((TIMEOUT, TIMEOUT), request).await;
        }
        let request = proto::ReadJobsRequest {
            operation,
            ..Default::default()
        };
        self.call_within((TIMEOUT, TIMEOUT), request).await
    }

    /// Delivers the result of a gateway's previous task, and waits a moment for the next one.
    pub async fn next_job_task(
        &self,
        request: proto::NextJobTaskRequest,
    ) -> Result<Option<proto::JobTask>, ControlError> {
        Ok(self.call(request).await?.task)
    }
}
