//! API keys, with which clients get access to pipelines, and their limits.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::{KeyName, parse_digest};
use crate::scope::Scope;
use crate::units::{parse_choice, parse_duration, parse_number};

/// Maximum number of keys. Limits the size of the topology and the number of time series of each gateway.
pub const MAX_KEYS: usize = 1000;

/// Whether the requests of a pipeline need a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyPolicy {
    /// The pipeline is open to all clients.
    #[default]
    None,
    Required,
}

impl KeyPolicy {
    pub fn is_none(&self) -> bool {
        *self == Self::None
    }

    pub fn is_required(&self) -> bool {
        *self == Self::Required
    }
}

impl FromStr for KeyPolicy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_choice(text, &[("required", Self::Required), ("none", Self::None)])
    }
}

/// The keys that gateways accept.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct KeySet {
    pub keys: Vec<ApiKey>,
    /// Number of gateways that share the limits of each key. Zero if they have not been counted.
    pub gateways: u32,
}

/// An API key without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKey {
    pub name: KeyName,
    pub hash: KeyHash,
    /// If `None`, the rate is not limited.
    pub rate: Option<Rate>,
    /// Maximum number of requests in flight. If `None`, it is not limited.
    pub parallel: Option<NonZeroU32>,
    /// Milliseconds since 1970. If `None`, the key does not expire.
    pub expires_at_unix_ms: Option<u64>,
    /// If `None`, the key is valid for all pipelines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pipelines: Option<Scope>,
    /// Hash of an earlier key whose jobs, files and batches this key shares. That key need not exist anymore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jobs_of: Option<KeyHash>,
    /// Maximum rate of the tokens in prompts and answers. If `None`, it is not limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tokens: Option<Rate>,
}

impl ApiKey {
    /// Creates a key that has no limits and does not expire.
    pub fn new(name: KeyName, hash: KeyHash) -> Self {
        Self {
            name,
            hash,
            rate: None,
            parallel: None,
            expires_at_unix_ms: None,
            pipelines: None,
            jobs_of: None,
            tokens: None,
        }
    }

    /// Returns the name of this key in the job store.
    pub fn job_owner(&self) -> KeyHash {
        self.jobs_of.unwrap_or(self.hash)
    }

    pub fn has_limits(&self) -> bool {
        self.rate.is_some() || self.parallel.is_some() || self.tokens.is_some()
    }

    pub fn is_expired(&self, now_unix_ms: u64) -> bool {
        self.expires_at_unix_ms.is_some_and(|end| now_unix_ms >= end)
    }
}

/// Describes the key for the audit trail.
impl fmt::Display for ApiKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {}", self.name)?;
        let settings = [
            self.rate.map(|rate| format!("rate: {rate}")),
            self.parallel.map(|parallel| format!("parallel: {parallel}")),
            self.tokens.map(|tokens| format!("tokens: {tokens}")),
            self.pipelines.as_ref().map(|scope| format!("pipelines: {scope}")),
            self.jobs_of.map(|_| "with the jobs of another key".into()),
        ];
        let settings = Vec::from_iter(settings.into_iter().flatten());
        match settings.is_empty() {
            true => Ok(()),
            false => write!(f, " ({})", settings.join(", ")),
        }
    }
}

/// SHA-256 hash of the text of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct KeyHash(pub [u8; 32]);

impl TryFrom<String> for KeyHash {
    /// Does not repeat the text, because it could be a key.
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let digest = parse_digest(&text);
        digest
            .map(Self)
            .ok_or("expected a SHA-256 hash as 64 lower-case hexadecimal digits")
    }
}

impl From<KeyHash> for String {
    fn from(hash: KeyHash) -> Self {
        hex::encode(hash.0)
    }
}

/// Number of requests or tokens in a period, written as `10/s`, `600/min` or `1000/h`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Rate {
    requests: NonZeroU32,
    period: Period,
}

