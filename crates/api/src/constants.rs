//! Values on which clients and members must agree.

/// Application protocol that TLS negotiates on the control plane's port.
pub const ALPN: &[u8] = b"h2";

/// Metadata key in errors of members that are not the leader. The value is the leader's `host:port`.
pub const LEADER_KEY: &str = "mosec-leader";
/// Metadata key in forwarded calls. The value is the number of the member that forwarded the call. Calls are forwarded
/// only once, to prevent loops.
pub const FORWARDED_KEY: &str = "mosec-forwarded-by";
/// Metadata key in the errors for callers whose identity is revoked.
pub const REVOKED_KEY: &str = "mosec-revoked";
/// Maximum size of a message. Enough for a topology with ten thousand replicas, or the tracebacks of a
/// thousand workers.
pub const MAX_MESSAGE_BYTES: usize = 16 * 1024 * 1024;
