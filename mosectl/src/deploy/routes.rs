//! `--route`: serves a route at another path than the code sets, and proposes a path if another pipeline uses it.
//! Also finds the paths that an update removes.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::str::FromStr;

use indexmap::IndexMap;
use mosec_api::ControlError;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::terminal::sanitize;
use mosec_types::PipelineSpec;
use mosec_types::spec::{DEFAULT_ROUTE, RESERVED_PATHS, RouteSpec, split_address};
use serde_json::value::{RawValue, to_raw_value};

/// A value of `--route`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RouteChange {
    /// If `None`, the only route of the pipeline, or else the default route.
    old: Option<String>,
    new: String,
}

impl FromStr for RouteChange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (old, new) = text
            .split_once('=')
            .map_or((None, text), |(old, new)| (Some(old), new));
        if !old.into_iter().chain([new]).all(|path| path.starts_with('/')) {
            return Err("expected a path such as /echo, or two paths such as /embed=/v2/embed".into());
        }
        Ok(Self {
            old: old.map(str::to_owned),
            new: new.to_owned(),
        })
    }
}

impl RouteChange {
    /// Changes the path of a route, also in the OpenAPI document. The caller must validate `spec` afterwards.
    pub(crate) fn apply(&self, spec: &mut PipelineSpec) -> Result {
        let old = self
            .old
            .as_deref()
            .unwrap_or_else(|| implied_path(spec))
            .to_owned();
        let new = &self.new;
        if !spec.routes.iter().any(|route| route.path == old) {
            let paths: Vec<_> = spec.routes.iter().map(|route| route.path.as_str()).collect();
            let hint = format!("use --route OLD={new}, where OLD is one of {}", paths.join(", "));
            return Err(Failure::usage(format!("the pipeline has no route {old}")).hint(hint));
        }
        // Routes with models may share the path.
        for index in 0..spec.routes.len() {
            if spec.routes[index].path != old {
                continue;
            }
            if let Some(end) = engine_path(spec, &spec.routes[index]) {
                let start = new.strip_suffix(end).ok_or_else(|| {
                    Failure::usage(format!(
                        "the engine of route {old} expects paths that start with {end}"
                    ))
                    .hint(format!("use --route {old}={new}{end}"))
                })?;
                spec.routes[index].strip = start.to_owned();
            }
            spec.routes[index].path.clone_from(new);
        }
        if let Some(renamed) = spec
            .openapi
            .as_deref()
            .and_then(|text| rename_in_openapi(text, &old, new))
        {
            spec.openapi = Some(renamed);
        }
        Ok(())
    }
}

/// The paths that an update of a pipeline removes and adds, and the models that it removes.
pub(crate) struct PathChanges<'a> {
    removed: Vec<&'a str>,
    added: Vec<&'a str>,
    has_one_route: bool,
    removed_models: Vec<&'a str>,
    /// The addresses whose paths remain, but only for other hosts.
    moved: BTreeSet<Cow<'a, str>>,
}

impl<'a> PathChanges<'a> {
    pub(crate) fn new(serving: impl Iterator<Item = &'a PipelineSpec>, new: &'a PipelineSpec) -> Self {
        let paths = |spec: &'a PipelineSpec| spec.routes.iter().map(|route| route.path.as_str());
        let serving: Vec<_> = serving.collect();
        let models: BTreeSet<_> = serving.iter().flat_map(|spec| spec.models()).collect();
        let has_moved = |old: &&RouteSpec| {
            let hosts = Vec::from_iter(
                new.routes
                    .iter()
                    .filter(|it| it.path == old.path)
                    .map(|it| &it.host),
            );
            !hosts.is_empty() && !hosts.contains(&&old.host)
        };
        let routes = serving.iter().flat_map(|&spec| &spec.routes);
        let moved = routes.filter(has_moved).map(RouteSpec::address).collect();
        let before: BTreeSet<_> = serving.into_iter().flat_map(paths).collect();
        let after: BTreeSet<_> = paths(new).collect();
        Self {
            removed: before.difference(&after).copied().collect(),
            added: after.difference(&before).copied().collect(),
            has_one_route: after.len() == 1,
            moved,
            removed_models: models.difference(&new.models()).copied().collect(),
        }
    }

    /// Returns an error if a route moves to the default path. The usual cause is a forgotten `--route`.
    pub(crate) fn check_not_moved_to_default(&self) -> Result {
        let ([old], [DEFAULT_ROUTE]) = (&self.removed[..], &self.added[..]) else {
            return Ok(());
        };
        let problem =
            format!("the pipeline serves {old}, but the new revision would serve {DEFAULT_ROUTE} instead");
        let hint = format!("add `--route {old}`, or `--route {DEFAULT_ROUTE}` to move the route");
        Err(Failure::usage(problem).hint(hint))
    }

