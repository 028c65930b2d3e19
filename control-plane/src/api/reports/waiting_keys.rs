//! Notifies all gateways that requests of an API key wait at one of them, so that they report their use at once (ADR 26).
//!
//! This is only a hint, so it may be lost. The gateway with the requests repeats it as long as they wait.

use mosec_api::proto;
use tokio::sync::watch;

use crate::api::Api;
use crate::api::forward::Failure;

/// The names of the keys in the latest hint.
pub(crate) type WaitingKeys = watch::Sender<Vec<String>>;

pub(in crate::api) async fn next(
    api: &Api,
    _: &proto::NextWaitingKeysRequest,
) -> Result<proto::NextWaitingKeysResponse, Failure> {
    let mut hints = api.waiting_keys.subscribe();
    let names = match api.poll(hints.changed()).await? {
        Some(_) => hints.borrow().clone(),
        None => Vec::new(),
    };
    Ok(proto::NextWaitingKeysResponse { names })
}
