//! The results with which a node compares its replicas of a stage (ADR 77). The leader passes them between the nodes.

use super::recent::StageWork;

/// The replicas of a stage that are not in quarantine: those of one node in its heartbeat, and those of all other nodes in the
/// response.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Peers {
    /// The batches since the previous message.
    pub tally: Tally,
    /// The same, but a batch has failed if any of its requests has failed or was refused. Empty from release 0.4.
    pub strict_tally: StrictTally,
    /// Whether one of the replicas would take the requests of another.
    pub can_take_over: bool,
    /// Whether one of the replicas restarts, and will then take the repeats of jobs.
    pub is_restarting: bool,
    /// Successful batches per second.
    pub rate: f64,
    /// `None` until a replica has been measured.
    pub speed: Option<Speed>,
    /// Whether another node offers to take over, even if this one does too. Only in responses, like the next field.
    pub has_other_offer: bool,
    pub pressure: Pressure,
}

/// The recent state of the queues of a stage.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Pressure {
    /// Mean number of waiting requests.
    pub queued: f64,
    /// Requests per second that expire before a replica starts them.
    pub expired: f64,
}

impl Pressure {
    /// Adds the rates of one process.
    pub fn add(&mut self, rates: &StageWork) {
        self.queued += rates.queued;
        self.expired += rates.expired;
    }
}

/// Numbers of batches. They wrap around.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tally {
    pub successes: u32,
    pub failures: u32,
}

impl Tally {
    pub const SUCCESS: Self = Self {
        successes: 1,
        failures: 0,
    };
    pub const FAILURE: Self = Self {
        successes: 0,
        failures: 1,
    };

    pub fn total(self) -> u32 {
        self.successes.saturating_add(self.failures)
    }

    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        Self {
            successes: self.successes.wrapping_sub(earlier.successes),
            failures: self.failures.wrapping_sub(earlier.failures),
        }
    }
}

impl std::ops::AddAssign for Tally {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        self.successes = self.successes.wrapping_add(other.successes);
        self.failures = self.failures.wrapping_add(other.failures);
    }
}

/// The batches in [`Peers::strict_tally`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StrictTally {
    pub all: Tally,
    /// Those of replicas that have not recently failed more often than the others.
    pub reference: Tally,
}

impl StrictTally {
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        Self {
            all: self.all.since(earlier.all),
            reference: self.reference.since(earlier.reference),
        }
    }
}

impl std::ops::AddAssign for StrictTally {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        self.all += other.all;
        self.reference += other.reference;
    }
}

/// The speed of one replica, or of the fastest ones together.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Speed {
    /// Mean duration of a batch.
    pub seconds: f64,
    /// Possible batches per second. Excludes replicas without a recent success, which may be stuck or unreachable.
    pub capacity: f64,
}

impl Speed {
    /// Returns the shortest duration, and the capacity of all that need at most twice as long.
    pub fn of_fastest(all: impl Iterator<Item = Self> + Clone) -> Option<Self> {
        let seconds = all.clone().map(|it| it.seconds).reduce(f64::min)?;
        let similar = all.filter(|it| it.seconds <= 2.0 * seconds);
        let capacity = similar.map(|it| it.capacity).sum();
        Some(Self { seconds, capacity })
    }
}
