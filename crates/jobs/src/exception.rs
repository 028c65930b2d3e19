//! The exception of a failed job, which is the first line of the head of its response. Clients get only later lines.

use crate::JobResponse;

impl JobResponse {
    /// `line` must have no line break.
    #[must_use]
    pub fn with_exception(mut self, line: &str) -> Self {
        if self.code >= 500 && self.message.file().is_none() {
            self.message.head = [line.as_bytes(), &self.message.head].concat().into();
        }
        self
    }

    pub(crate) fn exception(&self) -> Option<&str> {
        let line = self.message.head.split(|&byte| byte == b'\n').next()?;
        str::from_utf8(line)
            .ok()
            .filter(|line| self.code >= 500 && !line.is_empty())
    }
}
