//! Stages whose class is a `WebSocketWorker` (ADR 90).

use super::{PipelineSpec, Problems, StageSpec};

impl StageSpec {
    /// The [`mime`](Self::mime) that marks a `WebSocketWorker`. No client gets it. Same as in `complete.py`.
    pub const WEBSOCKET_MIME: &str = "application/vnd.mosec.websocket";

    pub fn is_websocket_worker(&self) -> bool {
        self.mime == Self::WEBSOCKET_MIME
    }
}

impl PipelineSpec {
    pub(super) fn validate_websockets(&self, problems: &mut Problems) {
        let find = |&index: &_| self.stage(index).filter(|stage| stage.is_websocket_worker());
        for (index, caller) in self.stages.iter().enumerate() {
            if let Some(StageSpec { name, .. }) = caller.calls.values().find_map(find) {
                problems.check(false, &format!("stages[{index}].calls"), || {
                    format!("cannot call {name:?}, because it is a WebSocketWorker: move the shared work to a Worker")
                });
            }
        }
        for (index, route) in self.routes.iter().enumerate() {
            let Some(StageSpec { name, .. }) = route.stages.iter().find_map(find) else {
                continue;
            };
            let mut check = |is_valid: bool, key: &str, rule: &str| {
                let problem = || format!("{name:?} is a WebSocketWorker, which {rule}");
                problems.check(is_valid, &format!("routes[{index}].{key}"), problem);
            };
            let rule = "must be the only stage of its route: move the others to its `calls`";
            check(route.stages.len() == 1, "stages", rule);
            check(route.jobs.is_none(), "jobs", "cannot run jobs: remove `jobs`");
            let is_get = route.methods.iter().all(|method| method == "GET");
            check(is_get, "methods", "accepts only GET: remove `methods`");
        }
    }
}
