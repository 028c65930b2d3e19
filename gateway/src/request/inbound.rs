//! Hot path. The gateway's own type for a request, whether it comes from a connection or from the job store (ADR 76).

use std::mem;
use std::net::IpAddr;
use std::sync::Arc;

use hyper::Version;
use hyper::header::EXPECT;
use hyper::http::request::Parts;

use super::job::JobContext;
use crate::http::request_body::{self, RequestBody};
use crate::keys::KnownKey;
use crate::limits::admission::Permits;
use crate::routing::route::Route;

/// A request in the gateway. The steps borrow it, because each future that owns it would have a copy.
pub(crate) struct Inbound {
    pub(crate) head: Parts,
    pub(crate) body: RequestBody,
    pub(crate) sender: RequestSender,
    pub(crate) permits: Permits,
    /// Whether the request is stored instead of run, if its route has jobs.
    pub(crate) prefers_job: bool,
}

/// The sender of a request. Unlike the head, a client cannot forge it.
#[derive(Clone)]
pub(crate) struct RequestSender {
    /// The other end of the connection, which may be a proxy. A job has that of its submission.
    pub(crate) peer: IpAddr,
    /// The valid API key of an admitted request. Only routes with keys or models look for one.
    pub(super) key: Option<Arc<KnownKey>>,
    /// `None` if a client waits for the response.
    pub(super) job: Option<Arc<JobContext>>,
    /// Whether the request has waited for the start of its pipeline.
    pub(super) was_held: bool,
}

impl RequestSender {
    pub(crate) fn client(peer: IpAddr) -> Self {
        Self {
            peer,
            key: None,
            job: None,
            was_held: false,
        }
    }

    /// Returns the facts by which queues order the request. [`JobContext::attach`] replaces them.
    pub(super) fn queue_class(&self) -> mosec_dispatch::QueueClass {
        mosec_dispatch::QueueClass {
            was_held: self.was_held,
            ..mosec_dispatch::QueueClass::client(self.key.as_deref().map(KnownKey::name))
        }
    }

    /// Returns the name for `ctx.key_name`. A route without keys has none, because it has not checked the scope.
    pub(super) fn key_name(&self, route: &Route) -> Option<&str> {
        let key = self.key.as_deref()?;
        (route.requires_key && !route.is_engine()).then(|| key.name())
    }

    pub(crate) fn job(peer: IpAddr, job: Arc<JobContext>) -> Self {
        Self {
            job: Some(job),
            ..Self::client(peer)
        }
    }
}

impl Inbound {
    pub(crate) fn new(head: Parts, body: RequestBody, sender: RequestSender) -> Self {
        Self {
            head,
            body,
            sender,
            permits: Permits::default(),
            prefers_job: false,
        }
    }

    /// Moves the request out of a borrow, and leaves an empty one.
    pub(super) fn take(&mut self) -> Self {
        let (head, body) = hyper::Request::default().into_parts();
        mem::replace(
            self,
            Self::new(head, body, RequestSender::client(self.sender.peer)),
        )
    }

    /// Reads and drops the body of a rejected request, if its connection needs this for the next one.
    pub(crate) async fn discard_body(&mut self) {
        if let RequestBody::Arriving(body) = &mut self.body
            && self.head.version <= Version::HTTP_11
            && !self.head.headers.contains_key(EXPECT)
        {
            request_body::discard(body).await;
        }
    }
}
