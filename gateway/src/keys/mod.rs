//! Checks the API keys of requests, and enforces their limits. Routes without keys and models never call it.

mod demand;
mod exchange;
mod limit;
mod list;
mod share;
mod shortage;
mod subprotocol;
mod tokens;

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use mosec_telemetry::{Counters, Gauges, MetricsRegistry, now_unix_ms};
use mosec_tls::hash_api_key;
use mosec_types::{ApiKey, ErrorCode, KeyHash, KeySet, PipelineName, Rate};
use parking_lot::Mutex;
use prometheus::{IntCounter, IntGauge};
use tokio::time::Instant;

use self::exchange::ReportExchange;
use self::limit::{ExceededKeyLimit, LocalKeyUse};
pub use self::list::{KeyListError, parse_key_list};
use self::share::Share;
pub(crate) use self::tokens::TokenCharge;
use crate::access_log;

/// Name of the error for a key that is limited to other pipelines. It is not an [`ErrorCode`], because no process sends
/// it to another.
const KEY_SCOPE: &str = "key_scope";
/// The same for a key that has used its tokens.
const KEY_TOKEN_LIMIT: &str = "key_token_limit";

/// Headers with the keys of OpenAI's and Cohere's clients, of Anthropic's, and of Azure's.
pub(crate) static KEY_HEADERS: [HeaderName; 3] = [
    AUTHORIZATION,
    HeaderName::from_static("x-api-key"),
    HeaderName::from_static("api-key"),
];

/// The keys that this gateway accepts, and their use.
pub(crate) struct Keys {
    table: ArcSwap<Table>,
    /// Start of the times in [`LocalKeyUse`].
    started: Instant,
    exchange: ReportExchange,
    requests: Counters,
    in_flight: Gauges,
    gateways: IntGauge,
}

#[derive(Default)]
struct Table {
    source: Arc<KeySet>,
    /// Lookups need not take constant time, because a hash does not reveal its key.
    entries: HashMap<KeyHash, Arc<KnownKey>>,
    /// The keys of each [`ApiKey::job_owner`].
    owners: HashMap<KeyHash, Vec<KeyHash>>,
}

impl Table {
    /// Returns the first valid key and its header, unless it is a subprotocol.
    ///
    /// Some clients send a key for another service in a second header.
    fn find(&self, headers: &HeaderMap) -> Result<(&Arc<KnownKey>, Option<&'static HeaderName>), Rejection> {
        let mut rejection = Rejection::Missing;
        let mut expired = None;
        for name in KEY_HEADERS.iter().map(Some).chain([None]) {
            let secret = match name {
                None => subprotocol::find_key(headers),
                Some(name) if name == AUTHORIZATION => headers.get(name).and_then(bearer_token),
                Some(name) => headers
                    .get(name)
                    .map(HeaderValue::as_bytes)
                    .filter(|secret| !secret.is_empty()),
            };
            let Some(secret) = secret else { continue };
            rejection = Rejection::Unknown;
            if let Some(known) = self.entries.get(&hash_api_key(secret)) {
                access_log::record(|line| line.key = Some(known.name().into()));
                if !known.key.is_expired(now_unix_ms()) {
                    return Ok((known, name));
                }
                expired = Some(known);
            }
        }
        expired.ok_or(rejection)?.state.expired.inc();
        Err(Rejection::Expired)
    }

    fn remove_from(&self, headers: &mut HeaderMap) {
        let is_known = |value: &HeaderValue| {
            self.entries
                .contains_key(&hash_api_key(bearer_token(value).unwrap_or(value.as_bytes())))
        };
        for name in &KEY_HEADERS {
            if headers.get_all(name).iter().any(is_known) {
                headers.remove(name);
            }
        }
        subprotocol::remove_keys(headers, |key| self.entries.contains_key(&hash_api_key(key)));
    }
}

/// A key of the topology.
pub(crate) struct KnownKey {
    key: ApiKey,
    share: Share,
    token_share: Option<Share>,
    state: Arc<KeyState>,
}

/// Limits of a key, and their use at this gateway.
#[derive(Clone, Copy)]
struct Bucket<'a> {
    share: &'a Share,
    usage: &'a Mutex<LocalKeyUse>,
}

impl KnownKey {
    pub(crate) fn name(&self) -> &str {
        self.key.name.as_str()
    }

    pub(crate) fn job_owner(&self) -> KeyHash {
        self.key.job_owner()
    }

    pub(crate) fn has_token_limit(&self) -> bool {
        self.token_share.is_some()
    }

