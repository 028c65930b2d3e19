//! The state that a handle shares with its tasks.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell};
use tokio::time::Instant;

use super::presence::Presence;
use crate::error::{Error, Result};
use crate::hold::Holds;
use crate::location::Location;
use crate::sql::{Db, Tx, blocking, params};

#[derive(Debug, Clone, Copy)]
pub struct StoreOptions {
    /// New work is refused above this size, or above half of it for one key.
    pub max_bytes: u64,
    /// Other gateways take over the jobs of this one after it has been silent for this time.
    pub lease: Duration,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            max_bytes: 10 << 30,
            lease: Duration::from_secs(60),
        }
    }
}

pub(super) struct StoreShared {
    pub(super) db: Db,
    pub(super) options: StoreOptions,
    /// Identifies this run of the gateway.
    pub(super) runner: i64,
    pub(super) holds: Holds,
    pub(super) work: Notify,
    pub(super) last_claim: Mutex<Option<Instant>>,
    presence: OnceCell<Option<Presence>>,
}

impl StoreShared {
    pub(super) fn new(location: Location, options: StoreOptions) -> Self {
        Self {
            db: Db::new(location),
            options,
            runner: rand::random_range(1..i64::MAX),
            holds: Holds::default(),
            work: Notify::new(),
            last_claim: Mutex::default(),
            presence: OnceCell::new(),
        }
    }

    pub(super) async fn renew_lease(&self, tx: &mut Tx) -> Result<()> {
        // Others would take a runner without its lock for dead.
        self.presence().await?;
        let sql = "INSERT INTO mosec_runners (id, renewed, lease) VALUES ($1, $2, $3)
            ON CONFLICT (id) DO UPDATE SET renewed = excluded.renewed";
        tx.query(sql, params![self.runner, tx.now(), self.options.lease])
            .await
            .map(drop)
    }

    pub(super) async fn presence(&self) -> Result<Option<&Presence>> {
        let Some(path) = self.db.path() else {
            return Ok(None);
        };
        let path = path.to_owned();
        let runner = self.runner;
        let announce = || blocking(move || Presence::announce(&path, runner).map_err(Error::unavailable));
        Ok(self.presence.get_or_try_init(announce).await?.as_ref())
    }
}
