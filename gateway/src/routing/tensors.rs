//! The paths of the Open Inference Protocol, and the routes that use it.

use std::collections::HashMap;

use mosec_types::spec::TENSOR_MODELS_PATH;

use super::weighted::{PathRoutes, WeightedRoute};

/// The kind of a request to a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Call {
    Metadata,
    Config,
    Infer,
    Ready,
}

/// The parts of `/v2/models/NAME[/versions/VERSION][/CALL]`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Target<'a> {
    pub(crate) name: &'a str,
    /// Empty if the client accepts any version.
    pub(crate) version: &'a str,
    pub(crate) call: Call,
}

impl<'a> Target<'a> {
    pub(crate) fn parse(path: &'a str) -> Option<Self> {
        let split = |text: &'a str| text.split_at(text.find('/').unwrap_or(text.len()));
        let (name, rest) = split(path.strip_prefix(TENSOR_MODELS_PATH)?);
        let (version, rest) = rest.strip_prefix("/versions/").map_or(("", rest), split);
        let call = match rest {
            "" => Call::Metadata,
            "/config" => Call::Config,
            "/infer" => Call::Infer,
            "/ready" => Call::Ready,
            _ => return None,
        };
        Some(Self { name, version, call })
    }
}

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

    /// Returns the parts of a path that belongs to one of the routes.
    pub(crate) fn owned<'a>(&self, path: &'a str) -> Option<Target<'a>> {
        Target::parse(path).filter(|target| self.by_name.contains_key(target.name))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_has_a_model_a_version_and_a_call() {
        for (end, expected) in [
            ("a", Some(("a", "", Call::Metadata))),
            ("infer", Some(("infer", "", Call::Metadata))),
            ("a/infer", Some(("a", "", Call::Infer))),
            ("a/versions/1", Some(("a", "1", Call::Metadata))),
            ("a/versions/2/ready", Some(("a", "2", Call::Ready))),
            ("versions/config", Some(("versions", "", Call::Config))),
            ("a/", None),
            ("a/stats", None),
            ("a/infer/x", None),
        ] {
            let path = format!("/v2/models/{end}");
            assert_eq!(
                Target::parse(&path).map(|it| (it.name, it.version, it.call)),
                expected,
                "{path}"
            );
        }
    }
}
