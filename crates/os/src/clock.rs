//! The clock for deadlines in shared memory, which is the same in all processes of a machine.
//!
//! Python reads it with `time.monotonic()`. It stops while the machine sleeps.

/// Returns the current time in nanoseconds.
pub fn now_nanos() -> u64 {
    #[cfg(target_os = "linux")]
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    // There, `CLOCK_MONOTONIC` also counts sleep.
    #[cfg(target_os = "macos")]
    let now = {
        let mut now = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: the call only writes to `now`.
        unsafe { libc::clock_gettime(libc::CLOCK_UPTIME_RAW, &raw mut now) };
        now
    };
    // The clock starts at zero when the machine boots. So neither part is negative, and the sum does not overflow.
    now.tv_sec.unsigned_abs() * 1_000_000_000 + now.tv_nsec.unsigned_abs()
}

/// Returns the current time in microseconds, the unit of deadlines in shared memory.
pub fn now_micros() -> u64 {
    now_nanos() / 1000
}
