//! Names with which a gateway asks an agent whether an engine's status 500 means a crash. Agents of earlier releases ignore
//! the question.

/// First line of a request's headers. No header of a client can have its name.
pub const REQUEST_LINE: &[u8] = b"@check-crash:\n";
/// Header that the agent adds to the response if the engine has crashed. Clients do not get it.
pub const RESPONSE_HEADER: &str = "mosec-crashed";
