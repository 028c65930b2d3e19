//! Starts a template, and waits until it has imported the module.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::retry::WorkerEnd;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::serve::TemplateProcess;
use super::socket::TemplateMessage;
use crate::logs::LogCapture;
use crate::supervisor::fork::check_support;
use crate::supervisor::inputs::Inputs;
use crate::supervisor::process::worker_spec;
use crate::supervisor::progress::INTERVAL;
use crate::supervisor::replica::Replica;
use crate::supervisor::starts::MAX_PERMIT_TIME;
use crate::supervisor::stop::STOP_TIMEOUT;

/// Why a template has not become ready. The texts may contain secrets.
#[derive(Clone)]
pub(super) enum LoadError {
    /// A fork would not be safe.
    Refused(String),
    /// It has reached a limit or could not be started, as a worker would have.
    Failed(String),
    /// It has raised an error or ended. A worker may still start, because it runs its imports and downloads differently.
    Crashed(String),
}

/// The state of a template that loads.
#[derive(Clone, Default)]
pub(super) struct LoadState {
    /// `None` while it waits for its turn.
    pub(super) pid: Option<u32>,
    pub(super) last_line: String,
}

/// Starts a template with the settings and the log of `replica`. Dropping the future kills it.
///
/// Returns its process and the temporary directories of the module.
pub(super) async fn load(
    replica: &Replica,
    inputs: Arc<Inputs>,
    progress: &watch::Sender<LoadState>,
) -> Result<(TemplateProcess, Vec<PathBuf>), LoadError> {
    check_support().map_err(LoadError::Refused)?;
    let failed = |error: anyhow::Error| LoadError::Failed(format!("{error:#}"));
    let mut permit = Some(replica.shared.start_limiter.acquire(&replica.pool).await);
    let spec =
        worker_spec(&inputs.code.source, replica, None, None, None).map_err(|error| failed(error.into()))?;
    let mut template = TemplateProcess::start(replica, inputs).map_err(failed)?;
    let pid = template.process.pid();
    let started_at = Instant::now();
    replica.add_message(&format!(
        "started a template as process {}",
        pid.unwrap_or_default()
    ));
    let start_timeout = replica.stage.start_timeout.unwrap_or(Duration::MAX);
    let wait = async {
        // This fails if the process has ended, whose status is more useful.
        let _ = template.socket.send_spec(spec).await;
        let mut report_due = tokio::time::interval(INTERVAL);
        let exit = loop {
            tokio::select! {
                // A report may be followed by the end of the process.
                biased;
                message = template.socket.receive() => match message {
                    Ok(TemplateMessage::Ready { directories }) => return Ok(directories),
                    Ok(TemplateMessage::Refused { reason }) => return Err(LoadError::Refused(reason)),
                    Ok(TemplateMessage::Failed { traceback }) => return Err(LoadError::Crashed(traceback)),
                    _ => match timeout(STOP_TIMEOUT, template.process.wait()).await {
                        Ok(exit) => break exit,
                        Err(_) => return Err(LoadError::Crashed("the template has sent no valid report".into())),
                    },
                },
                exit = template.process.wait() => break exit,
                _ = report_due.tick() => {
                    permit.take_if(|_| started_at.elapsed() >= MAX_PERMIT_TIME);
                    let last_line = template.capture.as_ref().map(LogCapture::last_line).unwrap_or_default();
                    progress.send_replace(LoadState { pid, last_line });
                }
            }
        };
        Err(match exit.end {
            WorkerEnd::Crashed => LoadError::Crashed(exit.text),
            _ => LoadError::Failed(exit.text),
        })
    };
    let late = |_| {
        Err(LoadError::Failed(format!(
            "the template was still loading after {start_timeout:?}: raise `start_timeout`"
        )))
    };
    let directories = match timeout(start_timeout, wait).await.unwrap_or_else(late) {
        Ok(directories) => directories,
        Err(error) => {
            template.end().await;
            return Err(error);
        }
    };
    replica.add_message(&format!(
        "the template has loaded in {:.1}s",
        started_at.elapsed().as_secs_f64()
    ));
    tracing::info!(stage = %replica.pool.stage, pid, "template is ready");
    Ok((template, directories))
}
