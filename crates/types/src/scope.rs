//! The pipelines to which a deployer, an API key or a secret is limited.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::{MAX_NAME_BYTES, PipelineName};

/// Maximum number of entries of a scope. Certificates and the topology contain scopes.
pub const MAX_SCOPE_ENTRIES: usize = 32;

/// Some pipelines, written as `chat,team-a-*`: names, and beginnings of names that are followed by `*`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Scope(BTreeSet<String>);

impl Scope {
    pub fn contains(&self, pipeline: &PipelineName) -> bool {
        self.matches(pipeline.as_str())
    }

    /// Returns whether this scope contains all pipelines that `other` can contain.
    pub fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|entry| self.matches(entry))
    }

    /// Also works for an entry with `*`, because no beginning of a name contains this character.
    fn matches(&self, text: &str) -> bool {
        self.0.iter().any(|entry| match entry.strip_suffix('*') {
            Some(beginning) => text.starts_with(beginning),
            None => text == entry,
        })
    }
}

impl FromStr for Scope {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut entries = BTreeSet::new();
        for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            if PipelineName::new(entry.strip_suffix('*').unwrap_or(entry)).is_err() {
                let found: String = entry.chars().take(MAX_NAME_BYTES + 2).collect();
                return Err(format!(
                    "expected the name of a pipeline, or its beginning and a `*` as in team-a-*, found {found:?}"
                ));
            }
            entries.insert(entry.to_owned());
            if entries.len() > MAX_SCOPE_ENTRIES {
                return Err(format!(
                    "expected at most {MAX_SCOPE_ENTRIES} pipelines: select more of them by the beginning of their names, \
                     as in team-a-*"
                ));
            }
        }
        if entries.is_empty() {
            return Err("expected at least one pipeline, as in chat,team-a-*".into());
        }
        Ok(Self(entries))
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(String::as_str)).join(","))
    }
}

impl TryFrom<String> for Scope {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Scope> for String {
    fn from(scope: Scope) -> Self {
        scope.to_string()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn scope(text: &str) -> Scope {
        text.parse().unwrap()
    }

    #[test]
    fn a_scope_has_names_and_beginnings() {
        let scope = scope(" team-a-*, chat,");
        assert_eq!(scope.to_string(), "chat,team-a-*");
        for (name, expected) in [
            ("chat", true),
            ("chat2", false),
            ("team-a-x", true),
            ("team-a", false),
        ] {
            assert_eq!(scope.contains(&name.parse().unwrap()), expected, "{name}");
        }
    }

    #[test]
    fn invalid_scopes_are_rejected() {
        let many = Vec::from_iter((0..=MAX_SCOPE_ENTRIES).map(|number| format!("p{number}"))).join(",");
        for text in ["", ",", "*", "a*b", "a**", "Chat", "a b", &many] {
            assert!(text.parse::<Scope>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn covers_agrees_with_contains(
            wide in "[ab]{1,2}\\*?(,[ab]{1,2}\\*?){0,2}",
            narrow in "[ab]{1,2}\\*?(,[ab]{1,2}\\*?){0,2}",
        ) {
            let names = ["a", "b", "aa", "ab", "ba", "bb"].map(|name| [name.to_owned(), format!("{name}z")]);
            let mut names = names.into_iter().flatten().map(|name| PipelineName::new(name).unwrap());
            let (wide, narrow) = (scope(&wide), scope(&narrow));
            let expected = names.all(|name| !narrow.contains(&name) || wide.contains(&name));
            prop_assert_eq!(wide.covers(&narrow), expected);
        }
    }
}
