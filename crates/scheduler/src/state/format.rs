//! Formats of commands and state, and the range of formats that this build supports.
//!
//! A format is a version number for everything that members write to the log. It increases when a build
//! writes something that earlier builds would reject or ignore, because the states of the members would then
//! differ.
//!
//! The current format is part of the state. Members only write what this format contains. Once every member
//! supports a later format, the leader proposes a command that makes it the current one (`raft::format_upgrade`).
//!
//! Each record on disk and on the wire starts with the lowest format that can represent it. A build that is too old for
//! a record therefore reports an error instead of guessing, and never continues with a different state.
//!
//! Formats 1 to 5 are released, and a test compares them with the records of the releases. Additions go into format 6.
//! The first one defines its constant and raises [`Formats::BUILD`]. For each addition:
//! 1. List the new fields with their format in `stored_fields.txt`. A test prints the missing lines.
//! 2. Return the format for the new command or field in `Command::format`.
//! 3. If the cluster can work without the addition, remove it in `Command::adapted_to` until the format is
//!    the current one. Otherwise the proposer must reject the command with an error message.
//! 4. Give new fields of the state a serde default, skip that default when writing, and set them only by such commands.
//! 5. If gateways or agents must know a new setting, add a [`Feature`] for it. Pipelines that use it then list it in
//!    `required_features`. In messages, give it a new field, because an unknown value of an enum fails the whole topology.
//!
//! Never remove a released field, or change its name or meaning: data of every release must open (ADR 28).

use std::fmt;

use mosec_types::feature::Feature;
use mosec_types::spec::ModelKind;
use mosec_types::{PipelineSpec, RouteSpec, StageSpec};
use serde::{Deserialize, Serialize};

/// Version of this build.
pub const BUILD: &str = env!("CARGO_PKG_VERSION");

/// A format of commands and state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Format(pub u8);

/// The first format. A state without a format field has this one.
pub const FIRST: Format = Format(1);
/// The second format. It adds:
/// - the build version of nodes;
/// - membership changes in the audit trail;
/// - separation of stages (`spread` and `anti_affinity`) and the `progress_deadline` of rollouts;
/// - worker limits (`max_requests` and `max_memory`);
/// - rollbacks without a canary (`skip_canary`);
/// - the revision in commands that promote or abort a rollout, or set its traffic share;
/// - changes to a part of a revision's placements (`instead_of`);
/// - removal of nodes that have been down for a long time, and reuse of names whose certificates have
///   expired;
/// - engines, and stages with `max_concurrency` or `drain_timeout`;
/// - the `methods` of routes, and public routes;
/// - API keys, and pipelines that require them;
/// - the outcome "superseded" for revisions replaced during their rollout, which were "failed" before;
/// - the ID of the log, and replacing the log of a lost control plane.
pub const SECOND: Format = Format(2);
/// The third format. It adds the `args` and `start_timeout` of stages, the `rules` of engines, the reasons why GPUs are
/// unusable, rollouts in place or without a time limit of their own, secrets, scopes, records of identities, revocations,
/// the replacement of the certificate authority, the `models` of routes, and `model_files`.
/// It also adds the settings and decisions of scaling, nodes that leave, and tokens with a name prefix or unlimited uses.
pub const THIRD: Format = Format(3);
/// The fourth format. It adds the `required_features` of pipelines, restarts in place, the list of gateways, and
/// canaries that stop with their pipeline.
/// Engines get `include_usage` and `sticky_responses`, and stages get `calls` and `preload`.
/// `model_files` get paths and URLs, routes get `jobs`, and the revision log gets `stage_nodes`.
pub const FOURTH: Format = Format(4);
/// The fifth format. It adds `conda`, the `timeout` and `protocol` of routes, requests above 64 MiB, attributes in lists of
/// files, `jobs_of` of keys, and changes of jobs in the audit trail.
/// Engines get `sessions` and the route `/`, and workers get `affinity` and WebSockets.
pub const FIFTH: Format = Format(5);

impl Default for Format {
    fn default() -> Self {
        FIRST
    }
}

impl Format {
    pub(super) fn is_first(&self) -> bool {
        *self == FIRST
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "format {}", self.0)
    }
}

