//! Limits for requests in flight, for the memory of their bodies, and for each client address.

pub(crate) mod admission;
pub(crate) mod body_memory;
pub(crate) mod clients;
pub(crate) mod quota;
