//! Explains unknown keys: words of scripts and other tools, keys at the wrong level, and typing errors.

use crate::hints::guesses::{Remedy, remedy_in_manifest};
use crate::hints::nearest::nearest_word;
use crate::{keys, stage};

/// Returns the problem of `key` in a map that has the keys `known`.
pub(crate) fn explain(key: &str, known: &[&str]) -> String {
    let expected = format!("expected one of {}", known.join(", "));
    match remedy_in_manifest(key, known) {
        Some(Remedy::Rename(word)) => return format!("unknown key, did you mean {word:?}? ({expected})"),
        Some(Remedy::Rewrite { advice, .. }) => return format!("unknown key, {advice} ({expected})"),
        None => {}
    }
    let word = nearest_word(key, known.iter().copied());
    match (word, place_of(key)) {
        (Some(word), Some(place)) => {
            format!("unknown key, move it {place}, or did you mean {word:?}? ({expected})")
        }
        (None, Some(place)) => format!("unknown key, move it {place} ({expected})"),
        (Some(word), None) => format!("unknown key, did you mean {word:?}? ({expected})"),
        (None, None) => format!("unknown key, {expected}"),
    }
}

fn place_of(name: &str) -> Option<&'static str> {
    // Many things have a name, so this one does not tell its place.
    if name == "name" {
        return None;
    }
    if stage::table::ALL.iter().any(|setting| setting.name() == name) {
        return Some("into a stage");
    }
    let places = [
        (keys::pipeline(), "to the top level"),
        (keys::route(), "into an item of `routes`"),
        (keys::jobs(), "into `jobs` of a route"),
        (keys::rollout(), "into `rollout`"),
        (keys::canary(), "into `rollout.canary`"),
        (keys::thresholds(), "into `rollout.thresholds`"),
    ];
    places
        .into_iter()
        .find_map(|(keys, place)| keys.iter().any(|key| key.name == name).then_some(place))
}
