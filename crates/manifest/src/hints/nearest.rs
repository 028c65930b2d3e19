//! Finds the known word that is most similar to a mistyped one.

/// Returns the most similar word in `known`, if it is similar enough for a suggestion.
pub fn nearest_word<'k>(text: &str, known: impl IntoIterator<Item = &'k str>) -> Option<&'k str> {
    // Ignore long texts, because the search time grows with the length.
    if text.len() > 100 {
        return None;
    }
    let text = text.to_lowercase();
    let rank = |word: &'k str| {
        let one_contains_other =
            text.len() >= 3 && word.len() >= 3 && (word.contains(&text) || text.contains(word));
        // Swapping two adjacent characters counts as one edit.
        let distance = strsim::osa_distance(&text, word);
        // Up to a third of the characters may differ, or more if one word contains the other.
        let limit = text.chars().count().max(word.chars().count()).div_ceil(3);
        (distance <= limit || one_contains_other).then_some((distance, word))
    };
    known.into_iter().filter_map(rank).min().map(|(_, word)| word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_similar_known_word_is_returned() {
        let known = [
            "name",
            "worker",
            "replicas",
            "max_batch_size",
            "max_wait",
            "timeout",
            "env",
            "labels",
        ];
        for (text, expected) in [
            ("replica", Some("replicas")),
            ("Replicas", Some("replicas")),
            ("workre", Some("worker")),
            ("wait", Some("max_wait")),
            ("batch_size", Some("max_batch_size")),
            ("max_batchsize", Some("max_batch_size")),
            ("time_out", Some("timeout")),
            ("environment", Some("env")),
            ("gpu", None),
            ("", None),
        ] {
            assert_eq!(nearest_word(text, known), expected, "{text}");
        }
    }
}
