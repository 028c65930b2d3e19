//! Limits the log entries of a message to what a member can receive and store in time. Pure.
//!
//! openraft waits one heartbeat interval for a response, and then sends the same entries again. Without a limit, a
//! member with a slow network, disk or processor would never get the next part of the log.

/// The maximum number of entries in the next message to one member.
#[derive(Debug)]
pub(crate) struct EntryLimit {
    max: usize,
    /// The number of entries in the last message, until it has an outcome.
    pending: usize,
}

impl EntryLimit {
    pub(crate) fn new() -> Self {
        Self {
            max: usize::MAX,
            pending: 0,
        }
    }

    /// Records that a message is sent. If the previous one has no outcome, it has timed out, and the limit falls to
    /// half of its size. openraft does not report timeouts: it only stops waiting.
    ///
    /// # Errors
    ///
    /// Returns the limit if the message exceeds it and must not be sent.
    pub(crate) fn start(&mut self, entries: usize) -> Result<(), usize> {
        if let timed_out @ 1.. = std::mem::take(&mut self.pending) {
            self.max = timed_out.div_ceil(2);
        }
        if entries > self.max {
            return Err(self.max);
        }
        self.pending = entries;
        Ok(())
    }

    /// Records that the last message got a response in time, so that one of twice its size may follow.
    pub(crate) fn record_response(&mut self) {
        self.max = self.max.max(std::mem::take(&mut self.pending) * 2);
    }

    /// Records that the last message failed for a reason other than its size.
    pub(crate) fn record_failure(&mut self) {
        self.pending = 0;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Sends `log` entries to a member that handles `capacity` entries in time. Returns the number of timeouts.
    fn replicate(limit: &mut EntryLimit, mut log: usize, capacity: usize) -> usize {
        let mut timeouts = 0;
        while log > 0 {
            let mut entries = log;
            while let Err(max) = limit.start(entries) {
                entries = max;
            }
            if entries <= capacity {
                limit.record_response();
                log -= entries;
            } else {
                timeouts += 1;
                assert!(timeouts < 10_000, "no progress");
            }
        }
        timeouts
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn every_member_gets_the_log(log in 1..1024_usize, capacity in 1..1024_usize) {
            let timeouts = replicate(&mut EntryLimit::new(), log, capacity);
            prop_assert_eq!(timeouts == 0, log <= capacity);
            // Ten halvings, and then at most one timeout for each message that arrives.
            prop_assert!(timeouts <= 10 + 2 * log / capacity, "{timeouts}");
        }
    }

    #[test]
    fn the_limit_rises_again_when_a_member_is_faster() {
        let mut limit = EntryLimit::new();
        replicate(&mut limit, 300, 1);
        replicate(&mut limit, 1000, usize::MAX);
        assert_eq!(limit.start(300), Ok(()));
    }

    #[test]
    fn other_failures_and_lost_heartbeats_do_not_lower_the_limit() {
        let mut limit = EntryLimit::new();
        assert_eq!(limit.start(300), Ok(()));
        limit.record_failure();
        assert_eq!(limit.start(0), Ok(()));
        assert_eq!(limit.start(300), Ok(()));
        assert_eq!(limit.start(300), Err(150));
    }
}
