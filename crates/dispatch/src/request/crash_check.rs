//! Lets a gateway ask an agent whether an engine's status 500 means a crash. Agents of earlier releases ignore
//! the question.

use super::Request;
use super::fact::Fact;

/// Header that the agent adds to the response if the engine has crashed. Clients do not get it.
pub const RESPONSE_HEADER: &str = "mosec-crashed";

impl Request {
    /// Returns whether the headers have [`Fact::CheckCrash`].
    pub fn asks_for_crash_check(&self) -> bool {
        Fact::CheckCrash.is_in(&self.headers)
    }
}
