//! Client of the control plane. Tries the members in turn, prefers the leader if its address is known, and limits the
//! duration of each call.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::{BoxFuture, select_ok};
use mosec_tls::{Identity, LiveIdentity};
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::IndexedRandom as _;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::call::{Call, Service, decode, encode, send_encoded, streaming_client};
use crate::constants::{LEADER_KEY, REVOKED_KEY};
use crate::endpoint::{CONNECT_TIMEOUT, Channels, EndpointError};
use crate::generated::proto;

/// Behind forwarded ports, one of this many attempts tries a reported address, in case the network has changed. The others
/// last longer than an election.
const FORWARDED_ATTEMPTS: u32 = 24;

/// Addresses of the control plane, and time limits for calls.
#[derive(Clone)]
pub struct ClientConfig {
    /// Addresses (`host:port`) of some or all control-plane members.
    pub endpoints: Vec<String>,
    /// Certificate of the client. If `None`, connections use plain text.
    pub identity: Option<LiveIdentity>,
    /// Time limit for one attempt at one member.
    pub attempt_timeout: Duration,
    /// Time limit for a call with all its attempts. Must be longer than the election of a new leader.
    pub call_timeout: Duration,
}

impl ClientConfig {
    pub fn new(endpoints: Vec<String>, identity: Option<Identity>) -> Self {
        Self::live(endpoints, identity.map(LiveIdentity::from))
    }

    /// Like [`ClientConfig::new`], but with an identity that can be renewed.
    pub fn live(endpoints: Vec<String>, identity: Option<LiveIdentity>) -> Self {
        let (attempt_timeout, call_timeout) = (Duration::from_secs(3), Duration::from_secs(15));
        Self {
            endpoints,
            identity,
            attempt_timeout,
            call_timeout,
        }
    }
}

/// Error of a call to the control plane.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// The control plane rejected the call. Retrying it would not help.
    #[error("{message}")]
    Rejected { code: Code, message: String },
    /// No member completed the call in time. The call may still have taken effect.
    #[error(
        "{} ({attempts} attempts at {endpoints}): {reason}",
        if *is_out_of_date { "the identity is out of date" } else { "the control plane is unavailable" }
    )]
    Unavailable {
        endpoints: String,
        attempts: u32,
        reason: String,
        /// Whether the certificate of this client is out of date by its own clock. `reason` then has the fix.
        is_out_of_date: bool,
        /// Whether any member responded, even if only with an error such as `no leader is known`.
        has_response: bool,
    },
}

impl ControlError {
    pub(super) fn rejected(status: &Status) -> Self {
        Self::Rejected {
            code: status.code(),
            message: status.message().to_owned(),
        }
    }

    /// Waits until a loop that polls the leader should call again. An unavailable control plane has already delayed the call.
    pub async fn pause_polling(&self) {
        // Members of earlier releases reject calls that they do not know, and log each attempt.
        const REJECTED_PAUSE: Duration = Duration::from_secs(10);
        if matches!(self, Self::Rejected { .. }) {
            tokio::time::sleep(REJECTED_PAUSE).await;
        }
    }
}

/// Client of the control plane. Cloning it is cheap.
#[derive(Clone)]
pub struct ControlClient {
    shared: Arc<Shared>,
}

struct Shared {
    config: ClientConfig,
    channels: Mutex<Channels>,
    /// Address of the member that completed the last call. `None` if the last attempt failed.
    preferred: Mutex<Option<String>>,
    /// Current addresses of the members, as reported by the control plane.
    reported: Mutex<Vec<String>>,
    /// Whether only the configured addresses lead to members, as through an SSH tunnel.
    is_forwarded: AtomicBool,
    /// Identifies this client, so that the control plane can ignore repeated writes.
    name: String,
    seq: AtomicU64,
}