    fn request_bucket(&self) -> Bucket<'_> {
        Bucket {
            share: &self.share,
            usage: &self.state.usage,
        }
    }

    fn token_bucket(&self) -> Option<Bucket<'_>> {
        Some(Bucket {
            share: self.token_share.as_ref()?,
            usage: &self.state.token_usage,
        })
    }

    fn buckets(&self) -> impl Iterator<Item = Bucket<'_>> {
        std::iter::once(self.request_bucket()).chain(self.token_bucket())
    }

    /// Returns the owner of the time series that are removed with this key.
    pub(crate) fn metrics_owner(&self) -> Weak<()> {
        Arc::downgrade(&self.state.owner)
    }

    pub(crate) fn may_use(&self, pipeline: &PipelineName) -> bool {
        self.key
            .pipelines
            .as_ref()
            .is_none_or(|scope| scope.contains(pipeline))
    }

    /// Same as [`Self::may_use`], but counts a rejection.
    pub(crate) fn check_scope(&self, pipeline: &PipelineName) -> Result<(), Rejection> {
        if !self.may_use(pipeline) {
            self.state.outside_scope.inc();
            return Err(Rejection::Scope);
        }
        Ok(())
    }
}

/// State of a key that is kept when other keys or the number of gateways change.
struct KeyState {
    usage: Mutex<LocalKeyUse>,
    token_usage: Mutex<LocalKeyUse>,
    accepted: IntCounter,
    expired: IntCounter,
    outside_scope: IntCounter,
    over_rate: IntCounter,
    over_parallel: IntCounter,
    /// `None` without a limit in tokens.
    over_tokens: Option<IntCounter>,
    in_flight: IntGauge,
    /// Dropping this removes the metrics.
    owner: Arc<()>,
}

/// Counts a request as in flight for its key until the permit is dropped.
pub(crate) struct KeyPermit(Arc<KeyState>);

impl Drop for KeyPermit {
    fn drop(&mut self) {
        self.0.usage.lock().end();
        self.0.in_flight.dec();
    }
}

/// Reason for rejecting a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rejection {
    Missing,
    Unknown,
    Expired,
    /// The key is limited to other pipelines.
    Scope,
    Rate {
        retry_after: Duration,
        limit: Option<Rate>,
    },
    Parallel {
        limit: Option<NonZeroU32>,
    },
    Tokens {
        retry_after: Duration,
        limit: Rate,
    },
}

impl Keys {
    pub(crate) fn new(registry: &MetricsRegistry) -> prometheus::Result<Self> {
        Ok(Self {
            table: ArcSwap::default(),
            started: Instant::now(),
            exchange: ReportExchange::default(),
            requests: registry.counters(
                "mosec_gateway_key_requests_total",
                "Requests by the name of their API key. `result` is accepted, expired, key_scope, key_rate_limit, key_parallel_limit or key_token_limit.",
                &["key", "result"],
            )?,
            in_flight: registry.gauges(
                "mosec_gateway_key_parallel_requests",
                "Requests in progress by the name of their API key, including streams and WebSockets.",
                &["key"],
            )?,
            gateways: registry.gauge(
                "mosec_gateway_key_shares",
                "Number of gateways between which this gateway divides the limits of API keys.",
            )?,
        })
    }

    /// Replaces the keys. Those that stay keep their usage.
    pub(crate) fn apply(&self, keys: &Arc<KeySet>) {
        let gateways = NonZeroU32::new(keys.gateways).unwrap_or(NonZeroU32::MIN);
        let previous = self.table.load_full();
        if previous.source != *keys {
            let entry = |key: &ApiKey| {
                let known = previous.entries.get(&key.hash);
                let known = known.filter(|known| known.key.name == key.name);
                KnownKey {
                    key: key.clone(),
                    share: Share::new(key, gateways),
                    token_share: Share::of_tokens(key, gateways),
                    state: known.map_or_else(|| self.new_state(key), |known| known.state.clone()),
                }
            };
            let mut owners: HashMap<_, Vec<_>> = HashMap::new();
            for key in &keys.keys {
                owners.entry(key.job_owner()).or_default().push(key.hash);
            }
            self.table.store(Arc::new(Table {
                owners,
                source: keys.clone(),
                entries: keys
                    .keys
                    .iter()
                    .map(|key| (key.hash, Arc::new(entry(key))))
                    .collect(),
            }));
        }
        self.gateways.set(gateways.get().into());
    }

