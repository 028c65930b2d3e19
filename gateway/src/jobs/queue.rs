//! Names the queue of a route in the store. All revisions of the route share it.

use std::sync::Arc;

use mosec_types::spec::split_address;
use mosec_types::{PipelineName, PipelineSpec, RouteSpec, Topology};

use crate::routing::route::Route;
use crate::routing::table::RouteTable;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct JobQueue {
    pub(super) pipeline: PipelineName,
    /// The result of [`RouteSpec::address`].
    pub(super) address: String,
    /// The first of the route's `models`. Empty if it has none.
    pub(super) model: String,
}

impl JobQueue {
    pub(super) fn of(route: &Route) -> Self {
        let spec = route.pipeline.route(route.index);
        Self {
            pipeline: route.pipeline.name.clone(),
            address: route.address().into(),
            model: spec
                .and_then(|spec| spec.models.first())
                .cloned()
                .unwrap_or_default(),
        }
    }

    /// Returns the stored name, which later releases must still read.
    pub(super) fn name(&self) -> String {
        serde_json::json!([self.pipeline, self.address, self.model]).to_string()
    }

    pub(super) fn parse(name: &str) -> Option<Self> {
        let (pipeline, address, model) = serde_json::from_str(name).ok()?;
        Some(Self {
            pipeline,
            address,
            model,
        })
    }

    /// Returns the route that gets most requests. Accepted jobs also run if it no longer has `jobs`.
    pub(super) fn route(&self, table: &RouteTable) -> Option<Arc<Route>> {
        let (host, path) = split_address(&self.address);
        let find = |model: &str| {
            let route = table
                .of_host(host)?
                .find_model(path, Some(model))?
                .main_route()?
                .clone();
            (route.pipeline.name == self.pipeline).then_some(route)
        };
        find(&self.model).or_else(|| {
            find(
                table
                    .pipelines()
                    .find_map(|it| self.spec_in(it))?
                    .models
                    .first()?,
            )
        })
    }

    /// Returns whether a revision has the route, even if it does not serve yet.
    pub(super) fn is_deployed(&self, topology: &Topology) -> bool {
        let mut current = topology.deployments.iter().filter(|it| it.phase.needs_replicas());
        current.any(|it| self.spec_in(&it.spec).is_some())
    }

    /// Ignores the model, because an update may have changed the names. Each attempt looks up its own.
    fn spec_in<'a>(&self, pipeline: &'a PipelineSpec) -> Option<&'a RouteSpec> {
        pipeline
            .routes
            .iter()
            .find(|route| pipeline.name == self.pipeline && route.address() == self.address)
    }
}
