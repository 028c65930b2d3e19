//! Rules that distribute the replicas of a stage over nodes, racks or zones.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Problems;

/// Maximum number of labels to spread one stage by, such as node, rack, zone and region.
pub const MAX_SPREADS: usize = 8;
/// Maximum length of a label's name.
const MAX_LABEL_BYTES: usize = 200;

/// Spreads a stage's replicas over nodes with different values of a label.
///
/// Nodes with the same value, such as the same zone, may fail together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Spread {
    /// Name of the label. The label `node` contains the node's name.
    pub by: String,
    /// Maximum total number of replicas of one revision on the nodes with the same value.
    ///
    /// If `None`, there is no maximum, and replicas are spread as evenly as free resources allow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max: Option<u32>,
}

pub(super) fn validate(spreads: &[Spread], max_replicas: u32, at: &str, problems: &mut Problems) {
    problems.check(spreads.len() <= MAX_SPREADS, at, || {
        format!("expected at most {MAX_SPREADS} labels, found {}", spreads.len())
    });
    let mut seen = BTreeSet::new();
    for (index, Spread { by, max }) in spreads.iter().enumerate() {
        let at = format!("{at}[{index}]");
        problems.check(
            (1..=MAX_LABEL_BYTES).contains(&by.len()),
            &format!("{at}.by"),
            || {
                format!(
                    "expected a label name of 1 to {MAX_LABEL_BYTES} bytes, found {} bytes",
                    by.len()
                )
            },
        );
        problems.check(seen.insert(by), &format!("{at}.by"), || {
            format!("the label {by:?} is listed twice: remove one entry")
        });
        problems.check(
            max.is_none_or(|max| (1..=max_replicas).contains(&max)),
            &format!("{at}.max"),
            || format!("expected 1 to {max_replicas}, found {}", max.unwrap_or_default()),
        );
    }
}
