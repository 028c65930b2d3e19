//! Specification of a pipeline: its stages, their workers, and its routes.

mod calls;
pub mod conda;
mod containers;
mod engine;
mod header;
mod host;
mod image;
mod jobs;
pub(crate) mod millis;
mod model_files;
mod models;
mod nodes;
mod optional_millis;
pub mod protocol;
pub mod requirements;
mod resources;
pub mod rollout;
mod route;
mod scaling;
mod secret_use;
mod secrets;
mod source;
mod spread;
mod stage;
mod timeouts;
mod websockets;

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::calls::DEFAULT_CALLER_CONCURRENCY;
pub use self::engine::{
    Affinity, DEFAULT_ENGINE_CONCURRENCY, DEFAULT_ENGINE_ROUTE, DEFAULT_ENGINE_TIMEOUT, DEFAULT_HEALTH_PATH,
    DEFAULT_START_TIMEOUT, EngineRules, EngineSpec, Sessions,
};
use self::header::is_header_name;
pub use self::host::{normalize_host, split_address};
pub use self::image::{
    CONTAINER_RUNTIMES, CONTAINERS_LABEL, DEFAULT_REGISTRY, IMAGE_SECRET, ImageName, ImageSpec,
};
pub use self::jobs::MAX_PARALLEL_JOBS;
pub use self::model_files::{MAX_FILE_PATTERNS, MAX_MODEL_REPOS, ModelFiles, ModelKind};
pub use self::models::{MAX_MODEL_BYTES, MAX_MODELS, MODELS_PATH};
pub use self::nodes::{HOST_NETWORK_LABEL, MAX_NODES_PER_REPLICA};
pub use self::protocol::{Protocol, TENSOR_MODELS_PATH};
use self::rollout::{MIN_STEP_TIMEOUT, RolloutSpec};
pub use self::route::{DEFAULT_JOB_KEEP, JobSpec, RESERVED_PATHS, RouteIndex, RouteSpec, contains_path};
pub use self::scaling::{DEFAULT_MAX_START_WAIT, DEFAULT_TARGET_LOAD};
pub use self::secret_use::SecretUse;
pub use self::source::{MAX_REQUIREMENT_BYTES, MAX_REQUIREMENTS, PythonSource, check_requirement};
pub use self::spread::{MAX_SPREADS, Spread};
pub use self::stage::{
    Batching, DEFAULT_ATTEMPTS, DEFAULT_MIME, DEFAULT_TIMEOUT, DEFAULT_WAIT, Delivery, MAX_ATTEMPTS,
    MAX_BATCH_SIZE, MAX_CONCURRENCY, MAX_REPLICAS, MAX_STAGE_HEADERS, StageSpec,
};
use crate::id::{PipelineName, StageIndex};
use crate::key::KeyPolicy;

/// Maximum number of stages, and maximum number of routes, in a pipeline. Limits the size of messages.
pub const MAX_STAGES: usize = 256;

/// Maximum size of the headers forwarded with a request. Equal to the gateway's limit for all headers of a request.
pub const MAX_HEADER_BYTES: usize = 64 * 1024;

/// Maximum size of the OpenAPI document, in bytes. On a cluster, [`MAX_SPEC_BYTES`] applies, too.
pub const MAX_OPENAPI_BYTES: usize = 1024 * 1024;

/// Maximum size of a specification on a cluster, as JSON. With the user and the ID of a deployment, it fills an entry of
/// the Raft log.
pub const MAX_SPEC_BYTES: usize = 65_000;

/// MOSEC's default for `--capacity`, the length of each stage's queue.
pub const DEFAULT_CAPACITY: u32 = 1024;
/// MOSEC's default for `--max-request-size`.
pub const DEFAULT_MAX_REQUEST_BYTES: u64 = 10 * 1024 * 1024;
/// MOSEC's default path for a service that defines no routes.
pub const DEFAULT_ROUTE: &str = "/inference";
/// Path of the page on which users try the routes. A route with this path replaces the page.
pub const PLAYGROUND_PATH: &str = "/openapi/playground/";

/// Default of [`PipelineSpec::drain_timeout`].
pub const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum size of a payload in a frame or a call. It bounds the memory that one connection can use.
pub const MAX_LINK_REQUEST_BYTES: u64 = 64 * 1024 * 1024;

