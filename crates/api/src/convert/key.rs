//! Conversions of API keys.

use std::num::NonZeroU32;
use std::sync::Arc;

use mosec_types::key::MAX_KEYS;
use mosec_types::key_use::{BucketName, KeyShare, KeyUse, KeyUses, LimitUse, Limits, WHOLE};
use mosec_types::{ApiKey, KeySet};

use super::{ConvertError, convert_all, parse};
use crate::generated::proto;

impl From<&ApiKey> for proto::ApiKey {
    fn from(key: &ApiKey) -> Self {
        Self {
            name: key.name.to_string(),
            hash: key.hash.into(),
            rate: key.rate.map(Into::into),
            parallel: key.parallel.map_or(0, NonZeroU32::get),
            expires_at_unix_ms: key.expires_at_unix_ms,
            pipelines: key.pipelines.as_ref().map(ToString::to_string),
            jobs_of: key.jobs_of.map(Into::into),
            tokens: key.tokens.map(Into::into),
        }
    }
}

impl TryFrom<proto::ApiKey> for ApiKey {
    type Error = ConvertError;

    fn try_from(message: proto::ApiKey) -> Result<Self, ConvertError> {
        Ok(Self {
            name: parse("name", message.name)?,
            hash: parse("hash", message.hash)?,
            rate: message.rate.map(|rate| parse("rate", rate)).transpose()?,
            parallel: NonZeroU32::new(message.parallel),
            expires_at_unix_ms: message.expires_at_unix_ms,
            pipelines: message
                .pipelines
                .map(|scope| parse("pipelines", scope))
                .transpose()?,
            jobs_of: message.jobs_of.map(|hash| parse("jobs_of", hash)).transpose()?,
            tokens: message.tokens.map(|rate| parse("tokens", rate)).transpose()?,
        })
    }
}

impl From<&KeySet> for proto::KeySet {
    fn from(set: &KeySet) -> Self {
        let messages = set.keys.iter().map(proto::ApiKey::from);
        let (keys_with_tokens, others): (Vec<_>, _) = messages.partition(|key| key.tokens.is_some());
        let (keys, limited_keys) = others.into_iter().partition(|key| key.pipelines.is_none());
        Self {
            keys,
            limited_keys,
            keys_with_tokens,
            gateways: set.gateways,
        }
    }
}

pub(super) fn keys_from_proto(message: proto::KeySet) -> Result<Arc<KeySet>, ConvertError> {
    let mut keys: Vec<ApiKey> = convert_all("keys", message.keys)?;
    let limited_keys: Vec<ApiKey> = convert_all("limited_keys", message.limited_keys)?;
    let keys_with_tokens: Vec<ApiKey> = convert_all("keys_with_tokens", message.keys_with_tokens)?;
    keys.extend(limited_keys);
    keys.extend(keys_with_tokens);
    // Restores the order of the control plane.
    keys.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(Arc::new(KeySet {
        keys,
        gateways: message.gateways,
    }))
}

impl From<&(BucketName, KeyUse)> for proto::KeyUse {
    fn from((name, key_use): &(BucketName, KeyUse)) -> Self {
        let Limits { rate, parallel } = key_use.limits;
        Self {
            name: name.key.to_string(),
            counts_tokens: name.counts_tokens,
            rate_demand: rate.demand,
            rate_held: rate.held,
            parallel_demand: parallel.demand,
            parallel_held: parallel.held,
            unregained: key_use.unregained,
        }
    }
}

impl proto::KeyUses {
    /// Ignores invalid and surplus entries, because the rest of the report is more important.
    pub fn parse(&self) -> KeyUses {
        let limit = |demand: u32, held: u32| LimitUse {
            demand: demand.min(WHOLE),
            held: held.min(WHOLE),
        };
        let keys = self.keys.iter().take(2 * MAX_KEYS).filter_map(|key| {
            let rate = limit(key.rate_demand, key.rate_held);
            let parallel = limit(key.parallel_demand, key.parallel_held);
            let key_use = KeyUse {
                limits: Limits { rate, parallel },
                unregained: key.unregained,
            };
            Some((parse_bucket_name(&key.name, key.counts_tokens)?, key_use))
        });
        keys.collect()
    }
}

impl From<(BucketName, KeyShare)> for proto::KeyShare {
    fn from((name, share): (BucketName, KeyShare)) -> Self {
        Self {
            name: name.key.to_string(),
            counts_tokens: name.counts_tokens,
            rate: share.limits.rate,
            parallel: share.limits.parallel,
            unregained_elsewhere: share.unregained_elsewhere,
        }
    }
}

impl proto::KeyShare {
    pub(crate) fn parse(&self) -> Option<(BucketName, KeyShare)> {
        let (rate, parallel) = (self.rate.min(WHOLE), self.parallel.min(WHOLE));
        let share = KeyShare {
            limits: Limits { rate, parallel },
            unregained_elsewhere: self.unregained_elsewhere,
        };
        Some((parse_bucket_name(&self.name, self.counts_tokens)?, share))
    }
}

fn parse_bucket_name(key: &str, counts_tokens: bool) -> Option<BucketName> {
    Some(BucketName {
        key: key.parse().ok()?,
        counts_tokens,
    })
}

#[cfg(test)]
mod tests {
    use mosec_types::KeyHash;

    use super::*;

    #[test]
    fn limited_keys_are_not_in_the_field_that_earlier_releases_read() {
        let key = |name: &str, pipelines: Option<&str>| ApiKey {
            pipelines: pipelines.map(|text| text.parse().unwrap()),
            ..ApiKey::new(name.parse().unwrap(), KeyHash([0; 32]))
        };
        let with_tokens = |key| ApiKey {
            tokens: "9/s".parse().ok(),
            ..key
        };
        let set = KeySet {
            keys: vec![
                key("a", Some("chat,team-*")),
                key("b", None),
                with_tokens(key("c", Some("chat"))),
                with_tokens(key("d", None)),
            ],
            gateways: 1,
        };
        let message = proto::KeySet::from(&set);
        assert_eq!(message.keys, [(&set.keys[1]).into()]);
        assert_eq!(message.limited_keys, [(&set.keys[0]).into()]);
        assert_eq!(*keys_from_proto(message).unwrap(), set);
    }
}