/// Longer periods would be quotas, which gateways would have to remember across restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Period {
    Second,
    Minute,
    Hour,
}

impl Rate {
    /// Parses a limit in tokens.
    ///
    /// # Errors
    ///
    /// Returns an error for anything but a rate, such as a budget for a month.
    pub fn parse_tokens(text: &str) -> Result<Self, String> {
        text.parse().map_err(|_| {
            let found: String = text.chars().take(20).collect();
            format!(
                "expected 1 to {} tokens in a second, a minute or an hour, such as 200000/min, found {found:?}: \
                 gateways store no usage, so there are no budgets in money or for longer periods",
                u32::MAX
            )
        })
    }

    pub fn requests(self) -> NonZeroU32 {
        self.requests
    }

    pub fn period(self) -> Duration {
        Duration::from_secs(match self.period {
            Period::Second => 1,
            Period::Minute => 60,
            Period::Hour => 3600,
        })
    }
}

impl FromStr for Rate {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            let found: String = text.chars().take(20).collect();
            format!("expected a rate above zero such as 10/s, 600/min or 1000/h, found {found:?}")
        };
        let (requests, unit) = text.split_once('/').ok_or_else(invalid)?;
        let period = match parse_duration(&format!("1 {unit}")).map(|period| period.as_millis()) {
            Ok(1000) => Period::Second,
            Ok(60_000) => Period::Minute,
            Ok(3_600_000) => Period::Hour,
            _ => return Err(invalid()),
        };
        let requests = parse_number(requests).map_err(|_| invalid())?;
        Ok(Self { requests, period })
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = match self.period {
            Period::Second => "s",
            Period::Minute => "min",
            Period::Hour => "h",
        };
        write!(f, "{}/{unit}", self.requests)
    }
}

impl TryFrom<String> for Rate {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Rate> for String {
    fn from(rate: Rate) -> Self {
        rate.to_string()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_rate_is_a_number_of_requests_and_a_period() {
        for (text, requests, seconds) in [
            ("10/s", 10, 1),
            ("6/m", 6, 60),
            ("6/min", 6, 60),
            ("1/h", 1, 3600),
        ] {
            let rate: Rate = text.parse().unwrap();
            assert_eq!(
                (rate.requests().get(), rate.period().as_secs()),
                (requests, seconds)
            );
        }
        for text in ["", "10", "0/s", "-1/s", "0.5/s", "10/d", "/s", "4294967296/s"] {
            let error = text.parse::<Rate>().unwrap_err();
            assert!(error.ends_with(&format!("found {text:?}")), "{error}");
        }
    }

    #[test]
    fn a_limit_in_tokens_is_a_rate_and_no_budget() {
        assert_eq!(Rate::parse_tokens("200000/minute"), "200000/min".parse());
        for text in ["200000", "0/min", "9000000/month", "9000000/d", "$50/h"] {
            let error = Rate::parse_tokens(text).unwrap_err();
            assert!(error.contains(&format!("200000/min, found {text:?}")), "{error}");
        }
    }

    proptest! {
        #[test]
        fn keys_survive_serialization(
            hash in any::<[u8; 32]>(),
            rate in proptest::option::of("[1-9][0-9]{0,8}/(s|m|min|h)"),
            parallel in any::<u32>(),
            expires_at_unix_ms in any::<Option<u64>>(),
            pipelines in proptest::option::of("[a-z]{1,3}\\*?(,[a-z]{1,3})?"),
        ) {
            let key = ApiKey {
                rate: rate.map(|text| text.parse().unwrap()),
                parallel: NonZeroU32::new(parallel),
                expires_at_unix_ms,
                pipelines: pipelines.map(|text| text.parse().unwrap()),
                ..ApiKey::new(KeyName::new("app").unwrap(), KeyHash(hash))
            };
            let json = serde_json::to_string(&key).unwrap();
            prop_assert_eq!(serde_json::from_str::<ApiKey>(&json).unwrap(), key);
        }
    }
}
