//! Templates: processes that import the module of a stage with `preload` once, and fork its workers (ADR 66).
//!
//! A replica asks for the [`origin`] of its next process. The [`registry`] has the template of its stage, or the replicas
//! [`load`] one together. A task then [`serve`]s it: it sends each request for a fork over the [`socket`].
//! A template ends when the registry and all forks have dropped it, for example after its [`eviction`] or a [`suspicion`].

mod directories;
mod eviction;
mod load;
mod origin;
mod registry;
mod serve;
mod socket;
pub(super) mod stall;
mod suspicion;

pub(super) use self::origin::ProcessSource;
pub(crate) use self::registry::Templates;
pub(super) use self::suspicion::FirstCall;
