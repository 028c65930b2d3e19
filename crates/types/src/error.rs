//! Error codes of requests, and the table that defines their HTTP status, text and retry behavior.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Result of a request, as processes report it to each other.
///
/// The numbers are part of the wire protocol: never reuse or change them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[repr(u16)]
pub enum ErrorCode {
    /// The worker returned a result.
    Ok = 0,
    /// The worker rejected the request (`ClientError`, `DecodingError`).
    BadRequest = 1,
    /// The request failed the worker's validation (`ValidationError`).
    Validation = 2,
    /// The worker raised one of MOSEC's errors (`ServerError`, `EncodingError`, `MosecError`). The client
    /// sees the details.
    Worker = 3,
    /// The worker raised any other exception. Only its log contains the details.
    Inference = 4,
    /// `forward` exceeded the stage's timeout.
    ForwardTimeout = 5,
    /// The request's deadline expired.
    DeadlineExceeded = 6,
    /// The first stage's queue is full.
    QueueFull = 7,
    /// No replica of a stage is ready.
    NoReplica = 8,
    /// The process is shutting down.
    Draining = 9,
    /// The replica or its node failed before the replica responded. The process that sent the request to the
    /// replica may retry it.
    ReplicaLost = 10,
    /// The request crashed its worker process, or workers failed until the stage's limit `attempts` was reached.
    WorkerCrashed = 11,
    /// No route exists for this path.
    UnknownRoute = 12,
    /// The path exists but does not support this method.
    MethodNotAllowed = 13,
    /// The body is larger than the limit.
    BodyTooLarge = 14,
    /// The body could not be read.
    BodyUnreadable = 15,
    /// The client disconnected before the response.
    Cancelled = 16,
    /// An internal invariant was violated. This is always a bug.
    Internal = 17,
    /// The node does not know the request's stage or revision, because it does not have the revision yet or has already
    /// removed it.
    UnknownStage = 18,
    /// The node's shared memory has no free space for the payload or response.
    ArenaFull = 19,
    /// The gateway has reached its memory limit for request bodies.
    BodyMemory = 20,
    /// The gateway does not support the body's content coding.
    UnsupportedCoding = 21,
    /// The worker chose the status and headers (`Response`, `HTTPError`). The payload begins with them, and its status
    /// replaces the one in the table.
    Response = 22,
    /// The pipeline requires an API key, and the request has none, an unknown one or an expired one.
    InvalidKey = 23,
    /// The request's API key has exceeded its rate.
    KeyRateLimit = 24,
    /// The request's API key has its maximum number of requests in flight.
    KeyParallelLimit = 25,
    /// The address of the client has its maximum number of requests whose body is still arriving.
    UploadLimit = 26,
    /// The process that had the session of the request has ended.
    SessionLost = 27,
    /// The gateway cannot write a large body to its disk. Links never carry this code.
    DiskFull = 28,
}

/// Properties of an error code: one row of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ErrorProperties {
    pub code: ErrorCode,
    /// Stable name for metric labels and logs.
    pub name: &'static str,
    pub http_status: u16,
    /// Default response body, for errors without a more specific text. If MOSEC has the same error, this is MOSEC's
    /// text, because clients may compare it.
    pub text: &'static str,
    /// Whether the process that sent the request to a replica may retry it.
    pub retryable: bool,
    pub client_retry: ClientRetry,
}

/// Whether a client should send a failed request again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ClientRetry {
    /// The error would repeat, or another attempt would use the whole time limit again or end more replicas.
    No,
    /// The cause may be temporary, but the request may have run.
    Maybe,
    /// The cause is temporary, and the stage that reports it has not started the request.
    Yes,
}

macro_rules! table {
    ($($code:ident, $name:literal, $http:literal, $retryable:literal, $client:ident, $text:literal;)*) => {
        const TABLE: &[ErrorProperties] = &[$(ErrorProperties {
            code: ErrorCode::$code,
            name: $name,
            http_status: $http,
            text: $text,
            retryable: $retryable,
            client_retry: ClientRetry::$client,
        }),*];
    };
}