/// Limit for [`PipelineSpec::max_request_bytes`] on a cluster. Twice as much would not fit into a block of shared memory.
pub const MAX_CLUSTER_REQUEST_BYTES: u64 = 1 << 30;

/// Specification of one revision of a pipeline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PipelineSpec {
    pub name: PipelineName,
    pub source: PythonSource,
    pub stages: Vec<StageSpec>,
    pub routes: Vec<RouteSpec>,
    /// Maximum time from a request's arrival to its response.
    #[serde(with = "millis")]
    pub timeout: Duration,
    /// Length of each stage's queue, in requests.
    pub capacity: u32,
    pub max_request_bytes: u64,
    /// The service's OpenAPI document as JSON. If `None`, the gateway generates one from the routes.
    #[serde(default)]
    pub openapi: Option<String>,
    /// Time for which jobs and requests that have a connection continue when their replica stops. See [`Self::drain_time`].
    #[serde(default, skip_serializing_if = "Option::is_none", with = "optional_millis")]
    pub drain_timeout: Option<Duration>,
    /// Whether requests need an API key.
    #[serde(default, skip_serializing_if = "KeyPolicy::is_none")]
    pub keys: KeyPolicy,
    /// How this revision replaces the previous one.
    #[serde(default)]
    pub rollout: RolloutSpec,
    /// Time without requests after which the pipeline stops. It may also stop to make room. `None`: it always runs.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "optional_millis")]
    pub idle_timeout: Option<Duration>,
    /// Maximum time that a request waits for a start. `None`: [`DEFAULT_MAX_START_WAIT`].
    #[serde(default, skip_serializing_if = "Option::is_none", with = "optional_millis")]
    pub max_start_wait: Option<Duration>,
    /// If resources are short, pipelines with a higher number get them first.
    #[serde(default, skip_serializing_if = "scaling::is_zero")]
    pub priority: u32,
    /// Names of the features without which a process must not run the pipeline. They may be those of a later build.
    /// The conversion to a message adds the names, so a new specification leaves this empty.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub required_features: BTreeSet<String>,
}

/// A validation error in a specification.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{path}: {problem}")]
pub struct InvalidSpec {
    /// Path of the invalid key, such as `stages[1].replicas`.
    pub path: String,
    pub problem: String,
}

impl PipelineSpec {
    /// Creates a pipeline with MOSEC's defaults and one route, `/inference`, through all stages.
    pub fn new(name: PipelineName, source: PythonSource, stages: Vec<StageSpec>) -> Self {
        let all = (0u16..).map(StageIndex).take(stages.len()).collect();
        Self {
            name,
            source,
            stages,
            routes: vec![RouteSpec {
                path: DEFAULT_ROUTE.into(),
                stages: all,
                ..RouteSpec::default()
            }],
            timeout: DEFAULT_TIMEOUT,
            capacity: DEFAULT_CAPACITY,
            max_request_bytes: DEFAULT_MAX_REQUEST_BYTES,
            openapi: None,
            drain_timeout: None,
            keys: KeyPolicy::None,
            rollout: RolloutSpec::default(),
            idle_timeout: None,
            max_start_wait: None,
            priority: 0,
            required_features: BTreeSet::new(),
        }
    }

    pub fn stage(&self, index: StageIndex) -> Option<&StageSpec> {
        self.stages.get(usize::from(index.0))
    }

    pub fn route(&self, index: RouteIndex) -> Option<&RouteSpec> {
        self.routes.get(usize::from(index.0))
    }

    /// Returns the names of the request headers that the stages of a route receive, without duplicates.
    pub fn headers_of(&self, route: &RouteSpec) -> BTreeSet<&str> {
        let stages = route.stages.iter().filter_map(|&stage| self.stage(stage));
        stages
            .flat_map(|stage| stage.request_headers.iter().map(String::as_str))
            .collect()
    }

    /// Returns the maximum time from a request's arrival to the end of its response.
    ///
    /// Each event of a stream extends the deadline of its request. So a stream can exceed `timeout`, but at most by the
    /// timeout of one `forward` call of its stage. Requests with a connection have no limit, but when a replica stops, they end
    /// after `drain_timeout`. The same applies to jobs.
    pub fn longest_request(&self) -> Duration {
        let last_stages = self.routes.iter().filter_map(|route| self.stage(route.last()?));
        let longest = last_stages.filter_map(|stage| match stage.max_concurrency {
            Some(_) => Some(self.drain_time()),
            None => stage.streaming.then_some(stage.timeout),
        });
        let of_jobs = self.has_jobs().then(|| self.drain_time());
        self.longest_timeout() + longest.chain(of_jobs).max().unwrap_or_default()
    }

