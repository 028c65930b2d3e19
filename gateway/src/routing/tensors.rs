//! The routes that use the Open Inference Protocol.

use std::collections::HashMap;

use mosec_types::spec::TENSOR_MODELS_PATH;
use mosec_types::spec::protocol::InferencePath;

use super::weighted::{PathRoutes, WeightedRoute};

/// The routes with the protocol, in all revisions.
#[derive(Default)]
pub(crate) struct TensorRoutes {
    pub(crate) by_name: HashMap<String, PathRoutes>,
    /// The highest limit of any route. It applies to a gRPC message until its model is known.
    pub(crate) max_request_bytes: u64,
    /// The same for a client without a key. `None` if all routes need one.
    pub(crate) max_open_bytes: Option<u64>,
}

impl TensorRoutes {
    /// Adds a route if it has the protocol.
    pub(super) fn add(&mut self, weighted: &WeightedRoute) {
        let route = &weighted.route;
        if let Some(name) = route
            .path
            .strip_prefix(TENSOR_MODELS_PATH)
            .filter(|_| route.has_tensors)
        {
            self.by_name.entry(name.into()).or_default().add(weighted.clone());
            self.max_request_bytes = self.max_request_bytes.max(route.pipeline.max_request_bytes);
            if !route.requires_key {
                self.max_open_bytes = self.max_open_bytes.max(Some(route.pipeline.max_request_bytes));
            }
        }
    }

    /// Raises the limits to those of another host, so that one table has the highest of all.
    pub(super) fn include_limits_of(&mut self, other: &Self) {
        self.max_request_bytes = self.max_request_bytes.max(other.max_request_bytes);
        self.max_open_bytes = self.max_open_bytes.max(other.max_open_bytes);
    }

    /// Returns the parts of a path that belongs to one of the routes.
    pub(crate) fn owned<'a>(&self, path: &'a str) -> Option<InferencePath<'a>> {
        InferencePath::parse(path).filter(|target| self.by_name.contains_key(target.name))
    }

    /// Returns the routes of a model, or the text for status 404.
    pub(crate) fn find(&self, name: &str, version: &str) -> Result<&PathRoutes, String> {
        match (self.by_name.get(name), version) {
            (Some(routes), "" | "1") => Ok(routes),
            (Some(_), _) => Err(format!(
                "model '{name}' has no version '{version:.64}': omit the version, or use 1"
            )),
            (None, _) => Err(format!(
                "unknown model '{name:.256}': use the NAME of a route /v2/models/NAME with the protocol open_inference"
            )),
        }
    }
}
