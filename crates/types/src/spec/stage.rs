//! Specification of one stage of a pipeline.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::engine::{Affinity, DEFAULT_ENGINE_CONCURRENCY, DEFAULT_ENGINE_TIMEOUT, ENGINE_MIME, EngineSpec};
use super::model_files::{self, ModelFiles};
use super::secret_use::SecretUse;
use super::spread::{self, Spread};
use super::{Problems, is_header_name, millis, optional_millis};
use crate::id::{ReplicaId, StageIndex};
use crate::resources::{ResourceRequirements, VISIBLE_DEVICES};
use crate::units::parse_choice;

/// Maximum number of replicas of one stage.
pub const MAX_REPLICAS: u32 = 4096;
/// Maximum batch size. The network protocol stores the number of requests in 16 bits.
pub const MAX_BATCH_SIZE: u32 = 65_535;
/// Maximum of [`StageSpec::max_concurrency`]. The links between processes limit it.
pub const MAX_CONCURRENCY: u32 = 4096;
/// Maximum number of request headers that one stage can receive.
pub const MAX_STAGE_HEADERS: usize = 64;
/// Maximum number of attempts. The network protocol stores the number of failed attempts in 8 bits.
pub const MAX_ATTEMPTS: u32 = 255;

/// MOSEC's default for `--timeout`.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_millis(3000);
/// MOSEC's default for `--wait`, and the default of [`StageSpec::max_wait`].
pub const DEFAULT_WAIT: Duration = Duration::from_millis(10);
/// Default of [`StageSpec::attempts`]: one attempt and two retries.
pub const DEFAULT_ATTEMPTS: u32 = 3;
/// Default content type of a MOSEC worker.
pub const DEFAULT_MIME: &str = "application/json";

/// A stage: a worker class or an engine, its number of processes, and how requests are batched for them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StageSpec {
    /// Name of the stage, unique in the pipeline. Defaults to `Class_n`, as in MOSEC.
    pub name: String,
    /// Module of the worker class. `__main__` is the script in [`PythonSource::main`](super::PythonSource::main). Empty for an
    /// engine.
    #[serde(default)]
    pub module: String,
    /// Qualified name of the worker class. Empty for an engine.
    #[serde(default)]
    pub class: String,
    /// Keyword arguments for `__init__` of the worker class, as the text of a JSON object. As a text, the order of keys and
    /// the digits of numbers reach Python unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub args: Option<String>,
    /// The engine that runs instead of a worker class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<EngineSpec>,
    pub replicas: u32,
    pub max_batch_size: u32,
    /// Maximum number of requests that one replica processes at the same time. Each of them has a connection to the replica,
    /// and starts and ends independently. `None` if replicas get batches instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_concurrency: Option<u32>,
    /// Maximum time that a batch waits for more requests.
    #[serde(with = "millis")]
    pub max_wait: Duration,
    #[serde(default)]
    pub batching: Batching,
    /// Maximum duration of one `forward` call. With `max_concurrency`, the longest time without data in either direction.
    #[serde(with = "millis")]
    pub timeout: Duration,
    /// Environment variables of each replica, in replica order. Empty if the stage sets none.
    #[serde(default)]
    pub env: Vec<BTreeMap<String, String>>,
    /// Environment variables of all replicas that refer to secrets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, SecretUse>,
    /// Labels that a node must have to run replicas of this stage. The label `node` contains the node's name.
    #[serde(default, alias = "node_labels")]
    pub node_selector: BTreeMap<String, String>,
    #[serde(default)]
    pub delivery: Delivery,
    /// Maximum number of attempts for a request at this stage. Another attempt follows if a replica fails before it
    /// responds.
    pub attempts: u32,
    /// Content type of the responses, if this is the last stage of a route.
    pub mime: String,
    /// Whether the worker class is an `SSEWorker`. If this is the last stage of a route, its responses are
    /// event streams.
    #[serde(default)]
    pub streaming: bool,
    /// Request headers that workers receive, as lower-case names.
    #[serde(default)]
    pub request_headers: Vec<String>,
    /// Resources that each replica requires.
    #[serde(default)]
    pub needs: ResourceRequirements,
    /// Rules that distribute the replicas over nodes, racks or zones, most important first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub spread: Vec<Spread>,
    /// Stages whose replicas must not share a node with this stage's replicas. Applies within one revision.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub anti_affinity: Vec<StageIndex>,
    /// Number of requests after which a worker process is replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_requests: Option<u32>,
    /// Bytes of private memory above which a worker process is replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_memory: Option<u64>,
    /// Time after which a worker process that is not ready is killed. An engine has its own setting.
    #[serde(default, with = "optional_millis", skip_serializing_if = "Option::is_none")]
    pub start_timeout: Option<Duration>,
    /// If set, the number of replicas follows the load, between `replicas` and this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_replicas: Option<u32>,
    /// Share of a replica's capacity to use, in ten-thousandths. `None`: [`super::DEFAULT_TARGET_LOAD`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_load: Option<u32>,
    /// Files that a node downloads before it starts a replica.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub model_files: Vec<ModelFiles>,
    /// Stages that the workers call, by the name under which `__init__` gets their handle.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub calls: BTreeMap<String, StageIndex>,
    /// Whether a node imports the module once, in a template process, and forks the workers from it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub preload: bool,
    /// The part of a request that selects its worker. An engine has its own setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    /// Whether each process runs in its own copy of the source directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub private_directory: bool,
    /// Whether a free place goes to the waiting API key with the fewest open requests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fair_keys: bool,
    /// Time in a queue of the stage after which a request is rejected.
    #[serde(default, with = "optional_millis", skip_serializing_if = "Option::is_none")]
    pub queue_timeout: Option<Duration>,
}