    /// Returns how long the replicas of a rollout step may take to become ready, unless the user sets a limit: the longest
    /// `start_timeout` of a stage, but at least [`MIN_STEP_TIMEOUT`].
    pub fn step_timeout(&self) -> Duration {
        let of_stage = |stage: &StageSpec| match &stage.engine {
            Some(engine) => engine.start_timeout,
            None => stage.start_timeout.unwrap_or(DEFAULT_START_TIMEOUT),
        };
        self.stages
            .iter()
            .map(of_stage)
            .fold(MIN_STEP_TIMEOUT, Duration::max)
    }

    /// Checks everything that can be checked without Python or a cluster.
    ///
    /// # Errors
    ///
    /// Returns the first problem.
    pub fn validate(&self) -> Result<(), InvalidSpec> {
        let mut problems = Problems::with_limit(1);
        self.collect_problems(&mut problems);
        problems.into_result()
    }

    /// Like [`validate`](Self::validate), but also applies the limits of a cluster.
    ///
    /// # Errors
    ///
    /// Returns the first problem.
    pub fn validate_for_cluster(&self) -> Result<(), InvalidSpec> {
        let mut problems = Problems::with_limit(1);
        self.collect_cluster_problems(&mut problems);
        problems.into_result()
    }

    /// Like [`validate_for_cluster`](Self::validate_for_cluster), but returns all problems.
    pub fn problems_for_cluster(&self) -> Vec<InvalidSpec> {
        let mut problems = Problems::with_limit(usize::MAX);
        self.collect_cluster_problems(&mut problems);
        problems.errors
    }

    fn collect_problems(&self, problems: &mut Problems) {
        // This comes first, because missing settings may cause the other problems.
        if let Err(error) = self.check_features() {
            problems.check(false, "required_features", || error.to_string());
        }
        problems.check((1..=MAX_STAGES).contains(&self.stages.len()), "stages", || {
            format!("expected 1 to {MAX_STAGES} stages, found {}", self.stages.len())
        });
        problems.check((1..=MAX_STAGES).contains(&self.routes.len()), "routes", || {
            format!("expected 1 to {MAX_STAGES} routes, found {}", self.routes.len())
        });
        self.source.validate(self.has_workers(), problems);
        problems.check(!self.timeout.is_zero(), "timeout", || {
            "expected a time above zero, found 0".into()
        });
        problems.check(self.capacity >= 1, "capacity", || {
            "expected at least 1 request, found 0".into()
        });
        problems.check(self.max_request_bytes >= 1, "max_request_bytes", || {
            "expected at least 1 byte, found 0".into()
        });
        let openapi_bytes = self.openapi.as_ref().map_or(0, String::len);
        problems.check(openapi_bytes <= MAX_OPENAPI_BYTES, "openapi", || {
            format!("expected at most {MAX_OPENAPI_BYTES} bytes, found {openapi_bytes}")
        });
        self.rollout.validate(problems);
        self.validate_scaling(problems);
        let mut names = BTreeSet::new();
        for (index, stage) in self.stages.iter().enumerate() {
            stage.validate(&format!("stages[{index}]"), problems);
            problems.check(
                names.insert(&stage.name),
                &format!("stages[{index}].name"),
                || {
                    format!(
                        "the name {:?} is already used by another stage: choose a different one",
                        stage.name
                    )
                },
            );
            self.validate_affinity(index, stage, problems);
            self.validate_anti_affinity(index, stage, problems);
            let is_called = || self.calls().any(|(_, callee)| usize::from(callee.0) == index);
            problems.check(stage.sessions().is_none() || !is_called(), &format!("stages[{index}].sessions"), || {
                format!("calls cannot keep a session, but stage {:?} is in `calls`: remove `sessions`, or let the caller use a route of the gateway", stage.name)
            });
        }
        self.validate_websockets(problems);
        for (index, route) in self.routes.iter().enumerate() {
            self.validate_route(&format!("routes[{index}]"), route, problems);
        }
        self.validate_calls(problems);
        self.validate_jobs(problems);
        self.validate_protocols(problems);
        self.validate_shared_paths(problems);
        self.validate_public_models(problems);
        self.validate_include_usage(problems);
    }

