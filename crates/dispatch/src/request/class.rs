//! Hot path. The class of a request, by which queues order it, and its form on a link.

use std::num::NonZeroU32;

use bytes::Bytes;
use mosec_types::StageIndex;
use mosec_types::spec::MAX_HEADER_BYTES;
use siphasher::sip::SipHasher13;
use tokio::time::Instant;

use super::fact::Fact;

/// A value of [`Fact::Repeat`]. Agents up to release 0.4 ignore it.
const LIKELY_BAD: &str = "likely-bad";

/// Where a request comes from. Later stages and calls inherit it. The default is a client without an API key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueClass {
    /// Hash of the name of the API key.
    pub key: Option<NonZeroU32>,
    pub is_job: bool,
    /// Whether the job has failed before. It then gets a batch of its own, and avoids failing replicas.
    pub is_repeat: bool,
    /// Whether this is a repeat, and the latest jobs that failed have done so on each replica that they tried.
    pub is_likely_bad: bool,
    /// Whether the request has waited for a start. `queue_timeout` then does not apply to it.
    pub was_held: bool,
    pub call: Option<CallClass>,
}

/// The request for which a stage makes a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallClass {
    pub caller: StageIndex,
    /// When this node began the request.
    pub began: Instant,
    /// Whether the request has called the same stage before.
    pub is_follow_up: bool,
}

impl QueueClass {
    pub const JOB: Self = Self {
        key: None,
        is_job: true,
        is_repeat: false,
        is_likely_bad: false,
        was_held: false,
        call: None,
    };

    /// Returns the class of a client. `key_name`: the name of its API key.
    pub fn client(key_name: Option<&str>) -> Self {
        Self {
            key: key_name.and_then(|name| NonZeroU32::new(SipHasher13::new().hash(name.as_bytes()) as u32)),
            ..Self::default()
        }
    }

    /// Returns the class of a call that a request with this class makes. The arguments are as in [`CallClass`].
    pub fn of_call(self, caller: StageIndex, began: Instant, is_follow_up: bool) -> Self {
        let call = CallClass {
            caller,
            began: self.call.map_or(began, |outer| outer.began),
            is_follow_up: is_follow_up || self.call.is_some_and(|outer| outer.is_follow_up),
        };
        Self {
            call: Some(call),
            ..self
        }
    }

    /// Reads the class of a request that arrives now.
    #[inline]
    pub fn from_headers(headers: &[u8], now: Instant) -> Self {
        if !Fact::may_be_in(headers) {
            return Self::default();
        }
        let is_job = Fact::Job.is_in(headers);
        let repeat = if is_job { Fact::Repeat.find(headers) } else { None };
        Self {
            key: Fact::Key.find_number(headers),
            is_job,
            is_repeat: repeat.is_some(),
            is_likely_bad: repeat == Some(LIKELY_BAD.as_bytes()),
            was_held: Fact::Held.is_in(headers),
            call: Fact::Caller.find_number(headers).map(|caller| CallClass {
                caller: StageIndex(caller),
                began: now,
                is_follow_up: Fact::FollowUp.is_in(headers),
            }),
        }
    }

    /// Returns the headers for a link. If the class does not fit, it is left out, which only affects the order.
    pub(crate) fn add_to_headers(&self, headers: &Bytes) -> Bytes {
        let mut added = Vec::new();
        if self.is_job && !Fact::Job.is_in(headers) {
            Fact::Job.append("", &mut added);
        }
        if self.is_repeat && !Fact::Repeat.is_in(headers) {
            let value = if self.is_likely_bad { LIKELY_BAD } else { "" };
            Fact::Repeat.append(value, &mut added);
        }
        if let Some(key) = self.key
            && !Fact::Key.is_in(headers)
        {
            Fact::Key.append(key, &mut added);
        }
        if self.was_held && !Fact::Held.is_in(headers) {
            Fact::Held.append("", &mut added);
        }
        if let Some(call) = self.call {
            Fact::Caller.append(call.caller.0, &mut added);
            if call.is_follow_up {
                Fact::FollowUp.append("", &mut added);
            }
        }
        if added.is_empty() || headers.len() + added.len() > MAX_HEADER_BYTES {
            return headers.clone();
        }
        [headers, &added[..]].concat().into()
    }
}
