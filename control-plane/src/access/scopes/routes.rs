//! Keeps a limited deployer from receiving the requests of other pipelines.
//!
//! The state only rejects equal paths, and the calls of a protocol. Gateways also prefer a path to an engine above it, and
//! an encoded path to its decoded form. Either would give the deployer the requests of others, with their API keys.
//!
//! A route with a host goes before all routes without one, including later ones. The control plane cannot know which name the
//! clients of those use, so only a user without the limit can add such a route (ADR 106).

use mosec_scheduler::state::Model;
use mosec_types::spec::protocol::PROTOCOL_PAGES;
use mosec_types::spec::{MODELS_PATH, RESERVED_PATHS, contains_path};
use mosec_types::{PipelineSpec, RouteSpec, Scope};
use percent_encoding::percent_decode_str;
use tonic::Status;

/// The paths that a route gets.
struct Paths {
    decoded: String,
    /// Whether the route also gets the paths below its own.
    is_engine: bool,
    /// Whether the route gets some of these, such as `/infer`.
    has_protocol: bool,
    /// Whether the route gets only the requests for its models.
    has_models: bool,
}

impl Paths {
    fn of(spec: &PipelineSpec, route: &RouteSpec) -> Self {
        let mut stages = route.stages.iter().filter_map(|&stage| spec.stage(stage));
        Self {
            decoded: percent_decode_str(&route.path).decode_utf8_lossy().into_owned(),
            is_engine: stages.any(|stage| stage.engine.is_some()),
            has_protocol: route.protocol.is_some(),
            has_models: !route.models.is_empty(),
        }
    }

    fn contain(&self, path: &str) -> bool {
        self.decoded == path || ((self.is_engine || self.has_protocol) && contains_path(&self.decoded, path))
    }

    fn overlap(&self, other: &Self) -> bool {
        !(self.has_models && other.has_models)
            && (self.contain(&other.decoded) || other.contain(&self.decoded))
    }

    fn hide_pages_of(&self, other: &Self) -> bool {
        other.has_protocol && PROTOCOL_PAGES.iter().any(|page| self.contain(page))
    }

    /// Returns whether this route gets more kinds of requests than the `old` one of the same path.
    fn exceed(&self, old: &Self) -> bool {
        (self.is_engine && !old.is_engine)
            || (self.has_protocol && !old.has_protocol)
            || (old.has_models && !self.has_models)
    }
}