    fn validate_route(&self, at: &str, route: &RouteSpec, problems: &mut Problems) {
        route.validate(at, self.stages.len(), problems);
        let mut stages = route.stages.iter().filter_map(|&stage| self.stage(stage));
        let has_engine = stages.any(|stage| stage.engine.is_some());
        problems.check(
            route.stages.len() <= 1 || !has_engine,
            &format!("{at}.stages"),
            || "expected an engine as the only stage of its route, found other stages".into(),
        );
        let earlier_stages = route.stages.iter().rev().skip(1);
        for stage in earlier_stages.filter_map(|&stage| self.stage(stage)) {
            problems.check(
                stage.max_concurrency.is_none() || stage.engine.is_some(),
                &format!("{at}.stages"),
                || {
                    format!(
                        "expected {:?} as the last stage, because it {}",
                        stage.name,
                        match stage.calls.is_empty() {
                            true => "yields, runs in steps or has `max_concurrency`",
                            false => "has `calls`: let it call the later stages, too",
                        }
                    )
                },
            );
        }
        problems.check(route.path != "/" || has_engine, &format!("{at}.path"), || {
            "'/' is reserved, try another one: only an engine can have it".into()
        });
        problems.check(
            route.strip.is_empty() || route.stages.is_empty() || has_engine,
            &format!("{at}.strip"),
            || "only applies to routes with an engine: remove it".into(),
        );
        problems.check(
            route.methods.is_empty() || !has_engine,
            &format!("{at}.methods"),
            || "does not apply to an engine, which gets all methods: remove it".into(),
        );
    }

    fn validate_affinity(&self, index: usize, stage: &StageSpec, problems: &mut Problems) {
        let is_first = |route: &&RouteSpec| route.first().is_some_and(|it| usize::from(it.0) == index);
        let routes = || self.routes.iter().filter(is_first);
        let problem = match (&stage.engine, &stage.affinity) {
            (Some(engine), None) if engine.affinity == Some(Affinity::Model) => {
                "`model` only applies to workers: use prefix, prompt, header:NAME or cookie:NAME"
            }
            (_, None) => return,
            (Some(_), _) => "only applies to workers: set the `affinity` of the engine instead",
            (_, Some(Affinity::Prompt)) => {
                "`prompt` only applies to stages with `engine`: use header:NAME, cookie:NAME or model"
            }
            (_, Some(Affinity::Prefix)) => {
                "`prefix` only applies to stages with `engine`: use header:NAME, cookie:NAME or model"
            }
            _ if routes().next().is_none() => {
                "only applies to the first stage of a route, and not to calls or later stages: remove it"
            }
            (_, Some(Affinity::Model)) if routes().all(|route| route.models.is_empty()) => {
                "`model` needs a route with `models`: list them, or use header:NAME or cookie:NAME"
            }
            _ => return,
        };
        problems.check(false, &format!("stages[{index}].affinity"), || problem.into());
    }

    fn validate_anti_affinity(&self, stage_index: usize, stage: &StageSpec, problems: &mut Problems) {
        let at = format!("stages[{stage_index}].anti_affinity");
        let mut seen = BTreeSet::new();
        for other in &stage.anti_affinity {
            problems.check(usize::from(other.0) < self.stages.len(), &at, || {
                format!(
                    "stage {other} does not exist: the pipeline has {} stages, counted from 0",
                    self.stages.len()
                )
            });
            problems.check(usize::from(other.0) != stage_index, &at, || {
                "expected other stages, found the stage itself: to keep its own replicas on different nodes, use \
                 `spread: {by: node, max: 1}`"
                    .into()
            });
            problems.check(seen.insert(other), &at, || {
                format!("stage {other} is listed twice: remove one entry")
            });
        }
    }

    /// Returns whether requests and results may be too large for a frame (ADR 87).
    pub fn has_large_payloads(&self) -> bool {
        self.max_request_bytes > MAX_LINK_REQUEST_BYTES
    }

    fn collect_cluster_problems(&self, problems: &mut Problems) {
        self.collect_problems(problems);
        self.validate_installer_secrets(problems);
        let bytes = self.max_request_bytes;
        problems.check(bytes <= MAX_CLUSTER_REQUEST_BYTES, "max_request_bytes", || {
            let limit = MAX_CLUSTER_REQUEST_BYTES >> 30;
            format!("expected at most {limit} GiB, the limit for requests in a cluster, found {bytes} bytes")
        });
    }
}