/// Rule for sending a batch that is not full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Batching {
    /// Send it when its oldest request has waited for `max_wait` and a replica is idle. Similar to MOSEC.
    #[default]
    Window,
    /// Send it as soon as a replica is idle. If none becomes idle in time, send it to a busy replica.
    ///
    /// The time limit is `max_wait` or the usual duration of a batch, whichever is shorter. It is reduced further if a
    /// request would otherwise miss its deadline.
    Adaptive,
}

impl FromStr for Batching {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_choice(text, &[("window", Self::Window), ("adaptive", Self::Adaptive)])
    }
}

/// Handling of a request whose replica fails before it responds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Delivery {
    /// Retry the request on another replica, up to `attempts` attempts in total.
    #[default]
    Retry,
    /// Fail the request. For stages that must never process a request twice.
    AtMostOnce,
}

impl FromStr for Delivery {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_choice(
            text,
            &[("retry", Self::Retry), ("at_most_once", Self::AtMostOnce)],
        )
    }
}

impl StageSpec {
    pub fn sessions(&self) -> Option<&super::engine::Sessions> {
        self.engine.as_ref()?.sessions.as_ref()
    }

    /// Creates a stage with one replica and MOSEC's defaults.
    pub fn new(name: impl Into<String>, module: impl Into<String>, class: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            module: module.into(),
            class: class.into(),
            args: None,
            engine: None,
            replicas: 1,
            max_batch_size: 1,
            max_concurrency: None,
            max_wait: DEFAULT_WAIT,
            batching: Batching::default(),
            timeout: DEFAULT_TIMEOUT,
            env: Vec::new(),
            secrets: BTreeMap::new(),
            node_selector: BTreeMap::new(),
            delivery: Delivery::default(),
            attempts: DEFAULT_ATTEMPTS,
            mime: DEFAULT_MIME.into(),
            streaming: false,
            request_headers: Vec::new(),
            needs: ResourceRequirements::default(),
            spread: Vec::new(),
            anti_affinity: Vec::new(),
            max_requests: None,
            max_memory: None,
            start_timeout: None,
            max_replicas: None,
            target_load: None,
            model_files: Vec::new(),
            calls: BTreeMap::new(),
            preload: false,
            private_directory: false,
            fair_keys: false,
            queue_timeout: None,
            affinity: None,
        }
    }

    /// Creates a stage with an engine, one replica and default settings.
    pub fn with_engine(name: impl Into<String>, engine: EngineSpec) -> Self {
        Self {
            engine: Some(engine),
            max_concurrency: Some(DEFAULT_ENGINE_CONCURRENCY),
            max_wait: Duration::ZERO,
            timeout: DEFAULT_ENGINE_TIMEOUT,
            mime: ENGINE_MIME.into(),
            ..Self::new(name, "", "")
        }
    }

    /// Returns the environment variables that this stage sets for one replica.
    ///
    /// `replica` counts from 1, like `worker_id`.
    pub fn env_of(&self, replica: ReplicaId) -> Option<&BTreeMap<String, String>> {
        let env = self.env.get((replica.0 as usize).checked_sub(1)?);
        env.or_else(|| self.env.first().filter(|_| self.has_one_env()))
    }

    /// Returns the names in `args`, sorted. `None` if `args` is not a JSON object.
    pub fn arg_names(&self) -> Option<Vec<String>> {
        let text = self.args.as_deref().unwrap_or("{}");
        let args: BTreeMap<String, IgnoredAny> = serde_json::from_str(text).ok()?;
        Some(args.into_keys().collect())
    }

    /// Returns whether this stage's timeout is longer than `limit`, the timeout of a whole request.
    ///
    /// Never true for streaming stages and those with connections, because data extends the deadline of a request.
    pub fn exceeds_request_timeout(&self, limit: Duration) -> bool {
        !self.streaming && self.max_concurrency.is_none() && self.timeout > limit
    }

    /// Returns whether all replicas have the same environment variables. If not, the stage cannot have more replicas
    /// than `env` has entries.
    pub fn has_one_env(&self) -> bool {
        self.env.windows(2).all(|pair| pair[0] == pair[1])
    }

    /// Variable that marks a worker with an `async def forward` that takes one request at a time. Only the advice reads it.
    pub const ASYNC_MARK: &str = "MOSEC_INTERNAL_ASYNC";

    pub fn has_async_mark(&self) -> bool {
        self.env
            .first()
            .is_some_and(|env| env.contains_key(Self::ASYNC_MARK))
    }

    /// Returns whether the stage is an engine with [`Affinity::Prefix`].
    pub fn has_prefix_affinity(&self) -> bool {
        matches!(&self.engine, Some(engine) if matches!(engine.affinity, Some(Affinity::Prefix)))
    }

    fn validate_preload(&self, at: &str, problems: &mut Problems) {
        problems.check(self.engine.is_none(), at, || {
            "only applies to workers, because an engine is a program of its own: remove it".into()
        });
        let differing = self.env.windows(2).find_map(|pair| {
            let mut names = pair.iter().flat_map(BTreeMap::keys);
            names.find(|&name| name != VISIBLE_DEVICES && pair[0].get(name) != pair[1].get(name))
        });
        problems.check(differing.is_none(), at, || {
            format!(
                "the replicas share their imports, so their `env` may differ only in {VISIBLE_DEVICES}, but it \
                 differs in {}: choose this value by `worker_id`, or remove `preload`",
                differing.map_or("", String::as_str)
            )
        });
    }

    fn validate_queue_timeout(&self, time: Duration, at: &str, problems: &mut Problems) {
        if self.max_batch_size == 1 {
            problems.check(!time.is_zero(), at, || {
                "expected a time above zero, found 0".into()
            });
            return;
        }
        problems.check(time > self.max_wait, at, || {
            format!(
                "expected more than the {:?} for which a batch may wait, found {time:?}: raise it, or lower `max_wait`",
                self.max_wait
            )
        });
    }

    pub(super) fn validate(&self, at: &str, problems: &mut Problems) {
        problems.check(
            !self.name.is_empty() && self.name.len() <= 200,
            &format!("{at}.name"),
            || {
                format!(
                    "expected a name of 1 to 200 bytes, found {} bytes",
                    self.name.len()
                )
            },
        );
        match &self.engine {
            Some(engine) => engine.validate(&format!("{at}.engine"), problems),
            None => {
                problems.check(!self.module.is_empty(), &format!("{at}.module"), || {
                    "expected the name of a Python module, found an empty name".into()
                });
                problems.check(!self.class.is_empty(), &format!("{at}.class"), || {
                    "expected the name of a worker class, found an empty name".into()
                });
            }
        }
        problems.check(self.arg_names().is_some(), &format!("{at}.args"), || {
            "expected a JSON object, found another text".into()
        });
        problems.check(
            self.args.is_none() || self.engine.is_none(),
            &format!("{at}.args"),
            || "only applies to workers: put the arguments of an engine into its command".into(),
        );
        problems.check(
            (1..=MAX_REPLICAS).contains(&self.replicas),
            &format!("{at}.replicas"),
            || match self.replicas {
                0 => format!(
                    "expected 1 to {MAX_REPLICAS}, found 0: to stop an unused pipeline, set `idle_timeout`"
                ),
                count => format!("expected 1 to {MAX_REPLICAS}, found {count}"),
            },
        );
        problems.check(
            (1..=MAX_BATCH_SIZE).contains(&self.max_batch_size),
            &format!("{at}.max_batch_size"),
            || format!("expected 1 to {MAX_BATCH_SIZE}, found {}", self.max_batch_size),
        );
        let concurrency = self.max_concurrency;
        problems.check(
            concurrency.is_none_or(|count| (1..=MAX_CONCURRENCY).contains(&count)),
            &format!("{at}.max_concurrency"),
            || {
                format!(
                    "expected 1 to {MAX_CONCURRENCY}, found {}",
                    concurrency.unwrap_or(0)
                )
            },
        );
        problems.check(
            concurrency.is_none() || self.max_batch_size == 1,
            &format!("{at}.max_batch_size"),
            || {
                format!(
                    "expected 1, because requests with `{}` are not batched, found {}",
                    if self.calls.is_empty() {
                        "max_concurrency"
                    } else {
                        "calls"
                    },
                    self.max_batch_size
                )
            },
        );
        problems.check(
            concurrency.is_some() || self.engine.is_none(),
            &format!("{at}.max_concurrency"),
            || "expected a number for an engine, found none".into(),
        );
        problems.check(!self.timeout.is_zero(), &format!("{at}.timeout"), || {
            "expected a time above zero, found 0".into()
        });
        problems.check(
            (1..=MAX_ATTEMPTS).contains(&self.attempts),
            &format!("{at}.attempts"),
            || format!("expected 1 to {MAX_ATTEMPTS}, found {}", self.attempts),
        );
        problems.check(
            self.env.is_empty() || self.env.len() == self.replicas as usize,
            &format!("{at}.env"),
            || {
                format!(
                    "expected one set of variables for each replica ({}), found {}",
                    self.replicas,
                    self.env.len()
                )
            },
        );
        problems.check(
            self.max_requests != Some(0),
            &format!("{at}.max_requests"),
            || "expected at least 1, found 0: omit the key for no limit".into(),
        );
        problems.check(self.max_memory != Some(0), &format!("{at}.max_memory"), || {
            "expected a size above zero, found 0: omit the key for no limit".into()
        });
        problems.check(
            self.start_timeout != Some(Duration::ZERO),
            &format!("{at}.start_timeout"),
            || "expected a time above zero, found 0".into(),
        );
        if let Some(time) = self.queue_timeout {
            self.validate_queue_timeout(time, &format!("{at}.queue_timeout"), problems);
        }
        if self.preload {
            self.validate_preload(&format!("{at}.preload"), problems);
        }
        self.validate_secrets(at, problems);
        self.validate_image(at, problems);
        self.validate_nodes(at, problems);
        self.validate_scaling(at, problems);
        let sets =
            |name: &str| self.secrets.contains_key(name) || self.env.iter().any(|env| env.contains_key(name));
        model_files::validate(
            &self.model_files,
            sets("HF_ENDPOINT"),
            &format!("{at}.model_files"),
            problems,
        );
        self.needs.validate(at, problems);
        spread::validate(&self.spread, MAX_REPLICAS, &format!("{at}.spread"), problems);
        self.validate_headers(&format!("{at}.request_headers"), problems);
    }

    fn validate_headers(&self, at: &str, problems: &mut Problems) {
        let names = &self.request_headers;
        problems.check(names.len() <= MAX_STAGE_HEADERS, at, || {
            format!(
                "expected at most {MAX_STAGE_HEADERS} names, found {}",
                names.len()
            )
        });
        let invalid = names.iter().find(|name| !is_header_name(name));
        problems.check(invalid.is_none(), at, || {
            format!(
                "expected valid header names in lower case, found {:?}",
                invalid.map_or("", String::as_str)
            )
        });
    }
}