    /// Returns a line for each removed path and model.
    pub(crate) fn warnings(&self) -> String {
        let warning = |old: &&str| {
            let fix = match self.added[..] {
                [] => "restore its route and deploy again".to_owned(),
                [_] if self.has_one_route => format!("deploy again with `--route {old}`"),
                [new] if self.removed.len() == 1 => format!("deploy again with `--route {new}={old}`"),
                _ => format!(
                    "deploy again with `--route PATH={old}`, where PATH is one of {}",
                    self.added.join(", ")
                ),
            };
            let text = format!(
                "warning: the new revision does not serve {old}, so its clients will get 404: to keep it, {fix}"
            );
            sanitize(&text) + "\n"
        };
        let models = self.removed_models.iter().map(|name| {
            format!(
                "warning: the new revision does not list the model {name:?}: to keep it, add it to `models`\n"
            )
        });
        let moved = self.moved.iter().map(|old| {
            let fix = "to keep it, restore its `host` or `--route-host`";
            sanitize(&format!(
                "warning: the new revision changes the host of the route {old}: {fix}"
            )) + "\n"
        });
        self.removed
            .iter()
            .map(warning)
            .chain(moved)
            .chain(models)
            .collect()
    }
}

/// Returns the URL of a route. Its host, if it has one, replaces that in the URL of the `gateway`.
pub(super) fn url(gateway: Option<&str>, address: &str) -> String {
    match (
        gateway.and_then(|url| url.split_once("://")),
        split_address(address),
    ) {
        (Some((scheme, authority)), (Some(host), path)) => {
            let port = authority
                .rsplit_once(':')
                .and_then(|(_, port)| port.parse::<u16>().ok());
            let port = port.map(|port| format!(":{port}")).unwrap_or_default();
            format!("{scheme}://{host}{port}{path}")
        }
        _ => format!("{}{address}", gateway.unwrap_or_default()),
    }
}

/// Converts the error of a deployment or plan. If another pipeline uses a path of `spec`, proposes `--route`.
pub(crate) fn failure(error: ControlError, context: &'static str, spec: &PipelineSpec) -> Failure {
    // Other rejections have the same code, and only the text contains the path.
    let text = error.to_string();
    let is_taken =
        |route: &&RouteSpec| text.starts_with(&format!("path {:?} is already used", route.address()));
    let failure = Failure::from(anyhow::Error::from(error).context(context));
    match spec.routes.iter().find(is_taken) {
        Some(route) => failure.hint(conflict_hint(spec, route)),
        None => failure,
    }
}

fn conflict_hint(spec: &PipelineSpec, route: &RouteSpec) -> String {
    if !route.models.is_empty() {
        return "to share the path, first deploy the other pipeline with `models` in its route".into();
    }
    if route.path == "/" {
        return "give each app its own host name: set `host` in its route, or add `--route-host NAME`".into();
    }
    let value = propose(spec, route);
    let mut hint = format!("add `--route {value}` to serve this pipeline at another path");
    if engine_path(spec, route).is_some() || route.path.split('/').any(|part| part == "v1") {
        hint += ", or share the path: set `models` in the routes of both pipelines";
    }
    hint
}

/// Returns a value of `--route` that moves `route` to a path with the pipeline's name.
fn propose(spec: &PipelineSpec, route: &RouteSpec) -> String {
    let (name, old) = (&spec.name, route.path.as_str());
    let is_implied = old == implied_path(spec);
    let end = engine_path(spec, route).unwrap_or(if is_implied { "" } else { old });
    let (start, end) = route
        .protocol
        .map_or(("/", end), |_| (mosec_types::spec::TENSOR_MODELS_PATH, ""));
    let mut new = format!("{start}{name}{end}");
    if RESERVED_PATHS.contains(&new.as_str()) || spec.routes.iter().any(|route| route.path == new) {
        new = format!("{start}{name}-2{end}");
    }
    if is_implied { new } else { format!("{old}={new}") }
}

/// Returns the path that a value without `OLD=` replaces.
fn implied_path(spec: &PipelineSpec) -> &str {
    match spec.routes.as_slice() {
        [only] => &only.path,
        _ => DEFAULT_ROUTE,
    }
}

/// Returns the end of the route's path that its engine receives, or `None` if the route has no engine.
fn engine_path<'a>(spec: &PipelineSpec, route: &'a RouteSpec) -> Option<&'a str> {
    spec.stage(route.first()?)?.engine.as_ref()?;
    let path = route.path.trim_end_matches('/');
    Some(
        path.strip_prefix(route.strip.trim_end_matches('/'))
            .unwrap_or(path),
    )
}

