//! Settings of pipelines that processes of earlier releases would ignore.
//!
//! Gateways, agents and members report the names of their features. A pipeline is deployed only if all of them have
//! the features that it needs. The pipeline also lists them, so that a process that joins later can refuse it (ADR 31).

use std::collections::BTreeSet;
use std::fmt;

use crate::key::ApiKey;
use crate::spec::{EngineSpec, PipelineSpec, StageSpec};
use crate::text::list_some;

/// The facts about one feature.
struct Declaration {
    /// Name in messages between processes, which never changes.
    name: &'static str,
    /// Number of the first data format whose members have the feature. The control plane derives the format of a
    /// specification from it.
    format: u8,
    is_needed_by: fn(&PipelineSpec) -> bool,
}

/// Defines the enum and the list of its variants together, so that the list is complete.
macro_rules! features {
    ($($(#[$doc:meta])* $feature:ident = $declaration:expr,)*) => {
        /// A setting that a process must know to run a pipeline that uses it.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature {
            $($(#[$doc])* $feature,)*
        }

        impl Feature {
            const ALL: [Self; [$(Feature::$feature),*].len()] = [$(Self::$feature),*];

            fn declaration(self) -> Declaration {
                match self {
                    $(Self::$feature => $declaration,)*
                }
            }
        }
    };
}

// New ones go at the end.
features! {
    /// [`StageSpec::args`].
    Args = Declaration {
        name: "args",
        format: 3,
        is_needed_by: |spec| spec.stages.iter().any(|stage| stage.args.is_some()),
    },
    /// The attribute `max_batch_cost` of a worker class.
    MaxBatchCost = Declaration {
        name: "max_batch_cost",
        format: 3,
        is_needed_by: |spec| has_class_with(spec, Feature::MaxBatchCost),
    },
    /// The method `split_request` of a worker class.
    SplitRequest = Declaration {
        name: "split_request",
        format: 3,
        is_needed_by: |spec| has_class_with(spec, Feature::SplitRequest),
    },
    /// Requirements that refer to files of the source, such as `-r requirements.txt`.
    RequirementFiles = Declaration {
        name: "requirements with files",
        format: 3,
        is_needed_by: |spec| spec.source.has_requirement_files(),
    },
    /// [`StageSpec::start_timeout`].
    StartTimeout = Declaration {
        name: "start_timeout",
        format: 3,
        is_needed_by: |spec| spec.stages.iter().any(|stage| stage.start_timeout.is_some()),
    },
    /// [`RolloutSpec::in_place`](crate::RolloutSpec::in_place).
    InPlace = Declaration {
        name: "in_place",
        format: 3,
        is_needed_by: |spec| spec.rollout.in_place,
    },
    /// [`StageSpec::secrets`].
    Secrets = Declaration {
        name: "secrets",
        format: 3,
        is_needed_by: |spec| spec.stages.iter().any(|stage| !stage.secrets.is_empty()),
    },
    /// API keys that are limited to some pipelines. No pipeline needs it.
    KeyScopes = Declaration {
        name: "limited keys",
        format: 3,
        is_needed_by: |_| false,
    },
    /// Revoked identities and the replacement of the certificate authority. No pipeline needs it.
    Revocation = Declaration {
        name: "revoke",
        format: 3,
        is_needed_by: |_| false,
    },
    /// [`RouteSpec::models`](crate::RouteSpec::models).
    Models = Declaration {
        name: "models",
        format: 3,
        is_needed_by: |spec| spec.routes.iter().any(|route| !route.models.is_empty()),
    },
    /// [`StageSpec::max_replicas`].
    MaxReplicas = Declaration {
        name: "max_replicas",
        format: 3,
        is_needed_by: |spec| spec.stages.iter().any(|stage| stage.max_replicas.is_some()),
    },
    /// [`PipelineSpec::idle_timeout`].
    IdleTimeout = Declaration {
        name: "idle_timeout",
        format: 3,
        is_needed_by: |spec| spec.idle_timeout.is_some(),
    },
    /// [`PipelineSpec::priority`].
    Priority = Declaration {
        name: "priority",
        format: 3,
        is_needed_by: |spec| spec.priority > 0,
    },
    /// [`StageSpec::model_files`].
    ModelFiles = Declaration {
        name: "model_files",
        format: 3,
        is_needed_by: |spec| spec.stages.iter().any(|stage| !stage.model_files.is_empty()),
    },
    /// Kernels, datasets and spaces in `model_files`.
    RepoTypes = Declaration {
        name: "model_files with types",
        format: 4,
        is_needed_by: |spec| spec.model_files().any(|model| model.type_and_name().0 != "models"),
    },
    /// [`EngineSpec::include_usage`].
    IncludeUsage = Declaration {
        name: "include_usage",
        format: 4,
        is_needed_by: |spec| engines(spec).any(|engine| engine.include_usage),
    },
    /// [`EngineSpec::sticky_responses`].
    StickyResponses = Declaration {
        name: "sticky_responses",
        format: 4,
        is_needed_by: |spec| engines(spec).any(|engine| engine.sticky_responses),
    },
    /// `path` in `model_files`.
    ModelPaths = Declaration {
        name: "model_files with paths",
        format: 4,
        is_needed_by: |spec| spec.model_files().any(|model| !model.path.is_empty()),
    },
    /// `url` in `model_files`.
    ModelUrls = Declaration {
        name: "model_files with URLs",
        format: 4,
        is_needed_by: |spec| spec.model_files().any(|model| !model.url.is_empty()),
    },
    /// [`StageSpec::calls`].
    Calls = Declaration {
        name: "calls",
        format: 4,
        is_needed_by: |spec| spec.calls().next().is_some(),
    },
    /// [`StageSpec::preload`].
    Preload = Declaration {
        name: "preload",
        format: 4,
        is_needed_by: |spec| spec.stages.iter().any(|stage| stage.preload),
    },
    /// [`RouteSpec::jobs`](crate::RouteSpec::jobs).
    Jobs = Declaration {
        name: "jobs",
        format: 4,
        is_needed_by: |spec| spec.has_jobs(),
    },
    /// [`RouteSpec::timeout`](crate::RouteSpec::timeout).
    RouteTimeout = Declaration {
        name: "timeout of a route",
        format: 5,
        is_needed_by: |spec| spec.routes.iter().any(|route| route.timeout.is_some()),
    },
    /// Executable files and empty directories in a `path`. Only the list of its files has them, so `mosectl` requires this.
    FileAttributes = Declaration {
        name: "model_files with attributes",
        format: 5,
        is_needed_by: |spec| spec.required_features.contains(Feature::FileAttributes.name()),
    },
    /// [`ApiKey::jobs_of`]. No pipeline needs it.
    KeySuccessors = Declaration {
        name: "keys with jobs of others",
        format: 5,
        is_needed_by: |_| false,
    },
    /// [`PythonSource::conda`](crate::spec::PythonSource::conda).
    Conda = Declaration {
        name: "conda",
        format: 5,
        is_needed_by: |spec| !spec.source.conda.is_empty(),
    },
    /// [`EngineSpec::sessions`].
    Sessions = Declaration {
        name: "sessions",
        format: 5,
        is_needed_by: |spec| engines(spec).any(|engine| engine.sessions.is_some()),
    },
    /// An engine with the route `/`.
    RootRoute = Declaration {
        name: "route /",
        format: 5,
        is_needed_by: |spec| spec.routes.iter().any(|route| route.path == "/"),
    },
    /// [`PipelineSpec::has_large_payloads`].
    LargePayloads = Declaration {
        name: "max_request_size above 64MiB",
        format: 5,
        is_needed_by: |spec| spec.has_large_payloads(),
    },
    /// [`StageSpec::is_websocket_worker`].
    WebSockets = Declaration {
        name: "WebSocketWorker",
        format: 5,
        is_needed_by: |spec| spec.stages.iter().any(StageSpec::is_websocket_worker),
    },
    /// [`RouteSpec::protocol`](crate::RouteSpec::protocol).
    OpenInference = Declaration {
        name: "open_inference",
        format: 5,
        is_needed_by: |spec| spec.routes.iter().any(|route| route.protocol.is_some()),
    },
    /// [`StageSpec::affinity`].
    WorkerAffinity = Declaration {
        name: "affinity of workers",
        format: 5,
        is_needed_by: |spec| spec.stages.iter().any(|stage| stage.affinity.is_some()),
    },
    /// [`StageSpec::private_directory`].
    PrivateDirectory = Declaration {
        name: "private_directory",
        format: 6,
        is_needed_by: |spec| spec.stages.iter().any(|stage| stage.private_directory),
    },
    /// [`RouteSpec::host`](crate::RouteSpec::host).
    RouteHost = Declaration {
        name: "host",
        format: 6,
        is_needed_by: |spec| spec.routes.iter().any(|route| route.host.is_some()),
    },
    /// [`EngineSpec::host_header`].
    HostHeader = Declaration {
        name: "host_header",
        format: 6,
        is_needed_by: |spec| engines(spec).any(|engine| engine.host_header.is_some()),
    },
    /// [`EngineSpec::health_contains`].
    HealthContains = Declaration {
        name: "health_contains",
        format: 6,
        is_needed_by: |spec| engines(spec).any(|engine| !engine.health_contains.is_empty()),
    },
    /// [`EngineSpec::busy_status`].
    BusyStatus = Declaration {
        name: "busy_status",
        format: 6,
        is_needed_by: |spec| engines(spec).any(|engine| engine.busy_status.is_some()),
    },
    /// [`EngineSpec::image`].
    Image = Declaration {
        name: "image",
        format: 6,
        is_needed_by: |spec| engines(spec).any(|engine| engine.image.is_some()),
    },
    /// [`Affinity::Prefix`](crate::spec::Affinity::Prefix).
    PrefixAffinity = Declaration {
        name: "affinity: prefix",
        format: 6,
        is_needed_by: |spec| spec.stages.iter().any(StageSpec::has_prefix_affinity),
    },
    /// [`StageSpec::fair_keys`].
    FairKeys = Declaration {
        name: "fair_keys",
        format: 6,
        is_needed_by: |spec| spec.stages.iter().any(|stage| stage.fair_keys),
    },
    /// [`StageSpec::queue_timeout`].
    QueueTimeout = Declaration {
        name: "queue_timeout",
        format: 6,
        is_needed_by: |spec| spec.stages.iter().any(|stage| stage.queue_timeout.is_some()),
    },
    /// [`ApiKey::tokens`]. No pipeline needs it.
    KeyTokens = Declaration {
        name: "keys with tokens",
        format: 6,
        is_needed_by: |_| false,
    },
    /// [`EngineSpec::nodes`] and [`EngineSpec::other_nodes`].
    Nodes = Declaration {
        name: "nodes",
        format: 6,
        is_needed_by: |spec| engines(spec).any(|engine| engine.nodes.is_some() || engine.other_nodes.is_some()),
    },
}

/// Variable of a stage with the features of its class, separated by commas. `class_check.py` sets it.
const CLASS_FEATURES: &str = "MOSEC_INTERNAL_FEATURES";

fn has_class_with(spec: &PipelineSpec, feature: Feature) -> bool {
    spec.stages
        .iter()
        .filter_map(|stage| stage.env.first()?.get(CLASS_FEATURES))
        .any(|names| names.split(',').any(|name| name == feature.name()))
}

fn engines(spec: &PipelineSpec) -> impl Iterator<Item = &EngineSpec> {
    spec.stages.iter().filter_map(|stage| stage.engine.as_ref())
}

/// A set of features.
pub type Features = BTreeSet<Feature>;

impl Feature {
    /// The last feature of 0.2.0. That release must run pipelines with its features, so they are not listed as required.
    const LAST_UNLISTED: Self = Self::ModelFiles;

    /// Returns the name in messages between processes, which never changes.
    pub fn name(self) -> &'static str {
        self.declaration().name
    }

    /// Returns the number of the first data format whose members have the feature.
    pub fn format(self) -> u8 {
        self.declaration().format
    }

    /// Returns whether the `mosec` package of workers must know the feature, too.
    pub fn concerns_workers(self) -> bool {
        matches!(
            self,
            Self::Args | Self::MaxBatchCost | Self::SplitRequest | Self::RequirementFiles | Self::Calls
        )
    }

    /// Returns the names of all features of this build.
    pub fn names_of_build() -> Vec<String> {
        Self::ALL.map(|feature| feature.name().to_owned()).into()
    }

    /// Returns the features of this build that a process with these `names` does not have.
    pub fn missing_in(names: &[String]) -> Features {
        let is_missing = |feature: &Self| !names.iter().any(|name| name == feature.name());
        Self::ALL.into_iter().filter(is_missing).collect()
    }

    /// Returns the features that a pipeline needs.
    pub fn needed_by(spec: &PipelineSpec) -> Features {
        let is_needed = |feature: &Self| (feature.declaration().is_needed_by)(spec);
        Self::ALL.into_iter().filter(is_needed).collect()
    }

    /// Returns the features that an API key needs.
    pub fn needed_by_key(key: &ApiKey) -> Features {
        let scopes = key.pipelines.as_ref().map(|_| Self::KeyScopes);
        scopes
            .into_iter()
            .chain(key.jobs_of.map(|_| Self::KeySuccessors))
            .chain(key.tokens.map(|_| Self::KeyTokens))
            .collect()
    }

    /// Returns the value of [`PipelineSpec::required_features`] for a message to another process.
    pub fn names_required_by(spec: &PipelineSpec) -> BTreeSet<String> {
        let listed = Self::needed_by(spec)
            .into_iter()
            .filter(|feature| *feature > Self::LAST_UNLISTED);
        let names = listed.map(|feature| feature.name().to_owned());
        names.chain(spec.required_features.iter().cloned()).collect()
    }
}

impl PipelineSpec {
    /// Checks that this process has the settings of all required features.
    ///
    /// # Errors
    ///
    /// Returns the first feature whose settings are missing. The pipeline must not run then.
    pub fn check_features(&self) -> Result<(), UnmetFeature> {
        for name in &self.required_features {
            match Feature::ALL.iter().find(|feature| feature.name() == name) {
                Some(feature) if Feature::needed_by(self).contains(feature) => {}
                Some(&feature) => return Err(UnmetFeature::Dropped(feature)),
                None => return Err(UnmetFeature::Unknown(name.clone())),
            }
        }
        Ok(())
    }
}

/// Error for a pipeline that has reached this process without the settings of a required feature.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnmetFeature {
    #[error(
        "the pipeline requires `{0}`, which this build ({build}) does not support: upgrade this process",
        build = env!("CARGO_PKG_VERSION")
    )]
    Unknown(String),
    #[error(
        "the pipeline requires {0}, which a process of an earlier release has dropped: upgrade all processes, and \
         deploy it again"
    )]
    Dropped(Feature),
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`", self.name())
    }
}

/// Error for a pipeline or an API key with a feature that some processes do not have.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Unsupported {
    pub feature: Feature,
    /// Role and name of each process, such as `gateway edge-1`.
    pub processes: Vec<String>,
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (feature, processes) = (self.feature, list_some(&self.processes));
        match feature {
            Feature::Revocation | Feature::KeySuccessors => write!(
                f,
                "the build of {processes} is too old for this command: upgrade first"
            ),
            Feature::KeyScopes => write!(
                f,
                "the key is limited to some pipelines, which the build of {processes} does not support: upgrade first"
            ),
            Feature::KeyTokens => write!(
                f,
                "the key has a limit in tokens, which the build of {processes} does not support: upgrade first"
            ),
            _ => write!(
                f,
                "the pipeline uses {feature}, which the build of {processes} does not support: upgrade first, or \
                 deploy without {feature}"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_later_builds_are_ignored() {
        assert_eq!(Feature::missing_in(&Feature::names_of_build()), Features::new());
        assert_eq!(Feature::missing_in(&["later".into()]), Feature::ALL.into());
    }

    #[test]
    fn the_error_lists_a_limited_number_of_processes() {
        let text = |count| {
            let processes = (1..=count).map(|number| format!("agent {number}")).collect();
            let feature = Feature::Args;
            Unsupported { feature, processes }.to_string()
        };
        assert!(text(8).contains("agent 7, agent 8 does not"), "{}", text(8));
        assert!(text(10).contains("agent 8 and 2 more does not"), "{}", text(10));
    }
}
