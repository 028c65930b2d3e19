//! The model of one secret, which all revisions of one pipeline use. Marks represent its values.

use std::collections::BTreeMap;

use super::{Outcome, Rejection, State};

/// The pipeline that uses the secret.
pub const SECRET_USER: &str = "locked";

/// The values of the secret, in the model or in a read.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Secret {
    /// `None` if the secret does not exist.
    pub newest: Option<u64>,
    /// The value of each revision that serves or rolls out, by the mark of the revision.
    pub in_use: BTreeMap<u64, u64>,
}

impl State {
    /// Returns an error if a new revision of `pipeline` must be rejected.
    pub(super) fn check_secret(&self, pipeline: &str) -> Result<(), Rejection> {
        match self.secret.newest {
            None if pipeline == SECRET_USER => Err(Rejection::NoSecret),
            _ => Ok(()),
        }
    }

    /// Gives a new revision the newest value, and forgets the revisions that have ended.
    pub(super) fn update_secret_users(&mut self) {
        let pipeline = self.pipelines.get(SECRET_USER);
        let marks = pipeline
            .into_iter()
            .flat_map(|it| it.serving.into_iter().chain(it.newest()));
        let Secret { newest, in_use } = &mut self.secret;
        let users = marks.filter_map(|mark| Some((mark, in_use.get(&mark).copied().or(*newest)?)));
        *in_use = users.collect();
    }

    /// Sets the value, or deletes the secret if it is `None`. Returns `None` if the call cannot have this outcome.
    pub(super) fn change_secret(&self, value: Option<u64>, outcome: &Outcome) -> Option<Self> {
        let rejection = match (value, self.secret.newest) {
            (Some(_), _) => None,
            (None, None) => Some(Rejection::NoSecret),
            (None, Some(_)) => self
                .pipelines
                .contains_key(SECRET_USER)
                .then_some(Rejection::SecretInUse),
        };
        let mut after = self.clone();
        match (rejection, outcome) {
            (Some(expected), Outcome::Rejected(found)) if expected == *found => return Some(after),
            (Some(_), Outcome::Unknown) => return Some(after),
            // The topology does not change, so the response has the current version.
            (None, Outcome::Done(Some(version))) if *version >= self.version => after.version = *version,
            (None, Outcome::Unknown) => {}
            _ => return None,
        }
        after.secret.newest = value;
        Some(after)
    }
}
