//! Notifies all gateways that requests of an API key wait at one of them, so that they report their use at once (ADR 26).
//!
//! This is only a hint, so it may be lost. The gateway with the requests repeats it as long as they wait.

use std::time::Duration;

use mosec_wire::control::proto;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;

use crate::api::Api;
use crate::api::forward::Failure;

/// Time for which a gateway waits for a hint. It must be well below the limit for an attempt of a call.
const POLL_TIMEOUT: Duration = Duration::from_millis(1500);

/// The names of the keys in the latest hint.
pub(crate) type WaitingKeys = watch::Sender<Vec<String>>;

pub(in crate::api) async fn next(
    api: &Api,
    _: &proto::NextWaitingKeysRequest,
) -> Result<proto::NextWaitingKeysResponse, Failure> {
    if api.handle.leading_term().is_none() {
        return Err(Failure::NotLeader(api.handle.leader()));
    }
    let mut hints = api.waiting_keys.subscribe();
    let next_hint = timeout(POLL_TIMEOUT, hints.changed());
    let names = match api.shutdown.run_until_cancelled(next_hint).await {
        Some(Ok(_)) => hints.borrow().clone(),
        Some(Err(_)) => Vec::new(),
        None => return Err(Status::unavailable("this member is stopping").into()),
    };
    Ok(proto::NextWaitingKeysResponse { names })
}
