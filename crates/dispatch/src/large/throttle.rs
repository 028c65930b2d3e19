//! Limits large transfers to a quarter of the time while this process sends other requests.
//!
//! Yielding is not enough, because a transfer also keeps the other end and the kernel busy.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The window of a tunnel covers most of the pause at 1 Gbit/s.
const PERIOD: Duration = Duration::from_millis(8);
const TURN: Duration = Duration::from_millis(2);
/// Three checks of a link. The batch of a large request also counts, so it must be short.
const BUSY_TIME: Duration = Duration::from_millis(300);

/// All transfers pause together, because they share a thread with the other requests.
static PACE: Mutex<TransferThrottle> = Mutex::new(TransferThrottle {
    last_batch: None,
    turn_start: None,
});

struct TransferThrottle {
    last_batch: Option<Instant>,
    turn_start: Option<Instant>,
}

impl TransferThrottle {
    fn next_pause(&mut self, now: Instant) -> Option<Duration> {
        self.last_batch.filter(|&at| now < at + BUSY_TIME)?;
        self.turn_start.take_if(|start| now >= *start + PERIOD);
        let elapsed = now - *self.turn_start.get_or_insert(now);
        (elapsed >= TURN).then(|| PERIOD - elapsed)
    }
}

/// Records that a link has sent batches since its last check.
pub(crate) fn record_batches() {
    PACE.lock().last_batch = Some(Instant::now());
}

/// Lets other requests run. Transfers call this for each piece.
pub async fn give_way() {
    let pause = PACE.lock().next_pause(Instant::now());
    match pause {
        Some(pause) => tokio::time::sleep(pause).await,
        None => tokio::task::yield_now().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_pause_only_beside_other_requests() {
        let start = Instant::now();
        let mut throttle = TransferThrottle {
            last_batch: Some(start),
            turn_start: None,
        };
        for (now, expected) in [
            (0, 0),
            (1, 0),
            (2, 6),
            (7, 1),
            (11, 0),
            (14, 5),
            (299, 0),
            (302, 0),
        ] {
            let pause = throttle.next_pause(start + Duration::from_millis(now));
            assert_eq!(pause.unwrap_or_default().as_millis(), expected, "at {now} ms");
        }
    }
}
