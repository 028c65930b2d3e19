//! Measures how many CPUs of this host are unused.

use std::time::Instant;

use super::usage::TICKS_PER_SECOND;

#[derive(Default)]
pub struct IdleMeter {
    last: Option<(Instant, u64)>,
}

impl IdleMeter {
    /// Returns the mean number of idle CPUs since the last call. `None` at first, or if the kernel does not count them.
    pub fn measure(&mut self) -> Option<f64> {
        let ticks = idle_ticks(&std::fs::read_to_string("/proc/stat").ok()?)?;
        let (since, before) = self.last.replace((Instant::now(), ticks))?;
        let seconds = ticks.saturating_sub(before) as f64 / TICKS_PER_SECOND as f64;
        Some(seconds / since.elapsed().as_secs_f64()).filter(|cpus| cpus.is_finite())
    }
}

/// Returns the sum of `idle` and `iowait`. Sandboxes such as gVisor report only zeros.
fn idle_ticks(stat: &str) -> Option<u64> {
    let fields = stat.strip_prefix("cpu ")?.split_whitespace().skip(3).take(2);
    let ticks: Option<u64> = fields.map(|field| field.parse::<u64>().ok()).sum();
    ticks.filter(|&ticks| ticks > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kernel_without_counts_does_not_look_like_a_full_host() {
        assert_eq!(idle_ticks("cpu  1 2 3 400 50 6 7\ncpu0 1 2"), Some(450));
        assert_eq!(idle_ticks("cpu  0 0 0 0 0 0 0"), None);
    }
}
