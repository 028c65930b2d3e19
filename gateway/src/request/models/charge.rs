//! Applies a key's limit in tokens to a request, and follows the usage in its response (ADR 109).

use std::sync::Arc;

use hyper::Method;

use super::estimate::{self, RunningTotal};
use super::usage::Tokens;
use crate::keys::{KnownKey, Rejection, TokenCharge};
use crate::request::body_work;
use crate::request::inbound::Inbound;
use crate::routing::route::Route;
use crate::shared::Shared;

/// Returns `false` for the paths that only prepare or measure a prompt, because they use no tokens.
pub(super) fn expects_usage(path: &str) -> bool {
    !matches!(
        path.trim_end_matches('/').rsplit('/').next(),
        Some("count_tokens" | "input_tokens" | "tokenize" | "detokenize" | "apply-template")
    )
}

/// Reserves the tokens of the prompt, if the request is about to run a model. A job does this at its start, not when it is stored.
pub(in crate::request) async fn reserve_tokens(
    shared: &Shared,
    route: &Route,
    key: &Arc<KnownKey>,
    request: &mut Inbound,
) -> Result<(), Rejection> {
    let head = &request.head;
    let runs_model = route.model.is_some() && head.method == Method::POST && expects_usage(head.uri.path());
    let is_stored = request.prefers_job && route.jobs.is_some();
    // A request without a body has no prompt. It may cancel a response, for example.
    if !runs_model || is_stored || request.body.length() == Some(0) {
        return Ok(());
    }
    let body = request.body.bytes().cloned().unwrap_or_default();
    let estimate = body_work::run(body, estimate::of_prompt).await.unwrap_or(0);
    request.permits.tokens = shared.keys.reserve_tokens(key, estimate).await?.map(Box::new);
    Ok(())
}

/// The charge of a request that has begun to run. It stays if the client disconnects.
pub(super) struct RunningCharge {
    charge: Box<TokenCharge>,
    total: RunningTotal,
}

impl RunningCharge {
    pub(super) fn new(mut charge: Box<TokenCharge>) -> Self {
        charge.keep();
        Self {
            total: RunningTotal::new(charge.tokens()),
            charge,
        }
    }

    /// As in [`RunningTotal::update`]. Other requests of the key see the new total at once.
    pub(super) fn update(&mut self, events: u32, reported: Tokens) {
        self.charge.set(self.total.update(events, reported));
    }

    /// Returns the reservation of a request that has failed.
    pub(super) fn cancel(mut self) {
        self.charge.set(0);
    }
}
