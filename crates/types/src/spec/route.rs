//! Routes: HTTP paths and the stages that process their requests.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::host::check_host;
use super::protocol::{Protocol, model_path};
use super::{Problems, optional_millis};
use crate::id::StageIndex;

/// Position of a route in its pipeline, counted from zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RouteIndex(pub u16);

/// Paths that the gateway serves itself. An engine may take over `/`.
pub const RESERVED_PATHS: &[&str] = &[
    "/",
    "/metrics",
    "/openapi",
    "/openapi/metadata.json",
    "/openapi/swagger",
    "/openapi/swagger/",
];

/// HTTP methods that a route may list.
const METHODS: [&str; 6] = ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];

/// Maximum of [`RouteSpec::timeout`]. Not even a job may take longer.
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// A path and the stages that process its requests, in order.
///
/// If the stage is an engine, the route also includes all paths below `path`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RouteSpec {
    /// If set, the route gets only the requests for this host name, and goes before the routes without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    pub path: String,
    pub stages: Vec<StageIndex>,
    /// Start of `path` that is removed before an engine gets the request. Empty if the engine gets the whole path.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub strip: String,
    /// HTTP methods that the route accepts. `GET` includes `HEAD`. If empty, the route accepts only `POST`, and the
    /// gateway responds to requests without a body, as in MOSEC.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub methods: Vec<String>,
    /// Whether the route needs no API key, even if its pipeline requires keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub public: bool,
    /// Values of a request's field `model` that select this route. If empty, the route gets all requests of its path.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub models: Vec<String>,
    /// If set, the route also accepts jobs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jobs: Option<JobSpec>,
    /// Maximum wait for the response, and then for each part of a stream. Replaces the timeout of the pipeline.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "optional_millis")]
    pub timeout: Option<Duration>,
    /// If set, the route also has the paths that this protocol defines below `path`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<Protocol>,
}

/// Default of [`JobSpec::keep`].
pub const DEFAULT_JOB_KEEP: Duration = Duration::from_secs(24 * 3600);

/// The settings for the jobs of one route.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobSpec {
    /// Time for which a finished job and its result are stored. `None`: [`DEFAULT_JOB_KEEP`].
    #[serde(default, skip_serializing_if = "Option::is_none", with = "optional_millis")]
    pub keep: Option<Duration>,
    /// Maximum number of running jobs, at all gateways together. `None`: as many as the replicas can process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parallel: Option<u32>,
}

