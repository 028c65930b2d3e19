//! Decides whether the next process of a replica is a fork, and waits for its template.

use std::sync::Arc;

use mosec_types::StartPhase;

use super::load::{LoadError, LoadState};
use super::registry::Templates;
use crate::supervisor::fork::Template;
use crate::supervisor::inputs::Inputs;
use crate::supervisor::progress::{INTERVAL, StartReport};
use crate::supervisor::replica::Replica;
use crate::supervisor::run_end::{RunEnd, Suspicion};

/// Where a process comes from.
pub(in crate::supervisor) struct ProcessSource {
    pub(in crate::supervisor) inputs: Arc<Inputs>,
    /// `None` for a new interpreter.
    pub(in crate::supervisor) template: Option<Arc<Template>>,
    /// Whether the template was ready before this start.
    pub(in crate::supervisor) is_reused: bool,
}

impl Replica {
    /// Prepares the next process. A template that is ready has kept its files, so they are not checked again.
    pub(in crate::supervisor) async fn find_origin(
        &self,
        templates: &Arc<Templates>,
        report: &StartReport<'_>,
        may_fork: bool,
    ) -> Result<ProcessSource, RunEnd> {
        let fork_of = |template: Arc<Template>, is_reused| ProcessSource {
            inputs: template.inputs.clone(),
            template: Some(template),
            is_reused,
        };
        let may_fork = may_fork && self.stage.preload;
        if may_fork && let Some(template) = templates.get(self.pool.stage) {
            return Ok(fork_of(template, true));
        }
        let inputs = self.prepare(report).await.map_err(RunEnd::not_ready)?;
        if may_fork {
            match self.wait_for_template(templates, report, &inputs).await {
                Ok(template) => return Ok(fork_of(template, false)),
                Err(LoadError::Refused(_)) => {}
                Err(LoadError::Failed(error)) => {
                    return Err(self.explain_end(RunEnd::not_ready(error), &inputs));
                }
                Err(LoadError::Crashed(error)) => {
                    return Err(Suspicion::failed_start(inputs.secrets.mask.text(error)));
                }
            }
        }
        Ok(ProcessSource {
            inputs,
            template: None,
            is_reused: false,
        })
    }

    /// Until the template is ready, the status of the replica shows its process.
    async fn wait_for_template(
        &self,
        templates: &Arc<Templates>,
        report: &StartReport<'_>,
        inputs: &Arc<Inputs>,
    ) -> Result<Arc<Template>, LoadError> {
        let (mut loading, progress) = templates.load(self, inputs);
        let mut shown = None;
        loop {
            if let Ok(result) = tokio::time::timeout(INTERVAL, &mut loading).await {
                return result;
            }
            let LoadState { pid, last_line } = progress.borrow().clone();
            if std::mem::replace(&mut shown, pid) != pid {
                self.update(|status| status.pid = pid);
            }
            report.publish(
                pid.map_or(StartPhase::Waiting, |_| StartPhase::Loading),
                last_line,
            );
        }
    }
}