/// Returns the document with the new path, or `None` if it does not describe the old one.
fn rename_in_openapi(text: &str, old: &str, new: &str) -> Option<String> {
    // `Value` would sort the fields of schemas.
    let read = |text: &str| serde_json::from_str::<IndexMap<String, Box<RawValue>>>(text).ok();
    let mut document = read(text)?;
    let mut paths = read(document.get("paths")?.get())?;
    // A route with tensors is described below its path.
    let take = |end: &'static str| Some((end, paths.shift_remove(&format!("{old}{end}"))?));
    let (end, operations) = ["", "/infer"].into_iter().find_map(take)?;
    paths.insert(format!("{new}{end}"), operations);
    document.insert("paths".into(), to_raw_value(&paths).ok()?);
    serde_json::to_string(&document).ok()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mosec_manifest::Manifest;

    use super::*;

    const WORKER: &str = "worker: 'm:A'";
    const ENGINE: &str = "engine: 'serve {port}'";

    fn pipeline(program: &str, routes: &str) -> PipelineSpec {
        let text = format!("pipeline: echo\nstages: [{{name: a, {program}}}]\nroutes: [{routes}]");
        Manifest::parse(&text, "pipeline.yaml", Path::new("/"))
            .unwrap()
            .spec
    }

    fn apply(spec: &mut PipelineSpec, value: &str) -> Result {
        value.parse::<RouteChange>().unwrap().apply(spec)
    }

    #[test]
    fn a_conflict_on_a_path_for_models_proposes_to_share_it() {
        for (program, route, expected) in [
            (ENGINE, "{path: /v1}", true),
            (WORKER, "{path: /v1/embeddings}", true),
            (WORKER, "{path: /inference}", false),
        ] {
            let spec = pipeline(program, route);
            let hint = conflict_hint(&spec, &spec.routes[0]);
            assert_eq!(hint.contains("set `models`"), expected, "{hint}");
        }
    }

    #[test]
    fn the_proposed_route_is_accepted() {
        // The first route is the one that another pipeline uses.
        for (program, routes, proposal, path, strip) in [
            (WORKER, "{path: /inference}", "/echo", "/echo", ""),
            (WORKER, "{path: /a}", "/echo", "/echo", ""),
            (WORKER, "{path: /echo}", "/echo-2", "/echo-2", ""),
            (WORKER, "{path: /inference}, {path: /b}", "/echo", "/echo", ""),
            (WORKER, "{path: /a}, {path: /b}", "/a=/echo/a", "/echo/a", ""),
            (ENGINE, "{path: /v1}", "/echo/v1", "/echo/v1", "/echo"),
            (
                ENGINE,
                "{path: /a/v1, strip: /a}",
                "/echo/v1",
                "/echo/v1",
                "/echo",
            ),
            (ENGINE, "{path: /app, strip: /app}", "/echo", "/echo", "/echo"),
        ] {
            let mut spec = pipeline(program, routes);
            assert_eq!(propose(&spec, &spec.routes[0]), proposal, "{routes}");
            apply(&mut spec, proposal).unwrap();
            spec.validate().unwrap();
            let route = &spec.routes[0];
            assert_eq!(
                (route.path.as_str(), route.strip.as_str()),
                (path, strip),
                "{routes}"
            );
        }
    }

    #[test]
    fn invalid_routes_are_rejected_with_a_fix() {
        for (program, routes, value, fix) in [
            (WORKER, "{path: /a}, {path: /b}", "/x", "OLD is one of /a, /b"),
            (WORKER, "{path: /a}", "/b=/x", "OLD is one of /a"),
            (ENGINE, "{path: /v1}", "/x", "use --route /v1=/x/v1"),
        ] {
            let error = apply(&mut pipeline(program, routes), value)
                .unwrap_err()
                .to_string();
            assert!(error.ends_with(fix), "{error}");
        }
        for value in ["", "echo", "/a=b", "=/b"] {
            assert!(value.parse::<RouteChange>().is_err(), "{value}");
        }
    }

    #[test]
    fn removed_paths_are_reported_with_a_fix() {
        for (before, after, is_moved_to_default, fix) in [
            ("{path: /a}", "{path: /a}, {path: /inference}", false, ""),
            ("{path: /a}", "{path: /inference}", true, "`--route /a`\n"),
            (
                "{path: /a}, {path: /c}",
                "{path: /b}, {path: /c}",
                false,
                "`--route /b=/a`\n",
            ),
            ("{path: /a}", "{path: /b}, {path: /c}", false, "one of /b, /c\n"),
            (
                "{path: /a}, {path: /b}",
                "{path: /b}",
                false,
                "its route and deploy again\n",
            ),
        ] {
            let (serving, new) = (pipeline(WORKER, before), pipeline(WORKER, after));
            let changes = PathChanges::new([&serving].into_iter(), &new);
            assert_eq!(
                changes.check_not_moved_to_default().is_err(),
                is_moved_to_default,
                "{after}"
            );
            let text = changes.warnings();
            assert_eq!(text.contains("does not serve /a,"), !fix.is_empty(), "{text}");
            assert!(text.ends_with(fix), "{text}");
        }
    }
}
