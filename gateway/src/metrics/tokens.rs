//! Counts tokens by API key and model.

use mosec_telemetry::{Counters, MetricsRegistry};
use prometheus::IntCounter;

use crate::keys::KnownKey;

/// The registered metrics.
pub(crate) struct TokenFamilies {
    tokens: Counters,
    cached: Counters,
    missing: Counters,
}

/// The counters of one key and one model.
pub(crate) struct TokenCounters {
    pub(crate) input: IntCounter,
    pub(crate) output: IntCounter,
    pub(crate) cached: IntCounter,
    pub(crate) missing: IntCounter,
}

impl TokenFamilies {
    pub(crate) fn new(registry: &MetricsRegistry) -> prometheus::Result<Self> {
        Ok(Self {
            tokens: registry.counters(
                "mosec_gateway_tokens_total",
                "Tokens in the `usage` of responses on routes with `models`. `kind` is input or output. `key` is the name of the API key, or empty.",
                &["key", "model", "kind"],
            )?,
            cached: registry.counters(
                "mosec_gateway_cached_tokens_total",
                "Input tokens that an engine has found in its cache, according to its responses on routes with `models`. `mosec_gateway_tokens_total` includes them.",
                &["model"],
            )?,
            missing: registry.counters(
                "mosec_gateway_usage_missing_total",
                "Successful responses on routes with `models` that ended without numbers of tokens, such as streams without `include_usage`.",
                &["model"],
            )?,
        })
    }

    /// Returns the counters of a deployed model. They outlast its revisions, and those of a key are removed with the key.
    pub(crate) fn of(&self, key: Option<&KnownKey>, model: &str) -> TokenCounters {
        let counter = |kind| match key {
            Some(key) => self
                .tokens
                .owned_by(&key.metrics_owner(), &[key.name(), model, kind]),
            None => self.tokens.with_label_values(&["", model, kind]),
        };
        TokenCounters {
            input: counter("input"),
            output: counter("output"),
            cached: self.cached.with_label_values(&[model]),
            missing: self.missing.with_label_values(&[model]),
        }
    }
}
