//! The line and the header that carry the name of an API key to workers (ADR 88). Pure.

use super::{Request, lines};

/// Name of the line in a request's headers.
pub const LINE_NAME: &str = "@key-name";
/// Header for workers with connections. Gateways pass on that of a client, unless they add the line.
pub const HEADER: &str = "mosec-key-name";

impl Request {
    /// Returns whether only the gateway or a calling stage can have set [`HEADER`].
    pub fn has_trusted_key_name(&self) -> bool {
        self.origin.call.is_some() || lines::find(&self.headers, LINE_NAME).is_some()
    }
}
