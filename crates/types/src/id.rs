//! Identifiers. Each kind of number and name has its own type, so that they cannot be confused.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use hex::FromHex as _;
use serde::{Deserialize, Serialize};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number!(
    /// Immutable version of a pipeline. Unique in the cluster, because it is the index of its entry in the Raft log.
    Revision(u64)
);
number!(
    /// Position of a stage in its pipeline, counted from 0.
    StageIndex(u16)
);
number!(
    /// Identifies a client's request in all processes that handle it.
    RequestId(u64)
);
number!(
    /// Identifies one run of a node agent. Later runs have larger numbers and replace earlier ones.
    Incarnation(u64)
);
number!(
    /// Number of a replica's worker process, counted from 1. It increases with each restart, so that messages of
    /// earlier processes in shared memory can be rejected.
    Generation(u32)
);
number!(
    /// Number of a replica, counted from 1 and unique within its stage across all nodes. Python code sees it as
    /// `worker_id`.
    ReplicaId(u32)
);

impl RequestId {
    /// Returns the ID as 16 hexadecimal digits, as in the `x-request-id` header, logs and the workers'
    /// `ctx.request_id`.
    pub fn to_hex(self) -> String {
        format!("{:016x}", self.0)
    }

    /// Like [`to_hex`](Self::to_hex), but without an allocation.
    #[inline]
    pub fn hex_digits(self) -> [u8; 16] {
        std::array::from_fn(|index| b"0123456789abcdef"[(self.0 >> (60 - 4 * index)) as usize & 0xf])
    }
}

/// Identifies a stage of a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StageKey {
    pub revision: Revision,
    pub stage: StageIndex,
}

impl fmt::Display for StageKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}/{}", self.revision, self.stage)
    }
}

/// Maximum length of a node's or pipeline's name. Equal to the limit for DNS labels, because certificates and host
/// names contain these names.
pub const MAX_NAME_BYTES: usize = 63;

/// Error for text that is not a valid name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid {kind} {text:?}: use 1 to {MAX_NAME_BYTES} characters of a-z, 0-9, '-' and '_', and start with a letter or digit"
)]
pub struct InvalidName {
    kind: &'static str,
    text: String,
}

fn check_name(kind: &'static str, text: &str) -> Result<(), InvalidName> {
    let valid = !text.is_empty()
        && text.len() <= MAX_NAME_BYTES
        && text.starts_with(|c: char| c.is_ascii_lowercase() || c.is_ascii_digit())
        && text
            .bytes()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'_');
    if valid {
        Ok(())
    } else {
        Err(InvalidName {
            kind,
            text: text.chars().take(80).collect(),
        })
    }
}

// Copies share the text, because each change of the state copies and compares the node names of all replicas.
macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(Arc<str>);

        impl $name {
            /// Creates a name.
            ///
            /// # Errors
            ///
            /// Returns an error if `text` is not a valid name.
            pub fn new(text: impl Into<String>) -> Result<Self, InvalidName> {
                let text = text.into();
                check_name($kind, &text)?;
                Ok(Self(text.into()))
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl TryFrom<String> for $name {
            type Error = InvalidName;

            fn try_from(text: String) -> Result<Self, InvalidName> {
                Self::new(text)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.as_str().to_owned()
            }
        }

        impl FromStr for $name {
            type Err = InvalidName;

            fn from_str(text: &str) -> Result<Self, InvalidName> {
                Self::new(text)
            }
        }
    };
}

name!(
    /// Name of a node, unique in its cluster.
    NodeId,
    "node name"
);
name!(
    /// Name of a pipeline, unique in its cluster.
    PipelineName,
    "pipeline name"
);
name!(
    /// Name of a secret, unique in its cluster.
    SecretName,
    "secret name"
);
name!(
    /// Name of an API key, unique in its cluster.
    KeyName,
    "key name"
);

/// Identifies a code bundle by the SHA-256 hash of its archive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct BundleId([u8; 32]);

/// Error for text that is not a valid bundle ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid bundle ID {text:?}: expected a SHA-256 hash as 64 lower-case hexadecimal digits")]
pub struct InvalidBundleId {
    text: String,
}

impl BundleId {
    /// Returns the ID of the bundle whose archive has this SHA-256 digest.
    pub fn from_digest(digest: [u8; 32]) -> Self {
        Self(digest)
    }

    /// Returns the first 12 digits, for display.
    pub fn short(&self) -> String {
        self.to_string().chars().take(12).collect()
    }
}

impl fmt::Display for BundleId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for BundleId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BundleId({self})")
    }
}

impl FromStr for BundleId {
    type Err = InvalidBundleId;

    fn from_str(text: &str) -> Result<Self, InvalidBundleId> {
        parse_digest(text).map(Self).ok_or_else(|| InvalidBundleId {
            text: text.chars().take(80).collect(),
        })
    }
}

/// Parses a SHA-256 digest that is written as 64 lower-case hexadecimal digits.
pub(crate) fn parse_digest(text: &str) -> Option<[u8; 32]> {
    let is_lower_case = !text.bytes().any(|byte| byte.is_ascii_uppercase());
    <[u8; 32]>::from_hex(text).ok().filter(|_| is_lower_case)
}

impl TryFrom<String> for BundleId {
    type Error = InvalidBundleId;

    fn try_from(text: String) -> Result<Self, InvalidBundleId> {
        text.parse()
    }
}

impl From<BundleId> for String {
    fn from(id: BundleId) -> String {
        id.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundle_ids_are_parsed_from_hexadecimal_digests() {
        let text = "00ff".repeat(16);
        let id: BundleId = text.parse().unwrap();
        assert_eq!((id.to_string(), id.short()), (text, "00ff00ff00ff".into()));
        for bad in [
            "",
            "00ff",
            &"00FF".repeat(16),
            &"0".repeat(65),
            &"../x".repeat(16),
        ] {
            assert!(bad.parse::<BundleId>().is_err(), "{bad:?} should be rejected");
        }
        assert!(serde_json::from_str::<BundleId>("\"zz\"").is_err());
    }

    #[test]
    fn both_forms_of_a_request_id_have_the_same_digits() {
        for id in [0, 7, 0x0123_4567_89ab_cdef, u64::MAX].map(RequestId) {
            assert_eq!(id.hex_digits(), id.to_hex().as_bytes());
        }
    }

    #[test]
    fn invalid_names_are_rejected() {
        for good in ["a", "ocr", "file_type-2", "0a", &"x".repeat(63)] {
            assert_eq!(NodeId::new(good).map(String::from), Ok(good.to_owned()));
        }
        for bad in ["", "-a", "_a", "A", "a.b", "a b", "ä", &"x".repeat(64)] {
            assert!(PipelineName::new(bad).is_err(), "{bad:?} should be rejected");
        }
    }

    #[test]
    fn names_are_checked_when_deserialized() {
        let error = serde_json::from_str::<NodeId>(r#""A b""#)
            .unwrap_err()
            .to_string();
        assert!(error.contains("invalid node name \"A b\""), "{error}");
    }
}