/// Returns an error if a new route of `spec` shares paths with the gateway's pages or a pipeline outside `scope`.
///
/// The pipeline may keep its current routes, because a user without the limit may have chosen them.
pub(crate) fn check(scope: &Scope, model: &Model, spec: &PipelineSpec) -> Result<(), Status> {
    let deployments = model.rollouts.values().map(|rollout| &rollout.deployment);
    let (mut current, mut foreign) = (Vec::new(), Vec::new());
    for other in deployments.filter(|other| other.phase.needs_replicas()) {
        let routes = other.spec.routes.iter();
        let routes = routes.map(|route| (route, Paths::of(&other.spec, route)));
        if other.spec.name == spec.name {
            current.extend(routes);
        } else if !scope.contains(&other.spec.name) {
            // A route without a host cannot take the requests of one that has a host.
            foreign.extend(routes.filter(|(route, _)| route.host.is_none()));
            // The error of the state would name the other pipeline.
            if let Some(name) = spec.shared_model(&other.spec) {
                return Err(Status::permission_denied(format!(
                    "model {name:?} is already served outside your pipelines ({scope}): choose another name in `models`"
                )));
            }
        }
    }
    for route in &spec.routes {
        let (path, paths) = (&route.path, Paths::of(spec, route));
        let is_kept = |(known, old): &(&RouteSpec, Paths)| {
            known.host == route.host && known.path == *path && !paths.exceed(old)
        };
        if current.iter().any(is_kept) {
            continue;
        }
        if let Some(host) = &route.host {
            return Err(Status::permission_denied(format!(
                "path {path:?} at host {host:?} could take the requests of others than your pipelines ({scope}): ask an \
                 admin to deploy this route once, or remove `host`"
            )));
        }
        let taken = foreign
            .iter()
            .find(|(_, other)| paths.overlap(other) || paths.hide_pages_of(other));
        let page = || RESERVED_PATHS.iter().copied().find(|page| paths.contain(page));
        let list = contains_path(MODELS_PATH, &paths.decoded).then_some(MODELS_PATH);
        if let Some(other) = taken.map(|(other, _)| other.path.as_str()).or_else(page).or(list) {
            // `mosectl` recognizes the start of this text, and proposes another path.
            return Err(Status::permission_denied(format!(
                "path {path:?} is already used outside your pipelines ({scope}), by the route {other:?}: choose \
                 another path, or ask an admin to deploy it"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use mosec_scheduler::fixtures::{model, pipeline, rollout, stage};
    use mosec_types::StageSpec;
    use mosec_types::spec::{EngineSpec, Protocol};
    use mosec_types::topology::Phase;

    use super::*;

    /// Returns a pipeline with one route. A `+` at its end stands for an engine, and a `*` for a protocol. Models follow after spaces.
    fn spec(name: &str, route: &str) -> PipelineSpec {
        let mut words = route.split(' ');
        let route = words.next().unwrap();
        let stage = match route.ends_with('+') {
            true => StageSpec::with_engine("A", EngineSpec::new("serve {socket}")),
            false => stage("A", 1),
        };
        let mut spec = pipeline(name, vec![stage]);
        let (host, path) = mosec_types::spec::split_address(route.trim_end_matches(['+', '*']));
        spec.routes[0].host = host.map(Into::into);
        spec.routes[0].path = path.into();
        spec.routes[0].protocol = route.ends_with('*').then_some(Protocol::OpenInference);
        spec.routes[0].models = words.map(Into::into).collect();
        spec
    }

    fn is_allowed(running: &[(&str, &str)], phase: &Phase, route: &str) -> bool {
        let rollouts = (1..).zip(running);
        let rollouts = rollouts
            .map(|(number, (name, route))| rollout(number, &spec(name, route), phase.clone(), vec![]));
        let model = model(9, [], rollouts.collect());
        check(&"own*".parse().unwrap(), &model, &spec("own", route)).is_ok()
    }

    #[test]
    fn routes_may_not_share_paths_with_other_pipelines() {
        for (other, own, expected) in [
            ("/v1", "/v1", false),
            ("/v1+", "/v1/chat", false),
            ("/v1+", "/v1/", false),
            ("/v1/+", "/v1", false),
            ("/v1+", "/v1/chat+", false),
            ("/v1+", "/%761/chat", false),
            ("/v1/embed", "/v1+", false),
            ("/café", "/caf%C3%A9", false),
            ("/caf%c3%a9", "/café", false),
            ("/v1", "/metrics/+", false),
            ("/v1", "/openapi/+", false),
            ("/v1", "/v1/chat", true),
            ("/v1+", "/v10", true),
            ("/v1/chat+", "/v1", true),
            ("/a/v1+", "/b/v1+", true),
            ("/v1/chat a", "/v1/models+", false),
            ("/v1+ a", "/v1+ b", true),
            ("/v1+ a", "/v1/chat b", true),
            ("/v1+ a", "/v1/chat a", false),
            ("/v1+ a", "/v1/chat", false),
            ("/v1+", "/v1/chat b", false),
            ("/v2/models/a*", "/v2/models/a/infer", false),
            ("/v2/models/a*", "/v2/models/a/versions/1/infer b", false),
            ("/v2/models/a*", "/v2/health/ready", false),
            ("/v2/models/a/versions+", "/v2/models/a*", false),
            ("/v2/models/a*", "/v2/models/ab*", true),
            ("/v2/models/a*", "/v2/rerank", true),
        ] {
            for phase in [Phase::Starting, Phase::Canary, Phase::Serving] {
                assert_eq!(
                    is_allowed(&[("other", other)], &phase, own),
                    expected,
                    "{other} {own}"
                );
            }
        }
    }

    #[test]
    fn a_route_below_another_pipeline_must_keep_its_models() {
        let running = [("other", "/v1+ a"), ("own", "/v1/chat b")];
        assert!(is_allowed(&running, &Phase::Serving, "/v1/chat c"));
        assert!(!is_allowed(&running, &Phase::Serving, "/v1/chat"));
    }

    #[test]
    fn a_route_below_another_pipeline_cannot_add_a_protocol() {
        let running = [("other", "/v2+"), ("own", "/v2/models/a")];
        assert!(is_allowed(&running, &Phase::Serving, "/v2/models/a"));
        assert!(!is_allowed(&running, &Phase::Serving, "/v2/models/a*"));
    }

    #[test]
    fn a_route_with_a_host_can_be_kept_but_not_added_or_widened() {
        for (running, own, expected) in [
            (&[][..], "api/+", false),
            (&[], "api/later", false),
            (&[("other", "/v1+")], "api/v1+", false),
            (&[("own", "/v1+")], "api/v1+", false),
            (&[("own", "app/+")], "api/+", false),
            (&[("own", "app/+")], "/+", false),
            (&[("own", "api/x")], "api/y", false),
            (&[("own", "api/x")], "api/x+", false),
            (&[("own", "api/v1+ a")], "api/v1+", false),
            (&[("own", "api/x"), ("other", "/x")], "/x", false),
            (&[("own", "app/+"), ("other", "/v1+")], "app/+", true),
            (&[("other", "app/+")], "/v1+", true),
        ] {
            assert_eq!(
                is_allowed(running, &Phase::Serving, own),
                expected,
                "{running:?} {own}"
            );
        }
    }

    #[test]
    fn own_pipelines_and_current_routes_are_no_obstacle() {
        assert!(is_allowed(&[("own2", "/v1+")], &Phase::Serving, "/v1/embed"));
        let running = [("other", "/v1+"), ("own", "/v1/embed")];
        for (route, expected) in [("/v1/embed", true), ("/v1/embed+", false), ("/v1/chat", false)] {
            assert_eq!(is_allowed(&running, &Phase::Serving, route), expected, "{route}");
        }
    }
}
