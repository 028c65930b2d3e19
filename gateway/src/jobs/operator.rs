//! Fetches the operations of `mosectl jobs` from the control plane, and runs them in the store (ADR 83).

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use mosec_api::{ControlClient, proto};
use mosec_jobs::operate::{Answer, Operation, UserLimits};

use crate::job_store::JobStore;
use crate::shared::Shared;

/// Runs until it is dropped, unless the gateway has no store.
pub(crate) async fn serve_operators(shared: Arc<Shared>, control: ControlClient) {
    let Some(store) = &shared.job_store else {
        return;
    };
    let mut request = proto::NextJobTaskRequest::default();
    loop {
        match control.next_job_task(std::mem::take(&mut request)).await {
            Ok(Some(task)) => {
                let result = run(store, &task).await;
                request.done = task.id;
                request.result = Some(result.unwrap_or_else(|error| proto::JobsResponse {
                    error: Some(format!("{error:#}")),
                    ..Default::default()
                }));
            }
            Ok(None) => {}
            Err(error) => error.pause_polling().await,
        }
    }
}

async fn run(store: &JobStore, task: &proto::JobTask) -> anyhow::Result<proto::JobsResponse> {
    let (operation, access) = parse(task)?;
    let mut answer = if store.exists() {
        store.get().await?.operate(&operation, &access).await?
    } else {
        Answer::default()
    };
    answer.max_bytes = answer.bytes.and(Some(store.max_bytes));
    if answer.changed > 0 {
        tracing::info!(
            by = task.changed_by,
            operation = task.operation,
            count = answer.changed,
            "an operator changed jobs"
        );
    }
    Ok(proto::JobsResponse {
        answer: serde_json::to_string(&answer)?,
        error: None,
        change: (answer.changed > 0).then(|| operation.describe(&access)),
    })
}

fn parse(task: &proto::JobTask) -> anyhow::Result<(Operation, UserLimits)> {
    let operation: Operation = serde_json::from_str(&task.operation)
        .context("the gateway does not know this operation: upgrade it")?;
    ensure!(
        task.changed_by.is_some() || !operation.action.is_change(),
        "ReadJobs cannot change jobs: call ChangeJobs"
    );
    let scope = (!task.scope.is_empty()).then(|| task.scope.parse());
    let access = UserLimits {
        scope: scope
            .transpose()
            .map_err(|error: String| anyhow::anyhow!(error))?,
        shortens_ids: task.shortens_ids,
    };
    Ok((operation, access))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_needs_its_own_call_and_known_conditions() {
        let is_accepted = |action, filter, by: Option<&str>| {
            let task = proto::JobTask {
                operation: format!(
                    r#"{{"action": "{action}", "kind": "job", "filter": {filter}, "limit": 1}}"#
                ),
                changed_by: by.map(Into::into),
                ..Default::default()
            };
            parse(&task).is_ok()
        };
        assert!(is_accepted("list", "{}", None));
        for action in ["cancel", "retry", "delete"] {
            assert!(is_accepted(action, "{}", Some("ann")) && !is_accepted(action, "{}", None));
            assert!(!is_accepted(action, r#"{"later": 1}"#, Some("ann")));
        }
    }
}
