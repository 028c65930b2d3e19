//! Gives the periodic tasks of a process common deadlines, so that an idle one wakes up rarely (ADR 111).

use std::io;
use std::sync::OnceLock;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

/// Tokio keeps later timers in slots of this length. It wakes up at the start of a slot, and again at each deadline in it.
const SLOT_MILLIS: u64 = 64;

static ORIGIN: OnceLock<Instant> = OnceLock::new();

/// Creates the runtime of a program. Its start is the origin of all ticks, so that they fall on the starts of slots.
pub fn build_runtime(builder: &mut Builder) -> io::Result<Runtime> {
    ORIGIN.get_or_init(Instant::now);
    builder.enable_all().build()
}

/// Waits for the next multiple of `period` in this process. Each is rounded down to 64 ms, so ticks may be that much
/// closer or further apart.
///
/// Without [`build_runtime`], it waits for the whole period, so that simulations with a paused clock are repeatable.
pub fn tick(period: Duration) -> Sleep {
    match ORIGIN.get() {
        Some(&origin) => sleep_until(origin + next_tick(origin.elapsed(), period)),
        None => sleep(period),
    }
}

/// Like [`tokio::time::Interval`], with the deadlines of [`tick`]. The first tick is immediate, and missed ones are skipped.
#[derive(Debug)]
pub struct Ticks {
    period: Duration,
    next: Instant,
}

impl Ticks {
    pub fn new(period: Duration) -> Self {
        Self {
            period,
            next: Instant::now(),
        }
    }

    /// Cancel safe.
    pub async fn next(&mut self) {
        sleep_until(self.next).await;
        self.next = tick(self.period).deadline();
    }
}

/// Both `now` and the result count from the origin.
fn next_tick(now: Duration, period: Duration) -> Duration {
    let next_slot = (now.as_millis() as u64 / SLOT_MILLIS + 1) * SLOT_MILLIS;
    let multiple = next_slot.next_multiple_of((period.as_millis() as u64).max(1));
    Duration::from_millis(multiple / SLOT_MILLIS * SLOT_MILLIS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_minute(period_millis: u64) -> Vec<u128> {
        let next = |&now: &Duration| Some(next_tick(now, Duration::from_millis(period_millis)));
        let ticks = std::iter::successors(Some(Duration::ZERO), next).map(|at| at.as_millis());
        ticks.take_while(|&at| at <= 60_000).collect()
    }

    #[test]
    fn ticks_keep_their_period_on_average() {
        for period in [100, 250, 500, 1000, 2000] {
            let ticks = first_minute(period);
            assert_eq!(ticks.len() as u64, 1 + 60_000 / period);
            for pair in ticks.windows(2) {
                assert!((pair[1] - pair[0]).abs_diff(period.into()) < 64, "{pair:?}");
            }
        }
    }

    #[test]
    fn a_longer_period_adds_no_wake_ups() {
        let quarters = first_minute(250);
        for period in [500, 1000, 2000] {
            assert!(first_minute(period).iter().all(|at| quarters.contains(at)));
        }
    }

    #[test]
    fn a_tick_is_always_in_the_future() {
        for period in [0, 1, 63, 64, 250].map(Duration::from_millis) {
            for now in (0..2_000_000).step_by(997).map(Duration::from_micros) {
                assert!(next_tick(now, period) > now);
            }
        }
    }
}