/// Range of formats that a build supports, from `min` to `max`, both included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Formats {
    /// The build only works if the current format is at least this one. It can still read single records of lower
    /// formats.
    pub min: Format,
    pub max: Format,
}

impl Formats {
    /// The formats that this build supports.
    pub const BUILD: Self = Self {
        min: FIRST,
        max: FIFTH,
    };

    /// Checks whether this build supports a state with the format `current`.
    ///
    /// # Errors
    /// Returns an error if the format is too new or too old for this build.
    pub fn check(self, current: Format) -> Result<(), FormatError> {
        if current > self.max {
            Err(FormatError::TooNew {
                found: current,
                supported: self,
            })
        } else if current < self.min {
            Err(FormatError::TooOld {
                found: current,
                supported: self,
            })
        } else {
            Ok(())
        }
    }

    /// Checks whether this build can read a record of `format`. Older formats stay readable.
    ///
    /// # Errors
    /// Returns an error if the format is too new.
    pub fn can_read(self, format: Format) -> Result<(), FormatError> {
        self.check(format.max(self.min))
    }
}

impl fmt::Display for Formats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self { min, max } if min == max => write!(f, "only {min}"),
            Self { min, max } => write!(f, "formats {} to {}", min.0, max.0),
        }
    }
}

/// The current format is not supported by this build.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error(
        "the cluster is at {found}, and this build ({BUILD}) supports {supported}: start this member with the build \
         that the other members run, or a later one"
    )]
    TooNew { found: Format, supported: Formats },
    #[error(
        "the cluster is at {found}, and this build ({BUILD}) supports {supported}: upgrade all members to an \
         intermediate build first"
    )]
    TooOld { found: Format, supported: Formats },
}

/// Returns the format that members with a feature support.
pub fn feature_format(feature: Feature) -> Format {
    match feature {
        Feature::MaxReplicas | Feature::IdleTimeout | Feature::Priority => THIRD,
        Feature::Args | Feature::MaxBatchCost | Feature::SplitRequest => THIRD,
        Feature::RequirementFiles | Feature::StartTimeout | Feature::InPlace | Feature::ModelFiles => THIRD,
        Feature::Secrets | Feature::KeyScopes | Feature::Revocation | Feature::Models => THIRD,
        Feature::IncludeUsage | Feature::StickyResponses | Feature::Calls => FOURTH,
        Feature::ModelPaths | Feature::ModelUrls => FOURTH,
        Feature::RepoTypes | Feature::Preload | Feature::Jobs => FOURTH,
        Feature::OpenInference => FIFTH,
        Feature::Conda | Feature::Sessions | Feature::RootRoute | Feature::WebSockets => FIFTH,
        Feature::WorkerAffinity => FIFTH,
        Feature::LargePayloads => FIFTH,
        Feature::RouteTimeout | Feature::FileAttributes | Feature::KeySuccessors => FIFTH,
    }
}

/// Returns the lowest format that can represent a specification.
///
/// This and the next functions name every field, so that each new one needs a decision.
pub(super) fn spec_format(spec: &PipelineSpec) -> Format {
    let PipelineSpec {
        name: _,
        source,
        timeout: _,
        capacity: _,
        max_request_bytes: _,
        openapi: _,
        stages,
        routes,
        drain_timeout,
        keys,
        rollout,
        idle_timeout,
        max_start_wait,
        priority,
        required_features,
    } = spec;
    let files = source.has_requirement_files();
    let own = [
        format_if(!required_features.is_empty(), FOURTH),
        format_if(required_features.contains(Feature::FileAttributes.name()), FIFTH),
        format_if(spec.has_large_payloads(), feature_format(Feature::LargePayloads)),
        format_if(stages.iter().any(StageSpec::is_websocket_worker), FIFTH),
        format_if(files, feature_format(Feature::RequirementFiles)),
        format_if(!source.conda.is_empty(), feature_format(Feature::Conda)),
        format_if(rollout.in_place, feature_format(Feature::InPlace)),
        format_if(
            idle_timeout.or(*max_start_wait).is_some(),
            feature_format(Feature::IdleTimeout),
        ),
        format_if(*priority > 0, feature_format(Feature::Priority)),
        format_if(rollout.progress_deadline.is_some(), SECOND),
        format_if(drain_timeout.is_some() || keys.is_required(), SECOND),
    ];
    let parts = stages
        .iter()
        .map(stage_format)
        .chain(routes.iter().map(route_format));
    parts.chain(own).fold(FIRST, Format::max)
}

