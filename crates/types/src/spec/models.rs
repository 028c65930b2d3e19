//! Names of models, which select among the routes that share a path (ADR 48).

use std::collections::{BTreeMap, BTreeSet};

use super::{PipelineSpec, Problems, RouteSpec, contains_path};
use crate::text::first_bytes;

/// Path at which gateways list the models.
pub const MODELS_PATH: &str = "/v1/models";
/// Maximum length of a model's name. The name of a repository on the Hugging Face Hub has at most 193 bytes.
pub const MAX_MODEL_BYTES: usize = 256;
/// Maximum number of models of a route. Each has its own time series.
pub const MAX_MODELS: usize = 256;

impl PipelineSpec {
    /// Returns the models of all routes.
    pub fn models(&self) -> BTreeSet<&str> {
        let names = self.routes.iter().flat_map(|route| &route.models);
        names.map(String::as_str).collect()
    }

    /// Returns a model that both pipelines have at the same host, or both without a host.
    pub fn shared_model<'a>(&self, other: &'a Self) -> Option<&'a str> {
        let own = BTreeSet::from_iter(self.models_with_hosts());
        let shared = other.models_with_hosts().find(|model| own.contains(model));
        shared.map(|(_, name)| name)
    }

    fn models_with_hosts(&self) -> impl Iterator<Item = (Option<&str>, &str)> {
        self.routes.iter().flat_map(|route| {
            let names = route.models.iter();
            names.map(|name| (route.host.as_deref(), name.as_str()))
        })
    }

    /// Checks that a public route cannot reach a protected model. In a malformed body, a stage may find another name than
    /// the gateway.
    pub(super) fn validate_public_models(&self, problems: &mut Problems) {
        let mut protected = BTreeMap::<_, BTreeSet<_>>::new();
        for route in self
            .routes
            .iter()
            .filter(|route| self.keys.is_required() && !route.public)
        {
            protected.entry(route.last()).or_default().extend(&route.models);
        }
        for (index, route) in self
            .routes
            .iter()
            .enumerate()
            .filter(|(_, route)| route.public && !route.models.is_empty())
        {
            let own: BTreeSet<_> = route.models.iter().collect();
            if let Some(name) = protected
                .get(&route.last())
                .and_then(|names| names.difference(&own).next())
            {
                problems.check(false, &format!("routes[{index}].public"), || {
                    format!(
                        "its stage also serves the model {name:?}, which needs a key: give each its own stage"
                    )
                });
            }
        }
    }

    /// Checks that `include_usage` has an effect.
    pub(super) fn validate_include_usage(&self, problems: &mut Problems) {
        let routes = self.routes.iter().filter(|route| !route.models.is_empty());
        let counted: BTreeSet<_> = routes
            .filter_map(|route| Some(usize::from(route.last()?.0)))
            .collect();
        for (index, stage) in self.stages.iter().enumerate() {
            if stage.engine.as_ref().is_some_and(|engine| engine.include_usage) {
                problems.check(counted.contains(&index), &format!("stages[{index}].include_usage"), || {
                    "tokens are only counted on routes with `models`: set `models` for a route of this stage".into()
                });
            }
        }
    }

    /// Checks that a path and a model select at most one route.
    pub(super) fn validate_shared_paths(&self, problems: &mut Problems) {
        let (mut paths, mut models) = (BTreeMap::new(), BTreeSet::new());
        for (index, route) in self.routes.iter().enumerate() {
            let path = route.address();
            if let Some(other) = paths.insert(path.clone(), route) {
                problems.check(
                    !route.conflicts_with(other),
                    &format!("routes[{index}].path"),
                    || {
                        let fix = match route.models.is_empty() && other.models.is_empty() {
                            true => "choose a different one",
                            false => "set `models` for both, or choose a different path",
                        };
                        format!("the path {path:?} is already used by another route: {fix}")
                    },
                );
            }
            let at = format!("routes[{index}].models");
            for name in route.models.iter().take(MAX_MODELS) {
                problems.check(models.insert((path.clone(), name)), &at, || {
                    format!("the model {name:?} is listed twice for the path {path:?}: remove one entry")
                });
            }
        }
    }
}

