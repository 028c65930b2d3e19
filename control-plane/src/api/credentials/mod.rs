//! API calls for credentials: join tokens, certificates and API keys.

pub(crate) mod join;
pub(crate) mod keys;
pub(crate) mod tokens;