/// Collects validation errors, up to a maximum number.
///
/// A specification from the network can contain any number of errors, so servers only collect the first one.
pub(crate) struct Problems {
    errors: Vec<InvalidSpec>,
    limit: usize,
}

impl Problems {
    pub(crate) fn with_limit(limit: usize) -> Self {
        let errors = Vec::new();
        Self { errors, limit }
    }

    /// Records a problem with the key at `path` if `is_valid` is false.
    pub(crate) fn check(&mut self, is_valid: bool, path: &str, problem: impl FnOnce() -> String) {
        if !is_valid && self.errors.len() < self.limit {
            self.errors.push(InvalidSpec {
                path: path.to_owned(),
                problem: problem(),
            });
        }
    }

    pub(crate) fn into_result(self) -> Result<(), InvalidSpec> {
        self.errors.into_iter().next().map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Returns a valid pipeline of two stages on one route.
    pub(super) fn spec() -> PipelineSpec {
        let source = PythonSource {
            dir: "/srv/echo".into(),
            main: Some("server.py".into()),
            ..Default::default()
        };
        let stage = |name| StageSpec {
            replicas: 2,
            ..StageSpec::new(name, "__main__", "Echo")
        };
        let name = PipelineName::new("echo").unwrap();
        PipelineSpec::new(name, source, vec![stage("A_1"), stage("B_2")])
    }

    #[test]
    fn a_valid_spec_passes_validation_and_can_be_serialized() {
        let spec = spec();
        assert_eq!(spec.validate(), Ok(()));
        let json = serde_json::to_string(&spec).unwrap();
        assert_eq!(serde_json::from_str::<PipelineSpec>(&json).unwrap(), spec);
    }

    fn spread_by(label: &str, max: Option<u32>) -> Spread {
        Spread {
            by: label.into(),
            max,
        }
    }

    #[test]
    fn errors_name_the_invalid_key() {
        type Edit = fn(&mut PipelineSpec);
        let cases: &[(&str, Edit)] = &[
            ("stages", |s| s.stages.clear()),
            ("required_features", |s| {
                s.required_features = ["later".into()].into()
            }),
            ("required_features", |s| {
                s.required_features = ["priority".into()].into()
            }),
            ("routes", |s| s.routes.clear()),
            ("source.dir", |s| s.source.dir = "here".into()),
            ("timeout", |s| s.timeout = Duration::ZERO),
            ("capacity", |s| s.capacity = 0),
            ("openapi", |s| s.openapi = Some("x".repeat(MAX_OPENAPI_BYTES + 1))),
            ("stages[0].replicas", |s| s.stages[0].replicas = 0),
            ("stages[1].max_batch_size", |s| {
                s.stages[1].max_batch_size = 70_000
            }),
            ("stages[1].name", |s| s.stages[1].name = "A_1".into()),
            ("stages[0].env", |s| s.stages[0].env = vec![BTreeMap::new()]),
            ("stages[0].attempts", |s| s.stages[0].attempts = 0),
            ("stages[0].max_requests", |s| s.stages[0].max_requests = Some(0)),
            ("stages[0].args", |s| s.stages[0].args = Some("[1]".into())),
            ("stages[0].preload", |s| {
                s.stages[0].env = vec![Default::default(), [("A".into(), "1".into())].into()];
                (s.stages[0].replicas, s.stages[0].preload) = (2, true);
            }),
            ("stages[0].max_memory", |s| s.stages[0].max_memory = Some(0)),
            ("stages[0].spread[0].by", |s| {
                s.stages[0].spread = vec![spread_by("", None)]
            }),
            ("stages[0].spread[1].by", |s| {
                s.stages[0].spread = vec![spread_by("zone", None); 2]
            }),
            ("stages[0].spread[0].max", |s| {
                s.stages[0].spread = vec![spread_by("zone", Some(0))]
            }),
            ("stages[0].spread", |s| {
                s.stages[0].spread = vec![spread_by("zone", None); 9]
            }),
            ("stages[0].affinity", |s| {
                s.stages[0].affinity = Some(Affinity::Prompt)
            }),
            ("stages[0].affinity", |s| {
                s.stages[0].affinity = Some(Affinity::Prefix)
            }),
            ("stages[0].affinity", |s| {
                s.stages[0].affinity = Some(Affinity::Model)
            }),
            ("stages[0].anti_affinity", |s| {
                s.stages[0].anti_affinity = vec![StageIndex(0)]
            }),
            ("stages[1].anti_affinity", |s| {
                s.stages[1].anti_affinity = vec![StageIndex(2)]
            }),
            ("stages[1].anti_affinity", |s| {
                s.stages[1].anti_affinity = vec![StageIndex(0); 2]
            }),
            ("routes[0].path", |s| s.routes[0].path = "inference".into()),
            ("routes[0].path", |s| s.routes[0].path = "/metrics".into()),
            ("routes[0].stages", |s| s.routes[0].stages = vec![StageIndex(2)]),
            ("routes[0].stages", |s| {
                s.routes[0].stages = vec![StageIndex(1), StageIndex(1)]
            }),
            ("routes[0].stages", |s| {
                s.stages[1] = StageSpec::with_engine("e", EngineSpec::new("serve {socket}"))
            }),
            ("routes[0].methods", |s| s.routes[0].methods = vec!["get".into()]),
            ("routes[0].methods", |s| {
                s.routes[0].methods = vec!["GET".into(); 2]
            }),
            ("routes[0].methods", |s| {
                s.routes[0].path = "/healthz".into();
                s.routes[0].methods = vec!["GET".into()];
            }),
            ("routes[0].strip", |s| s.routes[0].strip = "/inference".into()),
            ("routes[1].path", |s| s.routes.push(s.routes[0].clone())),
        ];
        for (path, edit) in cases {
            let mut spec = spec();
            edit(&mut spec);
            assert_eq!(spec.validate().map_err(|e| e.path), Err((*path).to_owned()));
        }
    }

    #[test]
    fn all_problems_can_be_listed() {
        let mut spec = spec();
        spec.capacity = 0;
        spec.max_request_bytes = MAX_CLUSTER_REQUEST_BYTES + 1;
        spec.stages[0].replicas = 0;
        spec.stages[1].name = "A_1".into();
        spec.stages[1].timeout = Duration::ZERO;
        let problems = spec.problems_for_cluster();
        let paths: Vec<_> = problems.iter().map(|problem| problem.path.as_str()).collect();
        let expected = [
            "capacity",
            "stages[0].replicas",
            "stages[1].timeout",
            "stages[1].name",
            "max_request_bytes",
        ];
        assert_eq!(paths, expected);
        assert_eq!(spec.validate(), Err(problems[0].clone()));
    }

    #[test]
    fn a_cluster_limits_the_size_of_requests() {
        let with_limit = |bytes| PipelineSpec {
            max_request_bytes: bytes,
            ..spec()
        };
        assert_eq!(
            with_limit(MAX_CLUSTER_REQUEST_BYTES).validate_for_cluster(),
            Ok(())
        );
        let too_large = with_limit(MAX_CLUSTER_REQUEST_BYTES + 1);
        assert_eq!(too_large.validate(), Ok(()), "the limit only applies to clusters");
        let error = too_large.validate_for_cluster().unwrap_err().to_string();
        let expected = "max_request_bytes: expected at most 1 GiB, the limit for requests in a cluster, found 1073741825 bytes";
        assert_eq!(error, expected);
        let invalid = PipelineSpec {
            capacity: 0,
            ..spec()
        };
        assert_eq!(invalid.validate_for_cluster().unwrap_err().path, "capacity");
    }

    #[test]
    fn a_stage_timeout_longer_than_the_request_timeout_is_unused() {
        let mut spec = spec();
        assert_eq!(
            spec.stages_with_unused_timeout().count(),
            0,
            "the default timeouts are equal"
        );
        spec.stages[1].timeout = spec.timeout + Duration::from_millis(1);
        assert_eq!(
            spec.stages_with_unused_timeout().collect::<Vec<_>>(),
            [&spec.stages[1]]
        );
        spec.stages[1].streaming = true;
        assert_eq!(spec.stages_with_unused_timeout().count(), 0);
    }

    #[test]
    fn a_stream_may_take_longer_than_the_timeout() {
        let mut spec = spec();
        spec.stages[1].timeout = Duration::from_secs(300);
        assert_eq!(spec.longest_request(), spec.timeout);
        spec.stages[0].streaming = true;
        assert_eq!(
            spec.longest_request(),
            spec.timeout,
            "only a route's last stage can stream"
        );
        spec.stages[1].streaming = true;
        assert_eq!(spec.longest_request(), spec.timeout + Duration::from_secs(300));
    }
}
