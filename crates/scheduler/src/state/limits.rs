//! Limits for the size of the state.

/// Maximum number of nodes in a cluster. Limits the memory that registrations under new names can take.
pub const MAX_NODES: usize = 4096;
/// Maximum number of replicas of a pipeline. Limits the planning time and the size of the topology.
pub const MAX_PIPELINE_REPLICAS: u64 = 4096;
/// Maximum number of clients whose last write is stored. If there are more, the clients with the oldest
/// writes are removed.
pub const MAX_CLIENTS: usize = 1024;
/// Maximum number of retiring revisions per pipeline. If there are more, the oldest are removed.
pub const MAX_RETIRING: usize = 8;
/// Maximum number of failed revisions kept per pipeline, so that users can read the reasons.
pub const MAX_FAILED: usize = 3;
/// Maximum number of tokens, including recently expired ones.
pub const MAX_TOKENS: usize = 256;
/// Maximum number of uses of a token. One with unlimited uses remembers this many, besides those of registered nodes.
pub const MAX_USES: u32 = 256;
/// Maximum number of reserved names. If all are taken, only tokens for a specific name work.
pub const MAX_NAMES: usize = 16_384;
/// Maximum number of secrets. With values of the maximum size, their newest values take 24 MiB of the state.
pub const MAX_SECRETS: usize = 512;
/// Maximum number of identities with a record: the reserved names, and as many from `mosectl ca issue`.
pub const MAX_IDENTITIES: usize = 2 * MAX_NAMES;
/// Maximum number of revoked accounts. The topology contains them.
pub const MAX_REVOCATIONS: usize = MAX_NAMES;
/// Maximum number of decisions about its size that the state keeps for each pipeline.
pub const MAX_SCALING_DECISIONS: usize = 20;
/// Maximum size of a log entry. sled rewrites up to 16 entries together, and heartbeats wait for the write.
pub const MAX_ENTRY_BYTES: usize = 64 * 1024;
