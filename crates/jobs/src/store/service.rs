//! Keeps two services from using one store at the same time, because each would run or fail the jobs of the other.
//!
//! With PostgreSQL, the renewal also looks for work, and is the only transaction of an idle gateway.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::Store;
use crate::error::{Error, Result};
use crate::sql::{NOW, Tx, millis, params};
use crate::tables::overdue;

const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a service has ended, so that a changed script or a restored cluster gets its jobs.
const SILENCE: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Returns whether any loop of a gateway has work until the time `soon`, and the values that gateways report. It reads
/// the tables themselves, because poolers lose notifications, and gateways of 0.3.0 send none. A webhook that is due in more
/// than an hour was dated by a clock that was ahead, and needs a new time.
const PROBE: &str = "SELECT EXISTS (SELECT 1 FROM mosec_counters WHERE kind = 'unfinished')
        OR EXISTS (SELECT 1 FROM mosec_runners) OR EXISTS (SELECT 1 FROM mosec_batches WHERE kept_until IS NULL)
        OR soon >= least((SELECT min(expires) FROM mosec_jobs), (SELECT min(due) FROM mosec_webhooks),
            (SELECT min(expires) FROM mosec_files), (SELECT min(kept_until) FROM mosec_batches))
        OR EXISTS (SELECT 1 FROM mosec_webhooks WHERE due > soon + 3600000),
    concat_ws(' ', id, version, (SELECT value FROM mosec_counters WHERE kind = 'bytes' AND name = ''))
    FROM renewal, mosec_store";

impl Store {
    /// Registers a gateway of `service`. If another service has just used the store, waits until it is clear whether that
    /// one still runs, and then returns [`Error::OtherService`].
    pub fn join<'a>(&'a self, service: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let started = Instant::now();
            let mut first = None;
            loop {
                match self.try_join(service).await {
                    // Clients must still be able to read and delete their results.
                    Ok(None) | Err(Error::DiskFull { .. }) => return Ok(()),
                    Ok(Some(renewed)) if *first.get_or_insert(renewed) != renewed => {
                        return Err(Error::OtherService);
                    }
                    // The clock of the store was set back.
                    Ok(Some(_)) if started.elapsed() > SILENCE => return Ok(()),
                    Ok(Some(_)) => sleep(CHECK_INTERVAL).await,
                    Err(error) => return Err(error),
                }
            }
        })
    }

    /// Records that the script with this description now uses the store. If the previous one was another and has left
    /// unfinished jobs, returns its description and their number.
    pub fn take_over<'a>(&'a self, script: &'a str) -> BoxFuture<'a, Result<Option<(String, i64)>>> {
        Box::pin(async move {
            let mut tx = self.db().write().await?;
            let delete = "DELETE FROM mosec_counters WHERE kind = 'script' RETURNING name";
            let previous = tx.query(delete, params![]).await?.first().map(|row| row.text(0));
            let insert = "INSERT INTO mosec_counters (kind, name, value) VALUES ('script', $1, 1)";
            tx.query(insert, params![script]).await?;
            let counts = "SELECT value FROM mosec_counters WHERE kind = 'unfinished'";
            let unfinished = tx
                .query(counts, params![])
                .await?
                .iter()
                .map(|row| row.int(0))
                .sum();
            tx.commit().await?;
            let other = previous.filter(|previous| previous != script && unfinished > 0);
            Ok(other.map(|other| (other, unfinished)))
        })
    }

    /// Shows that the service runs, until this future is dropped. Its name may change meanwhile.
    pub async fn stay_joined(&self, service: impl Fn() -> String) -> Infallible {
        let mut before = None;
        loop {
            sleep(RENEW_INTERVAL).await;
            // The keeper logs outages.
            if self.db().path().is_none() {
                let state = self.renew_and_probe(&service()).await;
                if state.is_some() && state == before {
                    self.db().activity.lock().record_calm()
                } else {
                    self.db().activity.lock().record_work()
                }
                before = state;
            } else if let Ok(tx) = self.db().write().await {
                let _ = renew(tx, &service()).await;
            }
        }
    }

    /// Returns whether loops can skip their polls. It ends with a write of this handle, or about a second after another
    /// process has added work.
    pub fn is_idle(&self) -> bool {
        self.db().activity.lock().is_idle()
    }

    pub async fn wait_while_idle(&self) {
        while self.is_idle() {
            mosec_tasks::tick(CHECK_INTERVAL).await;
        }
    }

    /// Returns the state of a store that works and has nothing to do. One row needs no lock for writes.
    async fn renew_and_probe(&self, service: &str) -> Option<String> {
        let sql = format!(
            "WITH renewal AS (INSERT INTO mosec_services (name, renewed) VALUES ($1, ({NOW})) ON CONFLICT (name)
            DO UPDATE SET renewed = excluded.renewed RETURNING renewed + $2 AS soon) {PROBE}"
        );
        let row = self
            .db()
            .read(&sql, params![service, RENEW_INTERVAL])
            .await
            .ok()?
            .pop()?;
        (row.int(0) == 0).then(|| row.text(1))
    }

    /// Returns the last renewal of another service if that prevents the registration.
    async fn try_join(&self, service: &str) -> Result<Option<i64>> {
        let mut tx = self.db().write().await?;
        let since = tx.now() - millis(SILENCE);
        tx.query("DELETE FROM mosec_services WHERE renewed < $1", params![since])
            .await?;
        let rows = tx
            .query("SELECT name, renewed FROM mosec_services", params![])
            .await?;
        if rows.is_empty() || rows.iter().any(|row| row.text(0) == service) {
            return renew(tx, service).await.map(|()| None);
        }
        Ok(rows.iter().map(|row| row.int(1)).max())
    }
}

async fn renew(mut tx: Tx, service: &str) -> Result<()> {
    let sql = "INSERT INTO mosec_services (name, renewed) VALUES ($1, $2) ON CONFLICT (name) DO UPDATE SET renewed = $2";
    let now = tx.now();
    tx.query(sql, params![service, now]).await?;
    overdue::forget_future_delay(&mut tx).await?;
    tx.commit().await
}
