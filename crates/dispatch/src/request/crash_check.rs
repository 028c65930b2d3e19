//! Names with which a gateway asks an agent whether an engine's status 500 means a crash. Agents of earlier releases ignore
//! the question.

use super::{Request, lines};

/// Line of a request's headers. Agents of release 0.3 see it only if it is the first.
pub const REQUEST_LINE: &[u8] = b"@check-crash:\n";
/// Header that the agent adds to the response if the engine has crashed. Clients do not get it.
pub const RESPONSE_HEADER: &str = "mosec-crashed";

impl Request {
    /// Returns whether the headers have [`REQUEST_LINE`].
    pub fn asks_for_crash_check(&self) -> bool {
        lines::find(&self.headers, "@check-crash").is_some()
    }
}
