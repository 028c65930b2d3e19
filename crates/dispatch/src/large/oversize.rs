//! Writes and recognizes the error for a result that no link can carry.

use mosec_types::ErrorCode;

/// A result or an event was too large for a link, as that of another attempt would be.
///
/// On a link, only its text distinguishes it from other errors with its code. Agents of all releases send this text, and
/// gateways of all releases read it, so it must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OversizeResult;

impl OversizeResult {
    pub const CODE: ErrorCode = ErrorCode::Worker;
    pub const TEXT: &str = "internal error: the response is too large to be sent between nodes";

    /// Returns whether a response is this error.
    pub fn matches(code: ErrorCode, payload: &[u8]) -> bool {
        code == Self::CODE && payload == Self::TEXT.as_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_error_of_released_agents_is_recognized() {
        let released = b"internal error: the response is too large to be sent between nodes";
        assert!(OversizeResult::matches(ErrorCode::Worker, released));
        assert!(!OversizeResult::matches(ErrorCode::Ok, released));
        assert!(!OversizeResult::matches(ErrorCode::Worker, b"internal error"));
    }
}
