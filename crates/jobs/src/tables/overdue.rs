//! Delays the removal of rows that are long overdue, because a clock that is wrong after a boot would delete all results.
//!
//! A long outage looks the same, and its rows are then removed a little later. The store has the delay, so that all
//! gateways keep it, and restarts do not begin it again. Only time in which a gateway runs counts, so that another jump
//! of the clock does not end it.

use crate::error::Result;
use crate::sql::{Db, Tx, params};

const MINUTE_MS: i64 = 60 * 1000;
const HOUR_MS: i64 = 60 * MINUTE_MS;
/// Time in which the clock can be corrected.
const DELAY_MS: i64 = HOUR_MS;
/// Rows that expire during the delay must not cause another one.
const LONG_OVERDUE_MS: i64 = 2 * DELAY_MS;
/// Time between the updates of a delay.
const UPDATE_MS: i64 = MINUTE_MS;
/// Maximum time by which one update advances a delay.
const MAX_STEP_MS: i64 = 2 * UPDATE_MS;
/// Expiries up to this value are not times, but marks for rows that a user has deleted.
const MAX_MARK: i64 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Delay {
    /// The time of the last update.
    at: i64,
    /// The time that is left then.
    left_ms: i64,
}

#[derive(Debug, PartialEq, Eq)]
enum Removal {
    Now,
    Wait,
    Update(Delay),
}

/// Returns whether a row with this expiry, which is before `now`, may be removed.
pub(crate) async fn may_remove(db: &Db, expiry: i64, now: i64) -> Result<bool> {
    if decide(expiry, now, None) == Removal::Now {
        return Ok(true);
    }
    let sql = "SELECT a.value, b.value FROM mosec_counters AS a, mosec_counters AS b
        WHERE a.kind = 'overdue' AND a.name = '' AND b.kind = 'overdue' AND b.name = 'left'";
    let delay = db.read(sql, params![]).await?.pop().map(|row| Delay {
        at: row.int(0),
        left_ms: row.int(1),
    });
    let removal = decide(expiry, now, delay);
    if let Removal::Update(next) = removal {
        let mut tx = db.write().await?;
        let sql = "INSERT INTO mosec_counters (kind, name, value) VALUES ('overdue', '', $1), ('overdue', 'left', $2)
            ON CONFLICT (kind, name) DO UPDATE SET value = excluded.value";
        tx.query(sql, params![next.at, next.left_ms]).await?;
        tx.commit().await?;
        if next.left_ms == DELAY_MS {
            tracing::warn!(
                overdue_h = (now - expiry) / HOUR_MS,
                "jobs or files are long past their expiry, and will be removed in an hour: check the clock of the job store"
            );
        }
    }
    Ok(removal == Removal::Now)
}

/// Forgets a delay that began with a clock that has been corrected, so that the same error gets another one.
pub(crate) async fn forget_future_delay(tx: &mut Tx) -> Result<()> {
    let sql = "DELETE FROM mosec_counters WHERE kind = 'overdue'
        AND (SELECT value FROM mosec_counters WHERE kind = 'overdue' AND name = '') > $1";
    tx.query(sql, params![tx.now()]).await.map(drop)
}

fn decide(expiry: i64, now: i64, delay: Option<Delay>) -> Removal {
    if expiry <= MAX_MARK || now - expiry <= LONG_OVERDUE_MS {
        return Removal::Now;
    }
    let left_ms = match delay.filter(|delay| (expiry..=now).contains(&delay.at)) {
        None => DELAY_MS,
        Some(delay) if delay.left_ms <= 0 => return Removal::Now,
        Some(delay) if now - delay.at < UPDATE_MS => return Removal::Wait,
        Some(delay) => delay.left_ms - (now - delay.at).min(MAX_STEP_MS),
    };
    Removal::Update(Delay { at: now, left_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_that_are_long_overdue_wait_for_an_hour_in_which_a_gateway_runs() {
        let delay = |(at, left): (i64, i64)| Delay {
            at: at * MINUTE_MS,
            left_ms: left * MINUTE_MS,
        };
        let update = |next| Removal::Update(delay(next));
        // The expiry, the time and the stored delay, in minutes.
        for (expiry, now, stored, expected) in [
            (100, 101, None, Removal::Now),
            (0, 900, None, Removal::Now),
            (100, 900, None, update((900, 60))),
            (100, 900, Some((900, 60)), Removal::Wait),
            (100, 901, Some((900, 60)), update((901, 59))),
            (100, 960, Some((960, 0)), Removal::Now),
            // The clock has jumped again, or no gateway has run.
            (100, 9000, Some((900, 60)), update((9000, 58))),
            // An earlier delay was for other rows, or began with a wrong clock.
            (100, 900, Some((50, 0)), update((900, 60))),
            (100, 900, Some((5000, 0)), update((900, 60))),
        ] {
            let removal = decide(expiry * MINUTE_MS, now * MINUTE_MS, stored.map(delay));
            assert_eq!(removal, expected, "{expiry} {now} {stored:?}");
        }
    }
}
