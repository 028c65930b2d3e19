//! Warns if the route of one pipeline takes requests from the engine of another, where this is rarely meant.

use mosec_cli::terminal::sanitize;
use mosec_types::spec::contains_path;
use mosec_types::{PipelineSpec, RouteSpec};

/// Returns at most one warning for each of the `running` pipelines.
pub(super) fn warnings<'a>(new: &PipelineSpec, running: impl Iterator<Item = &'a PipelineSpec>) -> String {
    let others = running.filter(|other| other.name != new.name);
    let lines = others.filter_map(|other| find(new, other).or_else(|| find(other, new)));
    lines
        .map(|line| format!("warning: {}\n", sanitize(&line)))
        .collect()
}

/// Describes a route of `inner` that gets requests for an engine of `outer`.
fn find(inner: &PipelineSpec, outer: &PipelineSpec) -> Option<String> {
    let is_engine = |route: &&RouteSpec| {
        route
            .last()
            .and_then(|stage| outer.stage(stage))
            .is_some_and(|stage| stage.engine.is_some())
    };
    outer.routes.iter().filter(is_engine).find_map(|engine| {
        let is_nested = |route: &&RouteSpec| {
            route.host == engine.host && route.path != engine.path && contains_path(&engine.path, &route.path)
        };
        let mut nested = inner.routes.iter().filter(is_nested);
        let (route, fix) = match (engine.path.as_str(), &engine.host) {
            // An app at the root of all hosts is meant to get only the paths that no other route has.
            ("/", None) => return None,
            ("/", Some(_)) => (nested.next()?, "if the app needs it, choose another path or host"),
            _ => {
                let differs = |route: &&RouteSpec| route.models.is_empty() != engine.models.is_empty();
                (nested.find(differs)?, "set `models` in both routes")
            }
        };
        let (path, outer, inner) = (route.address(), &outer.name, &inner.name);
        Some(format!(
            "no request for {path} reaches pipeline {outer}, because pipeline {inner} has this path: {fix}"
        ))
    })
}

#[cfg(test)]
mod tests {
    use mosec_types::StageSpec;
    use mosec_types::spec::EngineSpec;

    use super::*;

    fn engine(name: &str, path: &str, has_model: bool) -> PipelineSpec {
        let stage = StageSpec::with_engine("s", EngineSpec::new("serve {socket}"));
        let mut spec = PipelineSpec::new(name.parse().unwrap(), Default::default(), vec![stage]);
        spec.routes[0].path = path.into();
        spec.routes[0].models.extend(has_model.then(|| name.to_owned()));
        spec
    }

    #[test]
    fn only_an_app_with_its_own_host_expects_all_paths() {
        for (outer, inner, is_reported) in [
            (None, None, false),
            (Some("a"), Some("b"), false),
            (Some("a"), Some("a"), true),
        ] {
            let (mut a, mut b) = (engine("a", "/", false), engine("b", "/info", false));
            (a.routes[0].host, b.routes[0].host) = (outer.map(Into::into), inner.map(Into::into));
            let text = warnings(&b, [&a].into_iter());
            assert_eq!(text.contains("/info reaches pipeline a"), is_reported, "{text}");
        }
    }

    #[test]
    fn only_a_mix_of_routes_with_and_without_models_is_reported() {
        for (outer, inner) in [(false, false), (false, true), (true, false), (true, true)] {
            let (a, b) = (engine("a", "/v1", outer), engine("b", "/v1/chat", inner));
            for (new, running) in [(&a, &b), (&b, &a)] {
                let text = warnings(new, [running].into_iter());
                assert_eq!(
                    text.contains("for /v1/chat reaches pipeline a"),
                    outer != inner,
                    "{text}"
                );
            }
        }
    }
}
