//! Reports of a worker that switches between several batches (ADR 67).

/// A report about one unfinished batch. Older agents kill a worker that sends one.
///
/// A *turn* is the time in which user code runs for certain batches. Without reports, each batch has one turn, in the order
/// of the ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TurnReport {
    /// A turn begins, with this number of items from the batch. The previous turn has taken `previous_nanos`.
    Begin { items: u32, previous_nanos: u64 },
    /// The current turn also has this number of items from the batch.
    Join { items: u32 },
    /// The worker takes another batch before it finishes this one.
    SetAside,
}