impl ControlClient {
    /// Creates a client. It connects when the first call is made.
    ///
    /// # Errors
    ///
    /// Returns an error if there are no addresses, or if an address or the identity is invalid.
    pub fn new(config: ClientConfig) -> Result<Self, EndpointError> {
        if config.endpoints.is_empty() {
            return Err(EndpointError::NoAddress);
        }
        let mut channels = Channels::new(config.identity.clone());
        for address in &config.endpoints {
            channels.get(address)?;
        }
        let shared = Shared {
            channels: Mutex::new(channels),
            preferred: Mutex::new(None),
            reported: Mutex::default(),
            is_forwarded: AtomicBool::new(false),
            name: format!("{:032x}", rand::rng().random::<u128>()),
            seq: AtomicU64::new(1),
            config,
        };
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    /// Returns the random name of this client. It is different in each run of the process.
    pub(super) fn name(&self) -> &str {
        &self.shared.name
    }

    pub(super) fn identity(&self) -> Option<&LiveIdentity> {
        self.shared.config.identity.as_ref()
    }

    pub(super) fn next_dedup(&self) -> proto::Dedup {
        let seq = self.shared.seq.fetch_add(1, Ordering::Relaxed);
        proto::Dedup {
            client: self.shared.name.clone(),
            seq,
        }
    }

    /// Sends `request` to the members in turn until one completes it or the time limit of the call expires.
    pub(super) async fn call<Q: Call>(&self, request: Q) -> Result<Q::Response, ControlError> {
        self.call_within(self.default_limits(), request).await
    }

    /// Returns the time limits for one attempt and for all attempts.
    pub(super) fn default_limits(&self) -> (Duration, Duration) {
        let config = &self.shared.config;
        (config.attempt_timeout, config.call_timeout)
    }

    /// Like `call`, but with time limits for one attempt and for all attempts.
    pub(super) async fn call_within<Q: Call>(
        &self,
        limits: (Duration, Duration),
        request: Q,
    ) -> Result<Q::Response, ControlError> {
        let response = self.call_encoded(limits, Q::PATH, encode(&request)).await?;
        decode(response).map_err(|status| ControlError::rejected(&status))
    }

    /// Like `call_within`, for the encoded request of the method at `path`. It is compiled once for all methods.
    fn call_encoded(
        &self,
        limits: (Duration, Duration),
        path: &'static str,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, ControlError>> {
        let send = move |channel, request| send_encoded(channel, path, request);
        Box::pin(self.call_with(limits, request, send))
    }

    /// Like `call_within`, but `send` makes each attempt.
    pub(super) async fn call_with<Q, R, F, Fut>(
        &self,
        (attempt_timeout, call_timeout): (Duration, Duration),
        request: Q,
        send: F,
    ) -> Result<R, ControlError>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let config = &self.shared.config;
        let deadline = Instant::now() + call_timeout;
        let mut members = self.member_selector();
        // The last error that a member returned, and the reason of the last attempt without a response.
        // `Unavailable` reports both.
        let (mut last_error, mut last_failure) = (None, None);
        loop {
            let target = members.next();
            let left = deadline.saturating_duration_since(Instant::now());
            let limit = left.min(attempt_timeout);
            let sent = send(self.channel(&target), Request::new(request.clone()));
            let (status, is_response) = match tokio::time::timeout(limit, sent).await {
                Ok(Ok(response)) => {
                    self.set_preferred(Some(target));
                    return Ok(response.into_inner());
                }
                Ok(Err(status)) => {
                    // If the connection failed, the status has that error as its source.
                    let is_response = std::error::Error::source(&status).is_none();
                    (with_cause(status), is_response)
                }
                Err(_) => {
                    let problem = format!("no response within {limit:?}");
                    (Status::deadline_exceeded(problem), false)
                }
            };
            if !is_retryable(status.code()) {
                return Err(ControlError::rejected(&status));
            }
            match is_response {
                true => last_error = Some(format!("{target} responded: {}", status.message())),
                // Keeps the earlier reason, because `call_timeout` interrupted this attempt.
                false if limit < attempt_timeout && last_failure.is_some() => {}
                false => last_failure = Some(format!("{target}: {}", status.message())),
            }
            self.set_preferred(None);
            let leader = leader_hint(&status).filter(|address| self.is_valid_address(address));
            let pause = members.record_failure(leader);
            if Instant::now() + pause >= deadline {
                let has_response = last_error.is_some();
                let identity_problem = self.identity_problem();
                let is_out_of_date = identity_problem.is_some();
                let reasons: Vec<_> = [identity_problem, last_error, last_failure]
                    .into_iter()
                    .flatten()
                    .collect();
                return Err(ControlError::Unavailable {
                    endpoints: config.endpoints.join(", "),
                    attempts: members.attempts,
                    reason: reasons.join("; "),
                    is_out_of_date,
                    has_response,
                });
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Describes a certificate that is out of date. Members reject it in the handshake, which looks like an outage.
    fn identity_problem(&self) -> Option<String> {
        let identity = self.identity()?.current();
        let problem = identity.validity().check(SystemTime::now()).err()?;
        Some(format!(
            "the certificate of {} {problem}: correct the clock if it is wrong, or else use a new token, or run \
             `mosectl ca renew --dir CA_DIR` with the directory of the certificate authority",
            identity.peer()
        ))
    }

    /// Returns a selector that starts with the member that completed the last call.
    pub(super) fn member_selector(&self) -> MemberSelector {
        let preferred = self.shared.preferred.lock().clone();
        MemberSelector::new(self.member_addresses(), preferred)
    }

    /// Updates the addresses of the members. Ignores invalid addresses.
    pub fn update_members(&self, mut members: Vec<String>) {
        members.retain(|address| self.is_valid_address(address));
        if *self.shared.reported.lock() != members {
            tracing::debug!(?members, "the addresses of the control-plane members changed");
            *self.shared.reported.lock() = members;
        }
    }

    /// Checks whether any of the addresses that `source` has reported can be reached.
    ///
    /// If not, waiting for each of them after an election would take longer than the lease of a node.
    pub(super) async fn detect_forwarding(self, source: String) {
        let reported = self.shared.reported.lock().clone();
        let mut is_forwarded = !reported.is_empty() && !reported.contains(&source);
        if is_forwarded {
            let attempts = Vec::from_iter(reported.into_iter().map(TcpStream::connect).map(Box::pin));
            let connected = tokio::time::timeout(CONNECT_TIMEOUT, select_ok(attempts)).await;
            is_forwarded = !matches!(connected, Ok(Ok(_)));
        }
        self.shared.is_forwarded.store(is_forwarded, Ordering::Relaxed);
    }

    /// Returns the addresses of the members: those that the control plane reported, and the configured ones.
    pub(super) fn member_addresses(&self) -> MemberAddresses {
        let reported = self.shared.reported.lock().clone();
        let configured = self.shared.config.endpoints.iter();
        let others = Vec::from_iter(configured.filter(|address| !reported.contains(address)).cloned());
        MemberAddresses {
            is_forwarded: !others.is_empty() && self.shared.is_forwarded.load(Ordering::Relaxed),
            others,
            reported,
        }
    }

    fn set_preferred(&self, address: Option<String>) {
        *self.shared.preferred.lock() = address;
    }

    /// Returns whether an address that a member reported is valid. If it is, creates a channel to it.
    pub(super) fn is_valid_address(&self, address: &str) -> bool {
        match self.shared.channels.lock().get(address) {
            Ok(_) => true,
            Err(error) => {
                tracing::debug!(%error, address, "ignoring an invalid member address");
                false
            }
        }
    }

    /// Returns a gRPC client for `address`, which must be configured or checked with `is_valid_address`.
    pub(super) fn service(&self, address: &str) -> Service {
        streaming_client(self.channel(address))
    }

    fn channel(&self, address: &str) -> Channel {
        let mut channels = self.shared.channels.lock();
        let first = &self.shared.config.endpoints[0];
        channels
            .get(address)
            .or_else(|_| channels.get(first))
            .expect("`new` has checked the configured endpoints and their TLS configuration")
    }
}

/// Addresses of the members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MemberAddresses {
    /// Reported by the control plane.
    reported: Vec<String>,
    /// Configured, but not reported. Tried last, because these members may no longer exist.
    others: Vec<String>,
    /// Whether only `others` can be reached.
    is_forwarded: bool,
}

impl MemberAddresses {
    pub(super) fn all(self) -> Vec<String> {
        [self.others, self.reported].concat()
    }

    /// Returns the reported addresses, followed by the others. Each list starts at a random address, so that clients
    /// are distributed over the members.
    fn shuffled(self) -> VecDeque<String> {
        let rotated = |mut addresses: Vec<String>| {
            if !addresses.is_empty() {
                let start = rand::rng().random_range(0..addresses.len());
                addresses.rotate_left(start);
            }
            addresses
        };
        rotated(if self.is_forwarded {
            Vec::new()
        } else {
            self.reported
        })
        .into_iter()
        .chain(rotated(self.others))
        .collect()
    }
}

/// Selects the member for the next attempt, and the pause before it.
pub(super) struct MemberSelector {
    addresses: MemberAddresses,
    /// The addresses in the order in which they are tried.
    queue: VecDeque<String>,
    /// Address to try next, before those in `queue`.
    preferred: Option<String>,
    pub(super) attempts: u32,
    failures: u32,
}

impl MemberSelector {
    /// Starts with `preferred`, or with a random member if it is `None`.
    fn new(addresses: MemberAddresses, preferred: Option<String>) -> Self {
        Self {
            queue: addresses.clone().shuffled(),
            addresses,
            preferred,
            attempts: 0,
            failures: 0,
        }
    }

    pub(super) fn next(&mut self) -> String {
        self.attempts += 1;
        if let Some(address) = self.preferred.take() {
            return address;
        }
        let next = self.queue[0].clone();
        self.queue.rotate_left(1);
        next
    }

    /// Updates the addresses if they have changed.
    pub(super) fn update(&mut self, addresses: MemberAddresses) {
        if self.addresses != addresses {
            self.queue = addresses.clone().shuffled();
            self.addresses = addresses;
        }
    }

    /// Records a failure and returns the pause before the next attempt. If the member reported the leader's address,
    /// the next attempt uses it, except behind forwarded ports.
    ///
    /// The pause grows from 20 ms to 320 ms, and half of it is random.
    pub(super) fn record_failure(&mut self, leader: Option<String>) -> Duration {
        let base = 20 << self.failures.min(4);
        self.failures += 1;
        self.preferred = match (self.addresses.is_forwarded, self.failures % FORWARDED_ATTEMPTS) {
            (false, _) => leader,
            (true, 0) => leader.or_else(|| self.addresses.reported.choose(&mut rand::rng()).cloned()),
            (true, _) => None,
        };
        Duration::from_millis(base / 2 + rand::rng().random_range(0..=base / 2))
    }

    /// Records a success, so that the pause after the next failure is short again.
    pub(super) fn record_success(&mut self) {
        self.failures = 0;
    }
}

/// Returns the leader's address, if the member included it in its error.
pub(super) fn leader_hint(status: &Status) -> Option<String> {
    status
        .metadata()
        .get(LEADER_KEY)?
        .to_str()
        .ok()
        .map(str::to_owned)
}

/// Returns whether a member has rejected a call because the identity of the caller is revoked.
pub fn is_revoked(status: &Status) -> bool {
    status.metadata().contains_key(REVOKED_KEY)
}

/// Adds the cause of a connection failure, such as an expired certificate, to the message. In errors of tonic, only
/// `source` contains it.
///
/// Also changes the code `Internal` to `Unavailable` if the connection failed, so that the call is retried. Calls in
/// progress get `Internal` when a member shuts down.
pub fn with_cause(status: Status) -> Status {
    let code = match (status.code(), std::error::Error::source(&status)) {
        (Code::Internal, Some(_)) => Code::Unavailable,
        (code, _) => code,
    };
    let mut cause = std::error::Error::source(&status);
    let mut innermost = None;
    while let Some(error) = cause {
        innermost = Some(error.to_string());
        cause = error.source();
    }
    match innermost {
        Some(text) if !status.message().contains(&text) => {
            Status::new(code, format!("{}: {text}", status.message()))
        }
        Some(_) => Status::new(code, status.message()),
        None => status,
    }
}

fn is_retryable(code: Code) -> bool {
    // Failed connections may also be reported as `Unknown` or `Cancelled`.
    matches!(
        code,
        Code::Unavailable | Code::DeadlineExceeded | Code::Unknown | Code::Cancelled
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_retried_if_their_connection_was_closed() {
        let mut closed = Status::internal("h2 protocol error");
        closed.set_source(Arc::new(std::io::Error::other("not a result of an error")));
        let lost = with_cause(closed);
        assert_eq!(lost.message(), "h2 protocol error: not a result of an error");
        assert!(is_retryable(lost.code()));
        let failure = with_cause(Status::internal("a bug"));
        assert_eq!((failure.code(), failure.message()), (Code::Internal, "a bug"));
    }

    #[test]
    fn the_leader_is_tried_before_the_other_members() {
        let endpoints: Vec<_> = ["a:1", "b:1", "c:1"].map(String::from).to_vec();
        let addresses = MemberAddresses {
            others: endpoints.clone(),
            ..Default::default()
        };
        let mut members = MemberSelector::new(addresses, Some("x:1".into()));
        assert_eq!(members.next(), "x:1");
        let mut tried: Vec<_> = (0..3).map(|_| members.next()).collect();
        tried.sort();
        assert_eq!(tried, endpoints);
        let pauses: Vec<_> = (0..10).map(|_| members.record_failure(None)).collect();
        assert!(pauses.iter().all(|&pause| pause >= Duration::from_millis(10)));
        assert!(pauses[9] >= Duration::from_millis(160) && pauses[9] <= Duration::from_millis(320));
        let _ = members.record_failure(Some("y:1".into()));
        assert_eq!(members.next(), "y:1");
        assert_eq!(members.attempts, 5);
    }

    #[tokio::test]
    async fn reported_addresses_come_before_configured_ones() {
        let strings = |texts: &[&str]| texts.iter().map(|&text| text.to_owned()).collect::<Vec<_>>();
        let configured = vec!["a:1".to_owned(), "b:1".into()];
        let client = ControlClient::new(ClientConfig::new(configured, None)).unwrap();
        let mut members = client.member_selector();
        client.update_members(strings(&["b:1", "c:1", "d:1", "no address"]));
        members.update(client.member_addresses());
        let mut tried: Vec<_> = (0..3).map(|_| members.next()).collect();
        tried.sort();
        assert_eq!(tried, ["b:1", "c:1", "d:1"]);
        assert_eq!(members.next(), "a:1");
    }

    #[tokio::test]
    async fn reported_addresses_are_rarely_tried_if_only_forwarded_ports_work() {
        let closed = mosec_os::port::Port::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let open = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = ControlClient::new(ClientConfig::new(vec!["a:1".into()], None)).unwrap();
        for (leader, expected) in [
            (closed.local_addr(), 1),
            (open.local_addr().unwrap(), FORWARDED_ATTEMPTS),
        ] {
            client.update_members(vec![leader.to_string()]);
            client.clone().detect_forwarding("a:1".into()).await;
            let (mut members, mut attempts) = (client.member_selector(), 0);
            for _ in 0..FORWARDED_ATTEMPTS {
                members.record_failure(Some(leader.to_string()));
                attempts += u32::from(members.next() != "a:1");
            }
            assert_eq!(attempts, expected);
        }
    }

    #[tokio::test]
    async fn creating_a_client_without_valid_addresses_fails() {
        assert!(matches!(
            ControlClient::new(ClientConfig::new(vec![], None)),
            Err(EndpointError::NoAddress)
        ));
        let invalid = ControlClient::new(ClientConfig::new(vec!["no address".into()], None));
        assert!(matches!(invalid, Err(EndpointError::Address { .. })));
    }

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "a reserved port refuses nothing")]
    async fn calls_fail_in_time_if_the_control_plane_is_unreachable() {
        // The port is reserved, but nothing listens on it.
        let port = mosec_os::port::Port::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = port.local_addr().to_string();
        let mut config = ClientConfig::new(vec![address.clone()], None);
        config.call_timeout = Duration::from_secs(1);
        let started = Instant::now();
        let error = ControlClient::new(config).unwrap().status().await.unwrap_err();
        let ControlError::Unavailable {
            endpoints, attempts, ..
        } = error
        else {
            panic!("{error}")
        };
        assert!(endpoints == address && attempts >= 2, "{attempts}");
        // The default time limit is 15 s.
        assert!(started.elapsed() < Duration::from_secs(12));
    }
}
