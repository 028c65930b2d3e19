//! Checks whether a history of concurrent calls is linearizable: whether some sequential order explains all
//! results.
//!
//! Uses the search of Wing and Gong with Lowe's cache of visited states. It tries the most likely next call
//! first and backtracks if the remaining calls do not fit. A call without a known outcome may take effect at
//! any time after its start, or never.
//!
//! Sources: Wing and Gong, "Testing and Verifying Concurrent Objects", 1993; Lowe, "Testing for
//! Linearizability", 2017.

use std::collections::HashSet;
use std::hash::Hash;

/// A sequential model of the system under test.
pub trait Sequential {
    type State: Clone + Eq + Hash;
    type Op;

    fn initial(&self) -> Self::State;

    /// Returns the state after `op`, or `None` if `op` cannot have its outcome in `state`.
    fn step(&self, state: &Self::State, op: &Self::Op) -> Option<Self::State>;

    /// Returns whether `op` with its outcome never changes the state.
    fn is_read_only(&self, _op: &Self::Op) -> bool {
        false
    }

    /// Returns the call's position in the order, if it is known. The call happened after all calls with lower
    /// numbers.
    fn rank(&self, _op: &Self::Op) -> Option<u64> {
        None
    }

    /// Calls with a lower number are tried earlier. A good guess makes the search faster, but does not affect
    /// the result.
    fn priority(&self, _op: &Self::Op) -> u64 {
        0
    }
}

/// A call as its client observed it. Times are positions in the order of all starts and ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call<O> {
    pub op: O,
    pub began: u64,
    /// `None` if the client never learned the outcome.
    pub ended: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Linearizable,
    /// No order explains the history.
    Violation {
        /// The longest order that was found for a part of the calls.
        longest: Vec<usize>,
    },
    /// The search exceeded its step limit.
    Undecided {
        longest: Vec<usize>,
    },
}

/// Searches for an order of `calls` that `spec` allows.
///
/// A guess is a call with an unknown outcome that the order contains. Most of these calls never took effect, so
/// orders with few guesses are tried first. Each maximum number of guesses has its own search of at most `steps`
/// steps.
pub fn check<S: Sequential>(spec: &S, calls: &[Call<S::Op>], steps: u64) -> Verdict {
    let mut verdict = Verdict::Linearizable;
    for max_guesses in (0..UNLIMITED_GUESSES).chain([usize::MAX]) {
        let mut search = Search::new(spec, calls, max_guesses);
        verdict = search.run(steps);
        let is_final = !search.limit_reached && !matches!(verdict, Verdict::Undecided { .. });
        if verdict == Verdict::Linearizable || is_final {
            break;
        }
    }
    verdict
}

/// From this number of guesses on, a limit does not make the search faster.
const UNLIMITED_GUESSES: usize = 6;

struct Search<'a, S: Sequential> {
    spec: &'a S,
    calls: &'a [Call<S::Op>],
    /// Number of calls with a known outcome. All of them must be in the order.
    completed: usize,
    ranks: Vec<Option<u64>>,
    /// Whether the order already contains each call.
    is_ordered: Vec<bool>,
    /// States that were already reached with the same calls.
    visited: HashSet<(Vec<bool>, S::State)>,
    remaining_guesses: usize,
    /// Whether the limit of guesses excluded a possible order.
    limit_reached: bool,
}

/// A position of the order: the state before it, the chosen call and the other candidates.
struct Frame<T> {
    state: T,
    /// Calls that were not tried yet.
    candidates: std::vec::IntoIter<usize>,
    chosen: Option<usize>,
}

impl<'a, S: Sequential> Search<'a, S> {
    fn new(spec: &'a S, calls: &'a [Call<S::Op>], max_guesses: usize) -> Self {
        Self {
            spec,
            calls,
            completed: calls.iter().filter(|call| call.ended.is_some()).count(),
            ranks: calls.iter().map(|call| spec.rank(&call.op)).collect(),
            is_ordered: vec![false; calls.len()],
            visited: HashSet::new(),
            remaining_guesses: max_guesses,
            limit_reached: false,
        }
    }

    fn is_guess(&self, call: usize) -> bool {
        self.calls[call].ended.is_none() && self.ranks[call].is_none()
    }

    fn run(&mut self, mut steps: u64) -> Verdict {
        let initial = self.spec.initial();
        let mut stack = vec![Frame {
            candidates: self.candidates().into_iter(),
            state: initial,
            chosen: None,
        }];
        let (mut ordered, mut longest) = (0, (0, Vec::new()));
        if self.completed == 0 {
            return Verdict::Linearizable;
        }
        while let Some(frame) = stack.last_mut() {
            if let Some(chosen) = frame.chosen.take() {
                self.is_ordered[chosen] = false;
                ordered -= usize::from(self.calls[chosen].ended.is_some());
                self.remaining_guesses += usize::from(self.is_guess(chosen));
            }
            let Some(call) = frame.candidates.next() else {
                stack.pop();
                continue;
            };
            if steps == 0 {
                return Verdict::Undecided { longest: longest.1 };
            }
            steps -= 1;
            let Some(state) = self.spec.step(&frame.state, &self.calls[call].op) else {
                continue;
            };
            let has_outcome = self.calls[call].ended.is_some();
            // A call without an outcome and without an effect can be left out.
            if !has_outcome && state == frame.state {
                continue;
            }
            let is_guess = self.is_guess(call);
            if is_guess && self.remaining_guesses == 0 {
                self.limit_reached = true;
                continue;
            }
            self.is_ordered[call] = true;
            if !self.visited.insert((self.is_ordered.clone(), state.clone())) {
                self.is_ordered[call] = false;
                continue;
            }
            frame.chosen = Some(call);
            self.remaining_guesses -= usize::from(is_guess);
            if self.spec.is_read_only(&self.calls[call].op) {
                // Other positions would not help, because the call does not change the state.
                frame.candidates = Vec::new().into_iter();
            }
            ordered += usize::from(has_outcome);
            if ordered == self.completed {
                return Verdict::Linearizable;
            }
            let candidates = self.candidates().into_iter();
            stack.push(Frame {
                state,
                candidates,
                chosen: None,
            });
            if ordered > longest.0 {
                longest = (ordered, stack.iter().filter_map(|frame| frame.chosen).collect());
            }
        }
        Verdict::Violation { longest: longest.1 }
    }

    /// Returns the calls that may come next: those that started before any other remaining call ended.
    fn candidates(&self) -> Vec<usize> {
        let remaining = || (0..self.calls.len()).filter(|&call| !self.is_ordered[call]);
        let first_end = remaining().filter_map(|call| self.calls[call].ended).min();
        let first_rank = remaining().filter_map(|call| self.ranks[call]).min();
        let mut next: Vec<_> = remaining()
            .filter(|&call| first_end.is_none_or(|end| self.calls[call].began < end))
            .filter(|&call| self.ranks[call].is_none_or(|rank| Some(rank) == first_rank))
            .collect();
        next.sort_by_key(|&call| {
            let Call { op, ended, .. } = &self.calls[call];
            (self.spec.priority(op), ended.unwrap_or(u64::MAX))
        });
        next
    }
}

#[cfg(test)]
mod tests;
