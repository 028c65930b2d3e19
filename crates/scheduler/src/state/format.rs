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
//! For each addition:
//! 1. List the new fields with their format in `stored_fields.txt`. A test prints the missing lines.
//! 2. Return the format for the new command or field in `Command::format`. A setting of a pipeline gets a [`Feature`]
//!    with this format instead. Pipelines that use it then list it in `required_features`.
//! 3. If the cluster can work without the addition, remove it in `Command::adapted_to` until the format is
//!    the current one. Otherwise the proposer must reject the command with an error message.
//! 4. Give new fields of the state a serde default, skip that default when writing, and set them only by such commands.
//! 5. In messages, give a new setting a new field, because an unknown value of an enum fails the whole topology.
//!
//! Never remove a released field, or change its name or meaning: data of every release must open (ADR 28).

use std::fmt;

use mosec_types::feature::Feature;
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
/// The sixth format. Stages get `private_directory`, and replicas can move without a drain.
/// The `affinity` of engines gets the value `prefix`.
/// Stages also get `fair_keys` and `queue_timeout`, and keys get `tokens`.
pub const SIXTH: Format = Format(6);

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
        max: SIXTH,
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

/// Released features that do not raise the format of a specification, because they are only values of older fields.
const FEATURES_WITHOUT_FORMAT: [Feature; 3] =
    [Feature::MaxBatchCost, Feature::SplitRequest, Feature::RepoTypes];

/// Returns the format that members with a feature support.
pub fn feature_format(feature: Feature) -> Format {
    Format(feature.format())
}

/// Returns the lowest format that can represent a specification.
///
/// A new setting gets its format from its [`Feature`], so it needs no code here.
pub(super) fn spec_format(spec: &PipelineSpec) -> Format {
    let mut format = format_without_features(spec);
    for feature in Feature::needed_by(spec) {
        if !FEATURES_WITHOUT_FORMAT.contains(&feature) {
            format = format.max(feature_format(feature));
        }
    }
    format
}

/// Returns the lowest format for the released fields that have no feature of their own.
fn format_without_features(spec: &PipelineSpec) -> Format {
    if !spec.required_features.is_empty() {
        return FOURTH;
    }
    if spec.max_start_wait.is_some() || spec.stages.iter().any(stage_needs_third_format) {
        return THIRD;
    }
    if spec.rollout.progress_deadline.is_some()
        || spec.drain_timeout.is_some()
        || spec.keys.is_required()
        || spec.stages.iter().any(stage_needs_second_format)
        || spec.routes.iter().any(route_needs_second_format)
    {
        return SECOND;
    }
    FIRST
}

fn stage_needs_third_format(stage: &StageSpec) -> bool {
    let has_rules = stage
        .engine
        .as_ref()
        .is_some_and(|engine| !engine.rules.are_off());
    has_rules || stage.target_load.is_some()
}

fn stage_needs_second_format(stage: &StageSpec) -> bool {
    !stage.spread.is_empty()
        || !stage.anti_affinity.is_empty()
        || stage.max_requests.is_some()
        || stage.max_memory.is_some()
        || stage.max_concurrency.is_some()
        || stage.engine.is_some()
}

fn route_needs_second_format(route: &RouteSpec) -> bool {
    route.public || !route.methods.is_empty() || !route.strip.is_empty()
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
