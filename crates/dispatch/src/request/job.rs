//! The progress of a job, which returns to the sender of its request. Pure.
//!
//! On a link, progress has the form of an event, because jobs have no other events. It does not prevent a retry.

use bytes::Bytes;

use super::Request;

/// The finished share of a job, in thousandths.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JobProgress(u16);

impl JobProgress {
    /// A worker has begun the job. It says nothing about the share.
    pub const STARTED: Self = Self(u16::MAX);

    pub fn from_thousandths(thousandths: u16) -> Self {
        Self(thousandths.min(1000))
    }

    /// Returns a number from 0 to 1, or `None` for [`Self::STARTED`].
    pub fn fraction(self) -> Option<f64> {
        (self != Self::STARTED).then(|| f64::from(self.0) / 1000.0)
    }

    pub fn to_event(self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_le_bytes())
    }

    pub(crate) fn from_event(event: &[u8]) -> Option<Self> {
        Some(match Self(u16::from_le_bytes(event.try_into().ok()?)) {
            Self::STARTED => Self::STARTED,
            Self(thousandths) => Self::from_thousandths(thousandths),
        })
    }
}

impl Request {
    /// Passes the progress of a job to its sender. Does nothing for other requests.
    pub fn report_progress(&self, progress: JobProgress) {
        if self.class.is_job
            && let Some(sink) = &self.responder.0
        {
            sink.progress(progress);
        }
    }
}
