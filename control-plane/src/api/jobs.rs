//! Passes the operations of `mosectl jobs` to a gateway, because only gateways reach the store (ADR 83).

use std::sync::Arc;
use std::time::{Duration, Instant};

use mosec_api::{Call, proto};
use mosec_scheduler::reports::jobs::JobProblem;
use mosec_scheduler::state::Command;
use mosec_tls::Role;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::forward::{Failure, set_user};
use super::{Api, origin};
use crate::access;

/// Longer than a gateway waits for its store, because its error says more.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// Each command and each view of a console has one or two.
const MAX_OPEN_TASKS: usize = 64;
/// Equal changes within this time share an entry of the audit trail, because a command may have thousands of steps.
const AUDIT_INTERVAL_MS: u64 = 60_000;

type Reply = Result<Response<proto::JobsResponse>, Status>;

/// The tasks whose users wait for an answer.
#[derive(Clone, Default)]
pub(crate) struct JobTasks {
    open: Arc<Mutex<Vec<Open>>>,
    added: Arc<Notify>,
}

struct Open {
    id: u64,
    /// `None` after a gateway has taken it.
    task: Option<proto::JobTask>,
    reply: oneshot::Sender<proto::JobsResponse>,
}

pub(super) async fn read(api: &Api, mut request: Request<proto::ReadJobsRequest>) -> Reply {
    set_user(&mut request);
    let is_viewer = access::caller(&request)
        .peer()
        .is_some_and(|peer| peer.role == Role::Viewer);
    let message = request.get_mut();
    message.shortens_ids |= is_viewer;
    let task = proto::JobTask {
        operation: message.operation.clone(),
        scope: message.by_scope.clone(),
        shortens_ids: message.shortens_ids,
        ..Default::default()
    };
    relay(api, task, request).await
}

pub(super) async fn change(api: &Api, mut request: Request<proto::ChangeJobsRequest>) -> Reply {
    set_user(&mut request);
    let message = request.get_ref().clone();
    let task = proto::JobTask {
        operation: message.operation,
        scope: message.by_scope,
        changed_by: Some(message.by.clone()),
        ..Default::default()
    };
    let api = api.clone();
    // In a task, so that the change is also recorded if its user stops waiting.
    let work = mosec_tasks::spawn(async move {
        let mut response = relay(&api, task, request).await?;
        if let Some(action) = response.get_mut().change.take()
            && record(&api, &message.by, action.clone()).await.is_err()
        {
            tracing::info!(
                by = message.by,
                action,
                "change of jobs is missing from the audit trail"
            );
        }
        Ok(response)
    });
    work.await.map_err(|error| Status::internal(error.to_string()))?
}

/// Fails before format 5, and if this member no longer leads.
async fn record(api: &Api, by: &str, action: String) -> Result<(), Failure> {
    let origin = origin(by);
    if !api
        .read()
        .await?
        .audit
        .has_recent(&origin, &action, AUDIT_INTERVAL_MS)
    {
        api.write(Command::ChangeJobs { action, origin }, None).await?;
    }
    Ok(())
}

pub(super) async fn next_task(
    api: &Api,
    request: &proto::NextJobTaskRequest,
) -> Result<proto::NextJobTaskResponse, Failure> {
    if let Some(result) = &request.result {
        api.job_tasks.finish(request.done, result);
    }
    let task = api.poll(api.job_tasks.take()).await?;
    Ok(proto::NextJobTaskResponse { task })
}

async fn relay<Q: Call<Response = proto::JobsResponse>>(
    api: &Api,
    task: proto::JobTask,
    request: Request<Q>,
) -> Reply {
    if api.handle.leading_term().is_none() {
        return api
            .forward_within(ANSWER_TIMEOUT, api.handle.leader(), request)
            .await;
    }
    let problem = || api.leadership.read(|it| it.job_problem(Instant::now())).flatten();
    // Each step of an operation could reach another store.
    if let Some(problem @ JobProblem::DifferentStores(_)) = problem() {
        return Err(Status::failed_precondition(problem.to_string()));
    }
    let answer = timeout(ANSWER_TIMEOUT, api.job_tasks.add(task)?);
    if let Some(Ok(Ok(response))) = api.shutdown.run_until_cancelled(answer).await {
        return Ok(Response::new(response));
    }
    // With this code, the client does not repeat a change that may have been made.
    Err(Status::failed_precondition(match problem() {
        Some(problem @ (JobProblem::NoStore(_) | JobProblem::Unusable { .. })) => problem.to_string(),
        _ => "no gateway has answered: check that one of release 0.4 or later runs, and try again".into(),
    }))
}

impl JobTasks {
    fn add(&self, task: proto::JobTask) -> Result<oneshot::Receiver<proto::JobsResponse>, Status> {
        let mut open = self.open.lock();
        open.retain(|it| !it.reply.is_closed());
        if open.len() >= MAX_OPEN_TASKS {
            return Err(Status::resource_exhausted(
                "too many commands wait for the job store: try again later",
            ));
        }
        // Random, because a gateway may answer a task of the previous leader.
        let (id, (reply, answer)) = (rand::random(), oneshot::channel());
        open.push(Open {
            id,
            task: Some(proto::JobTask { id, ..task }),
            reply,
        });
        self.added.notify_one();
        Ok(answer)
    }

    /// Waits for a task whose user is still there. Cancel-safe.
    async fn take(&self) -> proto::JobTask {
        loop {
            let task = self
                .open
                .lock()
                .iter_mut()
                .filter(|it| !it.reply.is_closed())
                .find_map(|it| it.task.take());
            match task {
                Some(task) => return task,
                None => self.added.notified().await,
            }
        }
    }

    fn finish(&self, id: u64, result: &proto::JobsResponse) {
        for open in self.open.lock().extract_if(.., |it| it.id == id) {
            // The user may have left.
            let _ = open.reply.send(result.clone());
        }
    }
}