    fn new_state(&self, key: &ApiKey) -> Arc<KeyState> {
        let owner = Arc::new(());
        let weak = Arc::downgrade(&owner);
        let name = key.name.as_str();
        let counter = |result| self.requests.owned_by(&weak, &[name, result]);
        Arc::new(KeyState {
            usage: Mutex::default(),
            token_usage: Mutex::default(),
            accepted: counter("accepted"),
            expired: counter("expired"),
            outside_scope: counter(KEY_SCOPE),
            over_rate: counter(ErrorCode::KeyRateLimit.name()),
            over_parallel: counter(ErrorCode::KeyParallelLimit.name()),
            over_tokens: key.tokens.map(|_| counter(KEY_TOKEN_LIMIT)),
            in_flight: self.in_flight.owned_by(&weak, &[name]),
            owner,
        })
    }

    /// Returns the valid key of a request, without applying its limits.
    pub(crate) fn identify(&self, headers: &HeaderMap) -> Result<Arc<KnownKey>, Rejection> {
        Ok(self.table.load().find(headers)?.0.clone())
    }

    /// Same as [`Self::identify`], for the owner of a job. Of several keys, prefers one that is valid for `pipeline`.
    pub(crate) fn find_stored(
        &self,
        owner: &str,
        pipeline: Option<&PipelineName>,
    ) -> Result<Arc<KnownKey>, Rejection> {
        let hash = KeyHash::try_from(owner.to_owned()).map_err(|_| Rejection::Missing)?;
        let table = self.table.load();
        let hashes = table.owners.get(&hash).into_iter().flatten();
        let now = now_unix_ms();
        let known = hashes
            .filter_map(|hash| table.entries.get(hash))
            .max_by_key(|known| {
                (
                    !known.key.is_expired(now),
                    pipeline.is_none_or(|it| known.may_use(it)),
                )
            })
            .ok_or(Rejection::Unknown)?;
        access_log::record(|line| line.key = Some(known.name().into()));
        if known.key.is_expired(now) {
            return Err(Rejection::Expired);
        }
        Ok(known.clone())
    }

    /// Removes the headers that have a key of this gateway. Others may be meant for an engine.
    pub(crate) fn remove_from(&self, headers: &mut HeaderMap) {
        self.table.load().remove_from(headers);
    }

    /// Same as [`Self::identify`], but also removes the keys, so that workers and engines do not get them.
    pub(crate) fn take_from(&self, headers: &mut HeaderMap) -> Result<Arc<KnownKey>, Rejection> {
        let table = self.table.load();
        let (known, header) = table.find(headers)?;
        if let Some(header) = header {
            headers.remove(header);
        }
        table.remove_from(headers);
        Ok(known.clone())
    }

    /// Applies the limits of a key to a new request. It may wait a moment for the unused shares of other gateways.
    pub(crate) async fn start(&self, known: &KnownKey) -> Result<KeyPermit, Rejection> {
        let KnownKey { key, state, .. } = known;
        match self.admit(known.request_bucket()).await {
            Ok(()) => {
                state.accepted.inc();
                state.in_flight.inc();
                Ok(KeyPermit(state.clone()))
            }
            Err(ExceededKeyLimit::Rate { retry_after }) => {
                state.over_rate.inc();
                Err(Rejection::Rate {
                    retry_after,
                    limit: key.rate,
                })
            }
            Err(ExceededKeyLimit::Parallel) => {
                state.over_parallel.inc();
                Err(Rejection::Parallel { limit: key.parallel })
            }
        }
    }
}

/// Returns the key in a header `authorization` (RFC 6750, section 2.1).
fn bearer_token(header: &HeaderValue) -> Option<&[u8]> {
    const SCHEME: &[u8] = b"bearer ";
    let (scheme, token) = header.as_bytes().split_at_checked(SCHEME.len())?;
    scheme.eq_ignore_ascii_case(SCHEME).then(|| token.trim_ascii())
}

impl Rejection {
    /// Returns the name of the error in metrics and responses.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Scope => KEY_SCOPE,
            Self::Tokens { .. } => KEY_TOKEN_LIMIT,
            _ => self.code().name(),
        }
    }

    /// Returns the code of the error, or the most similar one.
    pub(crate) fn code(self) -> ErrorCode {
        match self {
            Self::Missing | Self::Unknown | Self::Expired | Self::Scope => ErrorCode::InvalidKey,
            Self::Rate { .. } | Self::Tokens { .. } => ErrorCode::KeyRateLimit,
            Self::Parallel { .. } => ErrorCode::KeyParallelLimit,
        }
    }
}
