//! Settings of pipelines that processes of earlier releases would ignore.
//!
//! Gateways, agents and members report the names of their features. A pipeline is deployed only if all of them have
//! the features that it needs. The pipeline also lists them, so that a process that joins later can refuse it (ADR 31).

use std::collections::BTreeSet;
use std::fmt;

use crate::key::ApiKey;
use crate::spec::PipelineSpec;
use crate::text::list_some;

macro_rules! features {
    ($($(#[$doc:meta])* $feature:ident = $name:literal,)*) => {
        /// A setting that a process must know to run a pipeline that uses it.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature {
            $($(#[$doc])* $feature,)*
        }

        impl Feature {
            const ALL: [Self; [$($name),*].len()] = [$(Self::$feature),*];

            /// Returns the name in messages between processes, which never changes.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$feature => $name,)*
                }
            }
        }
    };
}

// New ones go at the end.
features! {
    /// [`StageSpec::args`](crate::StageSpec::args).
    Args = "args",
    /// The attribute `max_batch_cost` of a worker class.
    MaxBatchCost = "max_batch_cost",
    /// The method `split_request` of a worker class.
    SplitRequest = "split_request",
    /// Requirements that refer to files of the source, such as `-r requirements.txt`.
    RequirementFiles = "requirements with files",
    /// [`StageSpec::start_timeout`](crate::StageSpec::start_timeout).
    StartTimeout = "start_timeout",
    /// [`RolloutSpec::in_place`](crate::RolloutSpec::in_place).
    InPlace = "in_place",
    /// [`StageSpec::secrets`](crate::StageSpec::secrets).
    Secrets = "secrets",
    /// API keys that are limited to some pipelines. No pipeline needs it.
    KeyScopes = "limited keys",
    /// Revoked identities and the replacement of the certificate authority. No pipeline needs it.
    Revocation = "revoke",
    /// [`RouteSpec::models`](crate::RouteSpec::models).
    Models = "models",
    /// [`StageSpec::max_replicas`](crate::StageSpec::max_replicas).
    MaxReplicas = "max_replicas",
    /// [`PipelineSpec::idle_timeout`].
    IdleTimeout = "idle_timeout",
    /// [`PipelineSpec::priority`].
    Priority = "priority",
    /// [`StageSpec::model_files`](crate::StageSpec::model_files).
    ModelFiles = "model_files",
    /// Kernels, datasets and spaces in `model_files`.
    RepoTypes = "model_files with types",
    /// [`EngineSpec::include_usage`](crate::spec::EngineSpec::include_usage).
    IncludeUsage = "include_usage",
    /// [`EngineSpec::sticky_responses`](crate::spec::EngineSpec::sticky_responses).
    StickyResponses = "sticky_responses",
    /// `path` in `model_files`.
    ModelPaths = "model_files with paths",
    /// `url` in `model_files`.
    ModelUrls = "model_files with URLs",
    /// [`StageSpec::calls`](crate::StageSpec::calls).
    Calls = "calls",
    /// [`StageSpec::preload`](crate::StageSpec::preload).
    Preload = "preload",
    /// [`RouteSpec::jobs`](crate::RouteSpec::jobs).
    Jobs = "jobs",
    /// [`RouteSpec::timeout`](crate::RouteSpec::timeout).
    RouteTimeout = "timeout of a route",
    /// Executable files and empty directories in a `path`. Only the list of its files has them, so `mosectl` requires this.
    FileAttributes = "model_files with attributes",
    /// [`ApiKey::jobs_of`]. No pipeline needs it.
    KeySuccessors = "keys with jobs of others",
    /// [`PythonSource::conda`](crate::spec::PythonSource::conda).
    Conda = "conda",
    /// [`EngineSpec::sessions`](crate::spec::EngineSpec::sessions).
    Sessions = "sessions",
    /// An engine with the route `/`.
    RootRoute = "route /",
    /// [`PipelineSpec::has_large_payloads`].
    LargePayloads = "max_request_size above 64MiB",
    /// [`StageSpec::is_websocket_worker`](crate::StageSpec::is_websocket_worker).
    WebSockets = "WebSocketWorker",
    /// [`RouteSpec::protocol`](crate::RouteSpec::protocol).
    OpenInference = "open_inference",
    /// [`StageSpec::affinity`](crate::StageSpec::affinity).
    WorkerAffinity = "affinity of workers",
}

/// Variable of a stage with the features of its class, separated by commas. `class_check.py` sets it.
const CLASS_FEATURES: &str = "MOSEC_INTERNAL_FEATURES";

/// A set of features.
pub type Features = BTreeSet<Feature>;

impl Feature {
    /// The last feature of 0.2.0. That release must run pipelines with its features, so they are not listed as required.
    const LAST_UNLISTED: Self = Self::ModelFiles;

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
        let engines = || spec.stages.iter().filter_map(|stage| stage.engine.as_ref());
        let is_needed = |feature: &Self| match feature {
            Self::Args => spec.stages.iter().any(|stage| stage.args.is_some()),
            Self::RequirementFiles => spec.source.has_requirement_files(),
            Self::StartTimeout => spec.stages.iter().any(|stage| stage.start_timeout.is_some()),
            Self::Conda => !spec.source.conda.is_empty(),
            Self::WebSockets => spec.stages.iter().any(crate::StageSpec::is_websocket_worker),
            Self::InPlace => spec.rollout.in_place,
            Self::MaxReplicas => spec.stages.iter().any(|stage| stage.max_replicas.is_some()),
            Self::IdleTimeout => spec.idle_timeout.is_some(),
            Self::Priority => spec.priority > 0,
            Self::Secrets => spec.stages.iter().any(|stage| !stage.secrets.is_empty()),
            Self::Models => spec.routes.iter().any(|route| !route.models.is_empty()),
            Self::ModelFiles => spec.stages.iter().any(|stage| !stage.model_files.is_empty()),
            Self::RepoTypes => spec
                .model_files()
                .any(|model| model.type_and_name().0 != "models"),
            Self::ModelPaths => spec.model_files().any(|model| !model.path.is_empty()),
            Self::ModelUrls => spec.model_files().any(|model| !model.url.is_empty()),
            Self::IncludeUsage => engines().any(|engine| engine.include_usage),
            Self::StickyResponses => engines().any(|engine| engine.sticky_responses),
            Self::Sessions => engines().any(|engine| engine.sessions.is_some()),
            Self::RootRoute => spec.routes.iter().any(|route| route.path == "/"),
            Self::Calls => spec.calls().next().is_some(),
            Self::Preload => spec.stages.iter().any(|stage| stage.preload),
            Self::WorkerAffinity => spec.stages.iter().any(|stage| stage.affinity.is_some()),
            Self::Jobs => spec.has_jobs(),
            Self::OpenInference => spec.routes.iter().any(|route| route.protocol.is_some()),
            Self::LargePayloads => spec.has_large_payloads(),
            Self::RouteTimeout => spec.routes.iter().any(|route| route.timeout.is_some()),
            Self::FileAttributes => spec.required_features.contains(feature.name()),
            Self::KeyScopes | Self::KeySuccessors | Self::Revocation => false,
            Self::MaxBatchCost | Self::SplitRequest => spec
                .stages
                .iter()
                .filter_map(|stage| stage.env.first()?.get(CLASS_FEATURES))
                .any(|names| names.split(',').any(|name| name == feature.name())),
        };
        Self::ALL.into_iter().filter(is_needed).collect()
    }

    /// Returns the features that an API key needs.
    pub fn needed_by_key(key: &ApiKey) -> Features {
        let scopes = key.pipelines.as_ref().map(|_| Self::KeyScopes);
        scopes
            .into_iter()
            .chain(key.jobs_of.map(|_| Self::KeySuccessors))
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