impl RouteSpec {
    /// Returns whether both routes have a path in common, and one of them needs it for itself.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let needs_same_path = self.path == other.path && (self.models.is_empty() || other.models.is_empty());
        self.host == other.host
            && (needs_same_path || self.has_call(&other.path) || other.has_call(&self.path))
    }

    pub(super) fn validate_models(&self, at: &str, problems: &mut Problems) {
        let (path, count) = (&self.path, self.models.len());
        if count == 0 {
            return;
        }
        let at_path = format!("{at}.path");
        problems.check(!contains_path(MODELS_PATH, path), &at_path, || {
            format!("{path:?} is reserved for the list of models: choose another path")
        });
        let at = format!("{at}.models");
        problems.check(count <= MAX_MODELS, &at, || {
            format!("expected at most {MAX_MODELS} models, found {count}")
        });
        for name in self.models.iter().take(MAX_MODELS) {
            // A comma usually means that a list was written as one text.
            let has_separator = name.contains(|c: char| c.is_whitespace() || c.is_control() || c == ',');
            problems.check((1..=MAX_MODEL_BYTES).contains(&name.len()) && !has_separator, &at, || {
                format!(
                    "expected a name of 1 to {MAX_MODEL_BYTES} bytes without spaces, commas or control characters, such \
                     as Qwen/Qwen3-8B, found {:?}",
                    first_bytes(name, 2 * MAX_MODEL_BYTES)
                )
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::PythonSource;
    use crate::{StageIndex, StageSpec};

    fn problem(routes: &[(&str, &[&str])]) -> String {
        let source = PythonSource {
            dir: "/srv".into(),
            ..PythonSource::default()
        };
        let mut spec = PipelineSpec::new("a".parse().unwrap(), source, vec![StageSpec::new("a", "m", "A")]);
        let route = |&(path, models): &(&str, &[&str])| RouteSpec {
            path: path.into(),
            models: models.iter().map(ToString::to_string).collect(),
            public: path.ends_with("public"),
            stages: vec![StageIndex(0)],
            ..RouteSpec::default()
        };
        spec.keys = crate::KeyPolicy::Required;
        spec.routes = routes.iter().map(route).collect();
        spec.validate()
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default()
    }

    #[test]
    fn routes_share_a_path_if_their_models_differ() {
        assert_eq!(
            problem(&[("/v1", &["a", "Q/é:8b"]), ("/v1", &["A"]), ("/v2/x", &["a"])]),
            ""
        );
        assert!(
            problem(&[("/v1", &["a"]), ("/v1", &["b", "a"])])
                .starts_with("routes[1].models: the model \"a\"")
        );
        assert!(problem(&[("/v1", &["a"]), ("/v1", &[])]).contains("set `models` for both"));
        assert!(problem(&[("/v1", &[]), ("/v1", &["a"])]).contains("set `models` for both"));
    }

    #[test]
    fn a_public_route_cannot_share_its_stage_with_another_protected_model() {
        assert_eq!(problem(&[("/v1", &["a"]), ("/v1/public", &["a"])]), "");
        assert!(
            problem(&[("/v1", &["a"]), ("/v1/public", &["b"])])
                .starts_with("routes[1].public: its stage also serves the model \"a\"")
        );
    }

    #[test]
    fn invalid_paths_and_names_are_rejected() {
        for path in ["/v1/models", "/v1/models/a"] {
            assert!(problem(&[(path, &["a"])]).starts_with("routes[0].path"), "{path}");
        }
        for name in ["", "a b", "a,b", "a\u{1b}", &"a".repeat(MAX_MODEL_BYTES + 1)] {
            assert!(
                problem(&[("/v1", &[name])]).starts_with("routes[0].models: expected a name"),
                "{name}"
            );
        }
        assert!(problem(&[("/v1", &["a"; MAX_MODELS + 1])]).ends_with("found 257"));
    }
}