table! {
    // code           name                  HTTP retry  client text
    Ok,               "ok",                 200, false, No,    "";
    BadRequest,       "bad_request",        400, false, No,    "bad request";
    Validation,       "validation",         422, false, No,    "request validation error";
    Worker,           "worker",             500, false, Maybe, "internal error";
    Inference,        "inference",          500, false, Maybe, "inference internal error";
    ForwardTimeout,   "forward_timeout",    408, false, No,    "mosec timeout error: forward timeout";
    DeadlineExceeded, "deadline_exceeded",  408, false, No,    "inference timeout";
    QueueFull,        "queue_full",         429, false, Yes,   "too many request: task queue is full";
    NoReplica,        "no_replica",         503, true,  Yes,   "no ready replica";
    Draining,         "draining",           503, true,  Yes,   "gracefully shutting down";
    ReplicaLost,      "replica_lost",       503, true,  No,    "the replica was lost before it answered";
    WorkerCrashed,    "worker_crashed",     500, false, No,    "the worker process died while handling this request";
    UnknownRoute,     "unknown_route",      404, false, No,    "";
    MethodNotAllowed, "method_not_allowed", 405, false, No,    "";
    BodyTooLarge,     "body_too_large",     413, false, No,    "request body is too large";
    BodyUnreadable,   "body_unreadable",    400, false, No,    "request body could not be read";
    Cancelled,        "cancelled",          499, false, No,    "cancelled";
    Internal,         "internal",           500, false, Maybe, "mosec unknown error";
    UnknownStage,     "unknown_stage",      503, true,  Yes,   "the stage is not known on this node";
    ArenaFull,        "arena_full",         503, true,  Maybe, "the node's shared memory is full";
    BodyMemory,       "body_memory",        503, true,  Yes,   "too many request bodies in memory";
    UnsupportedCoding, "unsupported_coding", 415, false, No,    "";
    Response,         "response",           200, false, No,    "";
    InvalidKey,       "invalid_key",        401, false, No,    "the API key is not valid";
    KeyRateLimit,     "key_rate_limit",     429, false, Yes,   "the API key has exceeded its rate";
    KeyParallelLimit, "key_parallel_limit", 429, false, Yes,   "the API key has too many requests in progress";
    UploadLimit,      "upload_limit",       429, false, Yes,   "too many uploads from this address";
    SessionLost,      "session_lost",       404, false, No,    "the replica of this session has stopped: start a new session";
    DiskFull,         "disk_full",          507, false, No,    "the gateway has no disk space for a large body";
}

impl ErrorCode {
    /// Returns all codes, ordered by number.
    pub fn all() -> impl Iterator<Item = Self> {
        TABLE.iter().map(|row| row.code)
    }

    /// Returns the properties of this code.
    pub fn properties(self) -> &'static ErrorProperties {
        &TABLE[self as usize]
    }

    /// Returns the code with this number in the wire protocol, if it exists.
    pub fn from_wire(number: u16) -> Option<Self> {
        TABLE.get(usize::from(number)).map(|row| row.code)
    }

    pub fn to_wire(self) -> u16 {
        self as u16
    }

    pub fn is_ok(self) -> bool {
        self == Self::Ok
    }

    pub fn name(self) -> &'static str {
        self.properties().name
    }

    pub fn http_status(self) -> u16 {
        self.properties().http_status
    }

    pub fn text(self) -> &'static str {
        self.properties().text
    }

    pub fn is_retryable(self) -> bool {
        self.properties().retryable
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_indexed_by_wire_number() {
        for (index, row) in TABLE.iter().enumerate() {
            assert_eq!(row.code as usize, index, "{}", row.name);
            assert_eq!(ErrorCode::from_wire(row.code.to_wire()), Some(row.code));
        }
        assert_eq!(ErrorCode::from_wire(u16::MAX), None);
    }

    #[test]
    fn names_are_unique() {
        let names: std::collections::BTreeSet<_> = ErrorCode::all().map(ErrorCode::name).collect();
        assert_eq!(names.len(), TABLE.len());
    }
}
