//! The forms of IDs. Pure.
//!
//! A whole ID lets anyone read and cancel work that has no API key. The short form lacks 64 of its random bits.

use mosec_types::RequestId;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

const HIDDEN_DIGITS: usize = 16;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IdKind {
    #[default]
    Job,
    Batch,
    /// An upload. The files with results belong to their batch.
    File,
}

impl IdKind {
    pub const ALL: [Self; 3] = [Self::Job, Self::Batch, Self::File];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Job => "job",
            Self::Batch => "batch",
            Self::File => "file",
        }
    }

    /// Returns the kind of a whole or short ID.
    pub fn of(id: &str) -> Option<Self> {
        split(id).and_then(|(kind, _, line)| line.is_empty().then_some(kind))
    }
}

/// Returns the ID that all attempts of a job or line have in logs, or `None` if `id` names neither.
pub fn request_id(id: &str) -> Option<RequestId> {
    split(id).filter(|(kind, _, line)| *kind == IdKind::Job || !line.is_empty())?;
    let hash = digest(&SHA256, shorten(id).as_bytes());
    Some(RequestId(u64::from_be_bytes(*hash.as_ref().first_chunk()?)))
}

/// Returns an empty string if `id` is invalid.
pub(super) fn shorten(id: &str) -> String {
    split(id)
        .map(|(_, short, line)| [short, line].concat())
        .unwrap_or_default()
}

/// Returns the kind, the short ID, and the suffix of a line, such as `_7`.
fn split(id: &str) -> Option<(IdKind, &str, &str)> {
    let forms = [
        (IdKind::Job, "job_", 16),
        (IdKind::Batch, "batch_", 27),
        (IdKind::File, "file-", 27),
    ];
    let (kind, prefix, shown) = forms.into_iter().find(|(_, prefix, _)| id.starts_with(prefix))?;
    let line = id[prefix.len()..].trim_start_matches(|letter| matches!(letter, '0'..='9' | 'a'..='f'));
    let digits = id.len() - prefix.len() - line.len();
    let is_line = kind == IdKind::Batch
        && line
            .strip_prefix('_')
            .is_some_and(|number| number.parse::<u64>().is_ok());
    let is_valid = [shown, shown + HIDDEN_DIGITS].contains(&digits) && (line.is_empty() || is_line);
    is_valid.then(|| (kind, &id[..prefix.len() + shown], line))
}
