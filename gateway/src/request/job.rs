//! Connects an attempt of a job with its workers: they get its ID, and report its progress.

use std::sync::{Arc, OnceLock};

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use mosec_dispatch::job::JobProgress;
use mosec_dispatch::{Fact, Outcome, Payload, QueueClass, Request, ResponseSink, Tunnel};
use mosec_types::spec::MAX_HEADER_BYTES;
use mosec_types::{ErrorCode, RequestId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::access_log;

const ID_HEADER: HeaderName = HeaderName::from_static(Fact::JOB_HEADER);

/// One attempt of a job. Its runner shares it with the sender of its request.
pub(crate) struct JobContext {
    id: String,
    /// The hash of the key that has submitted the job, or an empty string.
    pub(super) owner: String,
    /// Replaces the timeout of the pipeline.
    pub(super) deadline: Instant,
    class: QueueClass,
    started: OnceLock<Instant>,
    progress: Mutex<Option<f64>>,
    /// The exception behind an `inference internal error`. Only operators may see it.
    exception: OnceLock<String>,
}

impl JobContext {
    pub(crate) fn new(id: &str, owner: &str, deadline: Instant, class: QueueClass) -> Arc<Self> {
        Arc::new(Self {
            id: id.to_owned(),
            owner: owner.to_owned(),
            deadline,
            class,
            started: OnceLock::new(),
            progress: Mutex::default(),
            exception: OnceLock::new(),
        })
    }

    /// Returns when a worker or engine has begun the job.
    pub(crate) fn started(&self) -> Option<Instant> {
        self.started.get().copied()
    }

    /// Returns the latest report of a worker, from 0 to 1.
    pub(crate) fn progress(&self) -> Option<f64> {
        *self.progress.lock()
    }

    pub(crate) fn exception(&self) -> &str {
        self.exception.get().map_or("", String::as_str)
    }

    pub(super) fn set_exception(&self, text: &[u8]) {
        self.exception
            .get_or_init(|| mosec_jobs::operate::one_line(&String::from_utf8_lossy(text)));
    }

    /// Returns the ID that all attempts share, so that `mosectl logs` finds their lines.
    #[cold]
    pub(super) fn request_id(&self) -> Option<RequestId> {
        let id = mosec_jobs::operate::request_id(&self.id);
        access_log::record(|line| line.request_id = id);
        id
    }

    /// Gives a request the ID, and receives its progress. Returns an error if its headers become too large.
    #[cold]
    pub(super) fn attach(self: &Arc<Self>, request: &mut Request) -> Result<(), ErrorCode> {
        let length = Fact::Job.line_length(&self.id) + request.headers.len();
        if length > MAX_HEADER_BYTES {
            return Err(ErrorCode::BadRequest);
        }
        let length_with_exception = length + Fact::Exception.line_length("");
        let mut headers = Vec::with_capacity(length_with_exception);
        Fact::Job.append(&self.id, &mut headers);
        if length_with_exception <= MAX_HEADER_BYTES {
            Fact::Exception.append("", &mut headers);
        }
        headers.extend_from_slice(&request.headers);
        request.headers = headers.into();
        request.class = self.class;
        request.responder.wrap(|sink| JobSink {
            sink,
            job: self.clone(),
        });
        Ok(())
    }
}

/// Sets the ID in the headers for a replica with a connection. Removes one that a client has sent.
pub(super) fn set_id_header(job: Option<&JobContext>, headers: &mut HeaderMap) {
    match job.and_then(|job| HeaderValue::from_str(&job.id).ok()) {
        Some(id) => headers.insert(ID_HEADER, id),
        None => headers.remove(ID_HEADER),
    };
}

/// Records the progress, and passes the rest on to `sink`.
struct JobSink {
    sink: Box<dyn ResponseSink>,
    job: Arc<JobContext>,
}

impl ResponseSink for JobSink {
    fn respond(self: Box<Self>, mut outcome: Outcome) {
        if outcome.code == ErrorCode::Inference
            && let Some(text) = outcome.payload.in_memory()
            && let Some(end) = memchr::memchr(0, &text)
        {
            self.job.set_exception(&text[end + 1..]);
            outcome.payload = Payload::Bytes(text.slice(..end));
        }
        self.sink.respond(outcome);
    }

    fn progress(&self, progress: JobProgress) {
        // The start may be reported after the first progress, and again by each stage.
        self.job.started.get_or_init(Instant::now);
        if let Some(fraction) = progress.fraction() {
            *self.job.progress.lock() = Some(fraction);
        }
    }

    fn connect(&self, tunnel: Tunnel) {
        self.progress(JobProgress::STARTED);
        self.sink.connect(tunnel);
    }

    fn is_wanted(&self) -> bool {
        self.sink.is_wanted()
    }

    fn takes_files(&self) -> bool {
        self.sink.takes_files()
    }

    fn can_resend(&self) -> bool {
        self.sink.can_resend()
    }
}