impl RouteSpec {
    /// Returns the name of the route in reports, metrics and the job store: its host, if it has one, followed by its path.
    pub fn address(&self) -> Cow<'_, str> {
        match &self.host {
            Some(host) => format!("{host}{}", self.path).into(),
            None => self.path.as_str().into(),
        }
    }

    /// Returns whether the protocol of this route answers requests for `path`.
    pub(super) fn has_call(&self, path: &str) -> bool {
        self.protocol.is_some() && model_path(path) == Some(self.path.as_str())
    }

    pub(super) fn validate(&self, at: &str, stages: usize, problems: &mut Problems) {
        if let Some(Err(problem)) = self.host.as_deref().map(check_host) {
            problems.check(false, &format!("{at}.host"), || problem);
        }
        let path = format!("{at}.path");
        problems.check(
            self.path.starts_with('/') && !self.path.contains(['?', '#', '{', '}']),
            &path,
            || {
                format!(
                    "expected a path that starts with '/' and has no '?', '#' or braces, found {:?}",
                    self.path
                )
            },
        );
        problems.check(
            self.path == "/" || !RESERVED_PATHS.contains(&self.path.as_str()),
            &path,
            || format!("'{}' is reserved, try another one", self.path),
        );
        problems.check(
            self.strip.is_empty() || contains_path(&self.strip, &self.path),
            &format!("{at}.strip"),
            || {
                format!(
                    "expected the start of the path {:?}, up to a '/', found {:?}",
                    self.path, self.strip
                )
            },
        );
        if let Some(timeout) = self.timeout {
            problems.check(
                !timeout.is_zero() && timeout <= MAX_TIMEOUT,
                &format!("{at}.timeout"),
                || format!("expected a time above zero and up to 24h, found {timeout:?}"),
            );
        }
        self.validate_models(at, problems);
        self.validate_methods(&format!("{at}.methods"), problems);
        let path = format!("{at}.stages");
        problems.check(!self.stages.is_empty(), &path, || {
            "expected at least one stage, found none".into()
        });
        let mut seen = BTreeSet::new();
        for stage in &self.stages {
            problems.check(usize::from(stage.0) < stages, &path, || {
                format!("stage {stage} does not exist: the pipeline has {stages} stages, counted from 0")
            });
            problems.check(seen.insert(stage), &path, || {
                format!("stage {stage} is listed twice: remove one entry")
            });
        }
    }

    fn validate_methods(&self, at: &str, problems: &mut Problems) {
        let mut seen = BTreeSet::new();
        for method in &self.methods {
            problems.check(METHODS.contains(&method.as_str()), at, || {
                let known = METHODS.join(", ");
                format!("expected one of {known}, found {method:?} (GET includes HEAD)")
            });
            problems.check(seen.insert(method), at, || {
                format!("{method:?} is listed twice: remove one entry")
            });
            problems.check(method != "GET" || self.path != "/healthz", at, || {
                "GET /healthz is the health page of the gateway: choose another path".into()
            });
        }
    }

    /// Returns the path to which clients send their data.
    pub fn request_path(&self) -> String {
        self.path.clone() + self.protocol.map_or("", |_| "/infer")
    }

    /// Returns the HTTP methods that the route accepts, without `HEAD`.
    pub fn accepted_methods(&self) -> impl Iterator<Item = &str> {
        let default = self.methods.is_empty().then_some("POST");
        self.methods.iter().map(String::as_str).chain(default)
    }

    /// Returns the stage after `stage` on this route, or `None` if `stage` is the last one.
    pub fn next(&self, stage: StageIndex) -> Option<StageIndex> {
        let at = self.stages.iter().position(|&s| s == stage)?;
        self.stages.get(at + 1).copied()
    }

    /// Returns the first stage. Validated routes always have one.
    pub fn first(&self) -> Option<StageIndex> {
        self.stages.first().copied()
    }

    /// Returns the last stage. Validated routes always have one.
    pub fn last(&self) -> Option<StageIndex> {
        self.stages.last().copied()
    }
}

/// Returns whether `path` is equal to `parent` or below it.
pub fn contains_path(parent: &str, path: &str) -> bool {
    let rest = path.strip_prefix(parent.strip_suffix('/').unwrap_or(parent));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_follow_the_order_of_the_route() {
        let route = RouteSpec {
            path: "/x".into(),
            stages: vec![StageIndex(2), StageIndex(0)],
            ..RouteSpec::default()
        };
        assert_eq!(route.next(StageIndex(2)), Some(StageIndex(0)));
        assert_eq!(route.next(StageIndex(0)), None);
        assert_eq!(route.next(StageIndex(1)), None);
        assert_eq!(
            (route.first(), route.last()),
            (Some(StageIndex(2)), Some(StageIndex(0)))
        );
    }

    #[test]
    fn paths_below_a_route_belong_to_it() {
        for (parent, path, expected) in [
            ("/v1", "/v1", true),
            ("/v1", "/v1/", true),
            ("/v1", "/v1/chat/completions", true),
            ("/v1/", "/v1/models", true),
            ("/v1", "/v10", false),
            ("/v1", "/v", false),
            ("/v1", "/", false),
            ("", "/v1", true),
        ] {
            assert_eq!(contains_path(parent, path), expected, "{path} below {parent}");
        }
    }
}
