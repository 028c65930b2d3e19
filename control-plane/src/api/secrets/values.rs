//! Decrypts values: for the agents that run a stage, and to check a pipeline before it is deployed.

use std::collections::BTreeMap;

use mosec_api::proto;
use mosec_scheduler::state::{Model, check_secrets};
use mosec_types::topology::Deployment;
use mosec_types::{NodeId, PipelineSpec, Revision, StageIndex, StageKey, StageSpec};
use tonic::{Request, Response, Status};

use super::keys;
use crate::access::{self, Caller};
use crate::api::forward::{Failure, error_status};
use crate::api::refusal::rejection_status;
use crate::api::{Api, invalid};

/// Maximum size of the secrets in the variables of a stage. Linux usually allows 2 MiB for all variables and arguments.
const MAX_VARIABLE_BYTES: usize = 512 * 1024;

/// Gives an agent the values of a stage that is placed on its node. The call is never forwarded.
pub(crate) async fn get(
    api: &Api,
    request: Request<proto::GetSecretsRequest>,
) -> Result<Response<proto::GetSecretsResponse>, Status> {
    let node = access::allowed_node(&request);
    if node.is_none() && access::caller(&request) != Caller::Unchecked {
        return Err(Status::permission_denied("only agents may read secrets"));
    }
    let proto::GetSecretsRequest { revision, stage } = request.into_inner();
    let key = StageKey {
        revision: Revision(revision),
        stage: StageIndex(stage.try_into().map_err(|error| invalid("stage", error))?),
    };
    let prepares = |node| {
        api.leadership
            .read(|state| state.scaler.stages_to_prepare(node).contains(&key))
    };
    let is_preparing = api.handle.leading_term().is_some() && node.as_ref().and_then(prepares) == Some(true);
    if find_placed(&api.model.borrow(), key, node.as_ref(), is_preparing).is_none() {
        // This member may be behind. Only the leader can tell, and other members refer the agent to it.
        api.handle.read_barrier().await.map_err(error_status)?;
    }
    let model = api.model.borrow().clone();
    let Some((deployment, stage)) = find_placed(&model, key, node.as_ref(), is_preparing) else {
        let caller = node.map_or_else(|| "any node".into(), |node| format!("node {node}"));
        tracing::info!(stage = %key, caller, "request for secrets rejected");
        return Err(Status::permission_denied(format!(
            "stage {key} is not placed on {caller}"
        )));
    };
    // The secrets of an adopted revision were not checked when it was added.
    check_secrets(&model, &deployment.spec, false).map_err(|refusal| rejection_status(&refusal))?;
    let mut values = BTreeMap::new();
    for name in stage.secrets.values().map(|used| &used.name) {
        if let Some((_, sealed)) = model.secrets[name].value_for(key.revision) {
            // Another member may have the key.
            let value = keys::open(api, name, sealed).map_err(Status::unavailable)?;
            values.insert(name.to_string(), value.expose().to_vec());
        }
    }
    Ok(Response::new(proto::GetSecretsResponse { values }))
}

/// Returns a stage if it has a replica on `node`, or on any node if that is `None`.
///
/// `is_preparing`: whether the leader has asked the node to get the packages and model files, which may need tokens.
fn find_placed<'a>(
    model: &'a Model,
    key: StageKey,
    node: Option<&NodeId>,
    is_preparing: bool,
) -> Option<(&'a Deployment, &'a StageSpec)> {
    let deployment = &model.rollouts.get(&key.revision)?.deployment;
    let stage = deployment.spec.stages.get(usize::from(key.stage.0))?;
    let mut placements = deployment.placements.iter().filter(|at| at.stage == key.stage);
    let is_placed = placements.any(|at| node.is_none_or(|node| *node == at.node));
    (is_placed || is_preparing).then_some((deployment, stage))
}

/// Checks that the newest values of the secrets of `spec` can be decrypted, and that those in variables fit there.
///
/// Leaves the errors of [`check_secrets`] to the command, so that the audit trail has them, and so that a user learns
/// nothing about a secret of other pipelines.
pub(crate) async fn check(api: &Api, spec: &PipelineSpec, is_limited: bool) -> Result<(), Failure> {
    if spec.secret_names().is_empty() {
        return Ok(());
    }
    let model = api.read().await?;
    if check_secrets(&model, spec, is_limited).is_err() {
        return Ok(());
    }
    for stage in &spec.stages {
        check_stage(api, &model, stage).map_err(Status::failed_precondition)?;
    }
    Ok(())
}

fn check_stage(api: &Api, model: &Model, stage: &StageSpec) -> Result<(), String> {
    let mut bytes = 0;
    for (variable, used) in &stage.secrets {
        let (name, stage) = (&used.name, &stage.name);
        let Some((_, sealed)) = model.secrets[name].newest() else {
            continue;
        };
        let value = keys::open(api, name, sealed)?;
        if used.as_file {
            continue;
        }
        if value.expose().contains(&0) {
            return Err(format!(
                "secret {name} has a null byte, which the variable {variable} of stage {stage} cannot contain: use the \
                 secret as a file"
            ));
        }
        bytes += value.expose().len();
        if bytes > MAX_VARIABLE_BYTES {
            return Err(format!(
                "the secrets in the variables of stage {stage} exceed {MAX_VARIABLE_BYTES} bytes: use some of them as files"
            ));
        }
    }
    Ok(())
}
