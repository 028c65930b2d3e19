//! The loops that check new batches, move their lines, and remove old files. Every gateway runs them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mosec_jobs::bulk::Pump;
use mosec_jobs::{Error, Store};
use tokio::sync::Notify;

use crate::http::response::X_REQUEST_ID;
use crate::jobs::{failure, message};
use crate::shared::Shared;

const NEW_BATCH_PAUSE: Duration = Duration::from_millis(100);
/// The pause after an error, and between cleanups.
const LONG_PAUSE: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(in crate::jobs) async fn run(shared: Arc<Shared>, store: Store) {
    let validated = Notify::new();
    let validate = async {
        loop {
            store.wait_while_idle().await;
            pause(&shared, validate_next(&store, &validated).await).await;
        }
    };
    let pump = async {
        let gateway = shared.clone();
        let mut pump = Pump::new(store.clone(), request_id, move |endpoint| {
            crate::jobs::template::slots_at(&gateway, endpoint).unwrap_or(1)
        });
        loop {
            store.wait_while_idle().await;
            let result = pump.turn().await;
            tokio::select! {
                () = pause(&shared, result) => {}
                () = validated.notified() => {}
            }
        }
    };
    let clean_up = async {
        loop {
            store.wait_while_idle().await;
            let has_more = store.clean_up_bulk().await;
            pause(
                &shared,
                has_more.map(|has_more| if has_more { Duration::ZERO } else { LONG_PAUSE }),
            )
            .await;
        }
    };
    let ((), (), ()) = tokio::join!(validate, pump, clean_up);
}

async fn validate_next(store: &Store, validated: &Notify) -> Result<Duration, Error> {
    let Some(batch) = store.next_new_batch().await? else {
        return Ok(NEW_BATCH_PAUSE);
    };
    store.validate_batch(&batch).await?;
    validated.notify_one();
    Ok(Duration::ZERO)
}

async fn pause(shared: &Shared, result: Result<Duration, Error>) {
    let pause = result.unwrap_or_else(|error| {
        failure::log(shared, &error);
        LONG_PAUSE
    });
    tokio::time::sleep(pause).await;
}

fn request_id(head: &Bytes) -> Option<String> {
    Some(
        message::decode_headers(head)
            .get(X_REQUEST_ID)?
            .to_str()
            .ok()?
            .into(),
    )
}
