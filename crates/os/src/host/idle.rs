//! Measures how many CPUs of this host are unused.

use std::time::Instant;

use super::{TICKS_PER_SECOND, idle_ticks};

#[derive(Default)]
pub struct IdleMeter {
    last: Option<(Instant, u64)>,
}

impl IdleMeter {
    /// Returns the mean number of idle CPUs since the last call. `None` at first, or if the kernel does not count them.
    pub fn measure(&mut self) -> Option<f64> {
        let ticks = idle_ticks()?;
        let (since, before) = self.last.replace((Instant::now(), ticks))?;
        let seconds = ticks.saturating_sub(before) as f64 / TICKS_PER_SECOND as f64;
        Some(seconds / since.elapsed().as_secs_f64()).filter(|cpus| cpus.is_finite())
    }
}
