//! Charges the tokens of a request to its key (ADR 109).

use std::sync::Arc;

use tokio::time::Instant;

use super::limit::ExceededKeyLimit;
use super::{Keys, KnownKey, Rejection};

/// The tokens that one request has taken from the bucket of its key. Dropping it returns them, unless they are kept.
pub(crate) struct TokenCharge {
    key: Arc<KnownKey>,
    /// As in [`Keys::started`].
    clock_start: Instant,
    tokens: u32,
    is_kept: bool,
}

impl Keys {
    /// Reserves the `estimate` for a request, if the bucket is not empty. Returns `None` if the key has no limit in tokens.
    ///
    /// The reservation is at most the limit, so that a wrong estimate stops the key for no more than one period.
    pub(crate) async fn reserve_tokens(
        &self,
        known: &Arc<KnownKey>,
        estimate: u32,
    ) -> Result<Option<TokenCharge>, Rejection> {
        let (Some(bucket), Some(limit)) = (known.token_bucket(), known.key.tokens) else {
            return Ok(None);
        };
        if let Err(ExceededKeyLimit::Rate { retry_after }) = self.admit(bucket).await {
            known.state.over_tokens.iter().for_each(|counter| counter.inc());
            return Err(Rejection::Tokens { retry_after, limit });
        }
        let mut charge = TokenCharge {
            key: known.clone(),
            clock_start: self.started,
            tokens: 1,
            is_kept: false,
        };
        charge.set(estimate.clamp(1, limit.requests().get()));
        Ok(Some(charge))
    }

    /// Returns whether the bucket of a key is empty, so that its jobs have to wait.
    pub(crate) fn lacks_tokens(&self, known: &KnownKey) -> bool {
        known
            .token_bucket()
            .is_some_and(|bucket| !bucket.usage.lock().has_room(bucket.share, self.started.elapsed()))
    }
}

impl TokenCharge {
    pub(crate) fn tokens(&self) -> u32 {
        self.tokens
    }

    /// Changes the number of tokens. The bucket may go into debt.
    pub(crate) fn set(&mut self, tokens: u32) {
        if tokens != self.tokens
            && let Some(bucket) = self.key.token_bucket()
        {
            let mut usage = bucket.usage.lock();
            usage.correct(bucket.share, self.tokens, tokens, self.clock_start.elapsed());
            self.tokens = tokens;
        }
    }

    /// Lets the tokens outlast the request, because a model may have begun to process it.
    pub(crate) fn keep(&mut self) {
        self.is_kept = true;
    }
}

impl Drop for TokenCharge {
    fn drop(&mut self) {
        if !self.is_kept {
            self.set(0);
        }
        if let Some(bucket) = self.key.token_bucket() {
            bucket.usage.lock().end();
        }
    }
}
