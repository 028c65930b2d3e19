//! The values that go into the store and come out of it.

use std::time::Duration;

use bytes::Bytes;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

/// Time after which an unfinished job fails.
pub const EXPIRY: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone, Default)]
pub struct NewJob {
    /// The name of the queue.
    pub route: String,
    /// The hash of the API key. If it is empty, any client with the job's ID finds it.
    pub owner: String,
    pub request: Message,
    pub idempotency: Option<Idempotency>,
    pub webhook: Option<String>,
    /// With 1, the job never starts twice.
    pub max_attempts: u32,
    pub expires_in: Duration,
    /// Time from the end of the job to its deletion.
    pub keep: Duration,
}

/// Identifies repeated submissions of one owner to one route.
#[derive(Debug, Clone)]
pub struct Idempotency {
    pub(crate) key: String,
    pub(crate) content: String,
}

impl Idempotency {
    /// A repetition of the key must have the same `content`.
    pub fn new(key: &[u8], content: &[&[u8]]) -> Self {
        Self {
            key: hash(&[key]),
            content: hash(content),
        }
    }
}

#[derive(Debug, Clone)]
pub struct Submitted {
    pub job: Job,
    /// False for a repeated idempotency key.
    pub is_new: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Job {
    pub id: String,
    pub route: String,
    pub status: Status,
    /// The number of queued jobs before this one. Far back in a queue, it also counts cancelled ones.
    pub position: Option<u64>,
    pub progress: Option<f64>,
    pub attempt: u32,
    /// The HTTP status of the response.
    pub code: Option<u16>,
    pub created: i64,
    pub started: Option<i64>,
    pub finished: Option<i64>,
    /// For a finished job, the time of its deletion.
    pub expires: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    Queued,
    Running,
    Succeeded,
    Failed,
    Cancelled,
}

impl Status {
    pub const ALL: [Self; 5] = [
        Self::Queued,
        Self::Running,
        Self::Succeeded,
        Self::Failed,
        Self::Cancelled,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }

    pub fn is_final(self) -> bool {
        !matches!(self, Self::Queued | Self::Running)
    }

    pub(crate) fn from_stored(name: &str) -> Self {
        Self::ALL
            .into_iter()
            .find(|status| status.as_str() == name)
            .unwrap_or(Self::Failed)
    }
}

/// A request or response. The gateway defines the format of `head`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Message {
    pub head: Bytes,
    pub body: Bytes,
}

/// Begins the head of a message whose body is a file. Its ID and size follow. Gateways of 0.3.0 cannot run such a request.
/// Neither an exception nor a header can look like it.
pub(crate) const FILE_MARK: &str = "\n@file ";
/// Added to the stored status of a response with a file, so that gateways of 0.3.0 serve it with 500 instead.
pub(crate) const FILE_CODE: i64 = 1000;

impl Message {
    /// If the body is a file, returns its ID, its size, and the gateway's part of the head.
    pub(crate) fn file(&self) -> Option<(&str, usize, &[u8])> {
        let mut fields = self
            .head
            .strip_prefix(FILE_MARK.as_bytes())?
            .splitn(3, |&byte| byte == b' ');
        let id = str::from_utf8(fields.next()?).ok()?;
        let size = str::from_utf8(fields.next()?).ok()?;
        Some((id, size.parse().ok()?, fields.next()?))
    }

    /// Returns a request whose file is missing. The store accepts it only as the repetition of a job.
    pub fn omitted() -> Self {
        Self {
            head: format!("{FILE_MARK}none 0 ").into(),
            body: Bytes::new(),
        }
    }

    pub(crate) fn file_id(&self) -> Option<&str> {
        self.file().map(|(id, ..)| id)
    }

    /// Returns the bytes that count for quotas. They include the job's rows, so that empty jobs also have a limit.
    pub(crate) fn size(&self) -> u64 {
        (self.head.len() + self.body.len() + 256) as u64
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobResponse {
    pub code: u16,
    pub message: Message,
}

/// How a job ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobOutcome {
    Response(JobResponse),
    Cancelled,
    Expired,
    /// The last attempt ended without a response.
    Interrupted,
}

impl JobOutcome {
    pub fn status(&self) -> Status {
        match self {
            Self::Response(JobResponse { code: 200..300, .. }) => Status::Succeeded,
            Self::Cancelled => Status::Cancelled,
            _ => Status::Failed,
        }
    }

    pub(crate) fn to_stored(&self) -> (i64, Message) {
        match self {
            Self::Response(JobResponse { code, message }) => (
                i64::from(*code) + message.file().map_or(0, |_| FILE_CODE),
                message.clone(),
            ),
            Self::Cancelled => (-1, Message::default()),
            Self::Expired => (-2, Message::default()),
            Self::Interrupted => (-3, Message::default()),
        }
    }

    pub(crate) fn from_stored(code: i64, head: Bytes, body: Bytes) -> Self {
        match (code, u16::try_from(code % FILE_CODE)) {
            (_, Ok(code)) => Self::Response(JobResponse {
                code,
                message: Message { head, body },
            }),
            (-1, _) => Self::Cancelled,
            (-2, _) => Self::Expired,
            _ => Self::Interrupted,
        }
    }
}

/// Why a job returns to its queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// No worker has seen it. Uses no attempt.
    NotStarted,
    /// Its gateway stops. Uses no attempt, but ends a job that must not start twice.
    Stopped,
    /// Uses an attempt.
    Failed,
}

impl Retry {
    pub(crate) fn is_allowed(self, attempt: u32, max_attempts: u32) -> bool {
        match self {
            Self::NotStarted => true,
            Self::Stopped => max_attempts > 1,
            Self::Failed => attempt < max_attempts,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removed {
    Cancelled,
    Deleted,
}

/// The unfinished jobs and lines of a route, at all gateways.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteBacklog {
    pub route: String,
    pub queued: u64,
    pub running: u64,
    /// The age of the oldest one.
    pub oldest: Duration,
}

/// The other gateways that have claimed jobs of a route.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OtherRunners {
    pub gateways: usize,
    /// The jobs and lines that they have claimed together.
    pub jobs: usize,
}

/// A notification that has not been delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Webhook {
    /// The ID of a job or a batch.
    pub job: String,
    pub is_batch: bool,
    pub url: String,
    pub status: String,
    /// The time of the end. A job that an operator runs again ends once more.
    pub created: i64,
    /// Includes the current one.
    pub tries: u32,
}

/// Returns an ID with 128 random bits.
pub(crate) fn new_id(prefix: &str) -> String {
    format!("{prefix}{:032x}", rand::random::<u128>())
}

pub(crate) fn hash(parts: &[&[u8]]) -> String {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_le_bytes());
        context.update(part);
    }
    hex::encode(context.finish())
}

/// Returns zero if `end` is before `start`.
pub(crate) fn time_between(start: i64, end: i64) -> Duration {
    Duration::from_millis(u64::try_from(end - start).unwrap_or(0))
}
