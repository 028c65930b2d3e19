//! Applies the rules of [`scopes`] to the calls of a limited deployer, before they are handled or forwarded.

use std::sync::Arc;

use mosec_api::{Call, proto};
use mosec_scheduler::state::{Model, rollback_target};
use mosec_types::{PipelineSpec, Revision, Scope};
use tonic::{Request, Status};

use super::Api;
use super::pipelines::revisions::parse_pipeline;
use super::pipelines::weights;
use super::refusal::rejection_status;
use super::spec::parse_spec;
use crate::access::scopes::{self, check_nodes, check_pipeline, hide, routes};
use crate::access::{self, Caller};

/// A request that a limited deployer may send for its own pipelines.
pub(super) trait Scoped: Call {
    /// Returns an error if the request reaches beyond the scope. May change it to make the check reliable.
    fn check(&mut self, api: &Api, deployer: &Deployer) -> impl Future<Output = Result<(), Status>> + Send;

    /// Removes other pipelines from the response. `self` is the request as the deployer has sent it.
    fn hide(&self, _: &Scope, _: &mut Self::Response) {}
}

/// A caller that is limited to some pipelines.
pub(super) struct Deployer {
    caller: Caller,
    scope: Scope,
}

/// Checks a request if its caller is limited. Returns a function that must be applied to the response.
pub(super) async fn admit<Q: Scoped>(
    api: &Api,
    request: &mut Request<Q>,
) -> Result<impl FnOnce(&mut Q::Response) + use<Q>, Status> {
    let caller = access::caller(request);
    let mut limited = None;
    if let Some(scope) = caller.scope().cloned() {
        let (deployer, original) = (Deployer { caller, scope }, request.get_ref().clone());
        let checked = request.get_mut().check(api, &deployer).await;
        checked.inspect_err(|status| scopes::log_rejection(&deployer.caller, status))?;
        limited = Some((deployer.scope, original));
    }
    Ok(move |response: &mut Q::Response| {
        if let Some((scope, original)) = limited {
            original.hide(&scope, response);
        }
    })
}

/// Implements [`Scoped`] for requests that concern only the pipeline in their field `pipeline`.
macro_rules! by_pipeline {
    ($($request:ident),*) => {
        $(impl Scoped for proto::$request {
            async fn check(&mut self, _: &Api, deployer: &Deployer) -> Result<(), Status> {
                check_pipeline(&deployer.scope, &self.pipeline)
            }
        })*
    };
}

by_pipeline!(
    HistoryRequest,
    RestartRequest,
    DeleteRequest,
    PromoteRequest,
    AbortRequest,
    ScaleRequest,
    SetTrafficRequest
);

impl Scoped for proto::PlanRequest {
    async fn check(&mut self, api: &Api, deployer: &Deployer) -> Result<(), Status> {
        check_spec(api, &deployer.scope, &self.spec).await.map(drop)
    }
}

impl Scoped for proto::DeployRequest {
    async fn check(&mut self, api: &Api, deployer: &Deployer) -> Result<(), Status> {
        let (spec, model) = check_spec(api, &deployer.scope, &self.spec).await?;
        weights::check_owner(api, &deployer.caller, &deployer.scope, &spec).await?;
        // Workers can read their code, so the ID of a bundle must not be enough to run it.
        let Some(bundle) = spec.source.bundle else {
            return Ok(());
        };
        let log = model.revision_logs.get(&spec.name);
        let mut records = log.iter().flat_map(|log| log.records());
        if records.any(|record| record.spec.source.bundle == Some(bundle))
            || api
                .bundles
                .uploads()
                .contains(&deployer.caller.to_string(), bundle)
        {
            return Ok(());
        }
        Err(Status::permission_denied(format!(
            "you have not uploaded bundle {} to this member, and pipeline {} does not use it: run `mosectl deploy` again",
            bundle.short(),
            spec.name
        )))
    }
}

impl Scoped for proto::RollbackRequest {
    async fn check(&mut self, api: &Api, deployer: &Deployer) -> Result<(), Status> {
        check_pipeline(&deployer.scope, &self.pipeline)?;
        let model = api.read_on_any_member().await?;
        let target = rollback_target(
            &model,
            &parse_pipeline(&self.pipeline)?,
            self.revision.map(Revision),
        );
        let target = target.map_err(|refusal| rejection_status(&refusal))?;
        // Otherwise, the leader could choose another revision than the checked one.
        self.revision = Some(target.revision.0);
        routes::check(&deployer.scope, &model, &target.spec)
    }
}

impl Scoped for proto::StatusRequest {
    async fn check(&mut self, _: &Api, _: &Deployer) -> Result<(), Status> {
        Ok(())
    }

    fn hide(&self, scope: &Scope, response: &mut proto::StatusResponse) {
        hide::in_status(scope, response);
    }
}

impl Scoped for proto::AuditRequest {
    async fn check(&mut self, _: &Api, _: &Deployer) -> Result<(), Status> {
        // The limit applies to the records that remain.
        self.limit = 0;
        Ok(())
    }

    fn hide(&self, scope: &Scope, response: &mut proto::AuditResponse) {
        hide::in_audit(scope, self.limit, &mut response.records);
    }
}

impl Scoped for proto::ListKeysRequest {
    async fn check(&mut self, _: &Api, _: &Deployer) -> Result<(), Status> {
        Ok(())
    }

    fn hide(&self, scope: &Scope, response: &mut proto::ListKeysResponse) {
        hide::in_keys(scope, &mut response.keys);
    }
}

/// Checks the name and the routes of a specification. Returns it with the state that was used for the check.
async fn check_spec(
    api: &Api,
    scope: &Scope,
    message: &Option<proto::PipelineSpec>,
) -> Result<(PipelineSpec, Arc<Model>), Status> {
    let spec = parse_spec(message.clone())?;
    check_pipeline(scope, spec.name.as_str())?;
    check_nodes(&spec)?;
    let model = api.read_on_any_member().await?;
    routes::check(scope, &model, &spec)?;
    Ok((spec, model))
}
