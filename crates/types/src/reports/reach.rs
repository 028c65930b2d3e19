//! Reports about nodes that a process can and cannot connect to.

use crate::id::NodeId;
use crate::text::first_bytes;

/// Maximum number of unreachable nodes in one report. If there are more, they usually have the same cause.
pub const MAX_UNREACHABLE: usize = 64;

/// Maximum length of an address and of a cause in a report. Host names have at most 253 bytes, and causes are one line.
pub const MAX_TEXT_BYTES: usize = 512;

/// The way in which a link reaches its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    Quic,
    /// Only TLS and TCP, because UDP does not arrive.
    Tcp,
}

/// A node that a process cannot connect to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Unreachable {
    pub node: NodeId,
    /// The address that the process tried, as `host:port`.
    pub address: String,
    pub cause: String,
}

impl Unreachable {
    /// Creates a report entry. Truncates `address` and `cause` to [`MAX_TEXT_BYTES`] each.
    pub fn new(node: NodeId, address: &str, cause: &str) -> Self {
        Self {
            node,
            address: first_bytes(address, MAX_TEXT_BYTES).to_owned(),
            cause: first_bytes(cause, MAX_TEXT_BYTES).to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_texts_are_truncated_between_characters() {
        let node = NodeId::new("a").unwrap();
        let long = format!("x{}", "é".repeat(MAX_TEXT_BYTES));
        let unreachable = Unreachable::new(node, "a:7443", &long);
        assert_eq!(unreachable.address, "a:7443");
        assert_eq!(unreachable.cause.len(), MAX_TEXT_BYTES - 1);
    }
}