/// A new field also needs a [`Feature`], because agents and gateways of earlier releases would ignore it.
fn stage_format(stage: &StageSpec) -> Format {
    let StageSpec {
        name: _,
        module: _,
        class: _,
        replicas: _,
        max_batch_size: _,
        max_wait: _,
        batching: _,
        timeout: _,
        env: _,
        node_selector: _,
        delivery: _,
        attempts: _,
        mime: _,
        streaming: _,
        request_headers: _,
        needs: _,
        engine,
        max_concurrency,
        spread,
        anti_affinity,
        max_requests,
        max_memory,
        args,
        start_timeout,
        secrets,
        model_files,
        max_replicas,
        target_load,
        calls,
        preload,
        affinity,
    } = stage;
    let has_rules = engine.as_ref().is_some_and(|engine| !engine.rules.are_off());
    let formats = [
        format_if(!spread.is_empty() || !anti_affinity.is_empty(), SECOND),
        format_if(max_requests.is_some() || max_memory.is_some(), SECOND),
        format_if(max_concurrency.is_some() || engine.is_some(), SECOND),
        format_if(has_rules, THIRD),
        format_if(stage.sessions().is_some(), feature_format(Feature::Sessions)),
        format_if(
            engine
                .as_ref()
                .is_some_and(|engine| engine.include_usage || engine.sticky_responses),
            FOURTH,
        ),
        format_if(
            max_replicas.or(*target_load).is_some(),
            feature_format(Feature::MaxReplicas),
        ),
        format_if(!calls.is_empty(), feature_format(Feature::Calls)),
        format_if(affinity.is_some(), feature_format(Feature::WorkerAffinity)),
        format_if(*preload, feature_format(Feature::Preload)),
        format_if(args.is_some(), feature_format(Feature::Args)),
        format_if(start_timeout.is_some(), feature_format(Feature::StartTimeout)),
        format_if(!secrets.is_empty(), feature_format(Feature::Secrets)),
        format_if(!model_files.is_empty(), feature_format(Feature::ModelFiles)),
        format_if(model_files.iter().any(|it| it.kind() != ModelKind::Hub), FOURTH),
    ];
    formats.into_iter().fold(FIRST, Format::max)
}

fn route_format(route: &RouteSpec) -> Format {
    let RouteSpec {
        path,
        stages: _,
        strip,
        methods,
        public,
        models,
        jobs,
        timeout,
        protocol,
    } = route;
    format_if(*public || !methods.is_empty() || !strip.is_empty(), SECOND)
        .max(format_if(!models.is_empty(), feature_format(Feature::Models)))
        .max(format_if(path == "/", feature_format(Feature::RootRoute)))
        .max(format_if(jobs.is_some(), feature_format(Feature::Jobs)))
        .max(format_if(
            protocol.is_some(),
            feature_format(Feature::OpenInference),
        ))
        .max(format_if(
            timeout.is_some(),
            feature_format(Feature::RouteTimeout),
        ))
}

fn format_if(is_used: bool, format: Format) -> Format {
    if is_used { format } else { FIRST }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEXT: Formats = Formats {
        min: Format(2),
        max: Format(3),
    };

    #[test]
    fn build_supports_its_range_of_formats() {
        assert_eq!(NEXT.check(Format(2)), Ok(()));
        assert_eq!(NEXT.check(Format(3)), Ok(()));
        assert_eq!(NEXT.can_read(Format(1)), Ok(()), "older records stay readable");
        let text = NEXT.check(Format(4)).unwrap_err().to_string();
        let start = "the cluster is at format 4, and this build (";
        assert!(
            text.starts_with(start) && text.contains("supports formats 2 to 3"),
            "{text}"
        );
        assert_eq!(NEXT.can_read(Format(4)).unwrap_err().to_string(), text);
        let text = NEXT.check(Format(1)).unwrap_err().to_string();
        assert!(
            text.contains("upgrade all members to an intermediate build"),
            "{text}"
        );
    }
}
