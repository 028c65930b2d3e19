//! Checks of uploaded model files. Workers can read these files, so their hashes must not be enough to deploy them.

use std::collections::BTreeSet;

use mosec_api::proto::{HasBundleRequest, HasBundleResponse};
use mosec_bundle::weights::Total;
use mosec_types::{BundleId, PipelineSpec, Scope};
use tonic::{Request, Status};

use crate::access::{self, Caller};
use crate::api::forward::is_forwarded;
use crate::api::{Api, invalid};
use crate::bundles::Bundles;

/// Returns the parts that the caller does not have to upload. A limited deployer learns nothing about those of others.
pub(super) async fn has_parts(
    api: &Api,
    request: &Request<HasBundleRequest>,
) -> Result<HasBundleResponse, Status> {
    let HasBundleRequest { parts, uploader, .. } = request.get_ref();
    let (count, max) = (parts.len(), Bundles::MAX_REQUESTED_PARTS);
    if count > max {
        return Err(invalid("parts", format!("expected at most {max}, found {count}")));
    }
    let ids: Result<Vec<BundleId>, _> = parts.iter().map(|id| id.parse()).collect();
    let ids = ids.map_err(|error| invalid("parts", error))?;
    let caller = access::caller(request);
    let owned = match caller.scope() {
        Some(scope) => Some(Owned::by(api, &caller, scope).await),
        None if is_forwarded(request) => return api.bundles.local_parts(&ids, uploader).await,
        None => None,
    };
    let user = owned.as_ref().map_or("", |owned| &owned.user);
    let (holders, membership) = (
        api.bundles.find_part_holders(&ids, user).await,
        api.bundles.membership(),
    );
    let stored = ids.iter().zip(holders).map(|(id, holders)| {
        holders.are_majority(&membership) && owned.as_ref().is_none_or(|owned| owned.contains(id))
    });
    Ok(HasBundleResponse {
        stored_parts: stored.collect(),
        ..Default::default()
    })
}

/// Returns the IDs of all lists and parts of a revision, after checking the lists and their limits.
pub(super) async fn needed_by(api: &Api, spec: &PipelineSpec) -> Result<Vec<BundleId>, Status> {
    let (mut ids, mut total) = (BTreeSet::new(), Total::default());
    for id in spec.file_lists() {
        let list = api.bundles.file_list(id).await?;
        total
            .add(list.files.len(), list.size())
            .map_err(|error| invalid("model_files", error))?;
        ids.extend(list.part_ids().chain([id]));
    }
    Ok(Vec::from_iter(ids))
}

/// Returns an error if a revision has model files that a limited deployer has neither uploaded nor in its pipelines.
pub(crate) async fn check_owner(
    api: &Api,
    caller: &Caller,
    scope: &Scope,
    spec: &PipelineSpec,
) -> Result<(), Status> {
    let lists = spec.file_lists();
    if lists.is_empty() {
        return Ok(());
    }
    let owned = Owned::by(api, caller, scope).await;
    // The lists come first, because an error about one would show whether it exists.
    if lists.iter().all(|id| owned.contains(id))
        && needed_by(api, spec).await?.iter().all(|id| owned.contains(id))
    {
        return Ok(());
    }
    Err(Status::permission_denied(
        "you have not uploaded these model files, and none of your pipelines uses them: run `mosectl deploy` again",
    ))
}

/// The lists and parts whose content a limited deployer already knows.
struct Owned<'a> {
    bundles: &'a Bundles,
    user: String,
    in_pipelines: BTreeSet<BundleId>,
}

impl<'a> Owned<'a> {
    async fn by(api: &'a Api, caller: &Caller, scope: &Scope) -> Self {
        let lists: BTreeSet<_> = {
            let model = api.model.borrow();
            let specs = model.kept_specs().filter(|spec| scope.contains(&spec.name));
            specs.flat_map(PipelineSpec::file_lists).collect()
        };
        Self {
            bundles: &api.bundles,
            user: caller.to_string(),
            in_pipelines: &api.bundles.parts_of(&lists).await.ids | &lists,
        }
    }

    fn contains(&self, id: &BundleId) -> bool {
        self.in_pipelines.contains(id) || self.bundles.uploads().contains(&self.user, *id)
    }
}
