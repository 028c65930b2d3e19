//! Sends requests with the same key to the same replica, unless it is overloaded. Pure.
//!
//! A gateway picks a node, and the node picks one of its replicas. Both use weighted rendezvous hashing, so all gateways
//! agree without shared state. If a candidate is added or removed, no key moves between the others.
//!
//! [`pick`] is the rule for engines. Requests for workers wait for their replica in the [queue](super::queue).

use mosec_link::AffinityKey;
use siphasher::sip::SipHasher13;

/// A candidate with fewer requests is never overloaded, because small numbers often differ much by chance.
const MIN_OVERLOAD_REQUESTS: usize = 8;
/// A candidate is overloaded if its utilization is this many times the mean of all candidates, itself included. With a
/// smaller factor, random differences would move many requests.
const OVERLOAD_FACTOR: usize = 2;
/// The same for the mean of the other candidates. One of two candidates reaches twice the mean only with all requests.
const OVERLOAD_FACTOR_OF_OTHERS: usize = 3;

/// A node or a replica that may get a request.
#[derive(Debug, Clone, Copy)]
pub struct Candidate<N> {
    /// Identifies the candidate in all processes, also after a restart.
    pub name: N,
    /// Number of requests that it has.
    pub requests: usize,
    /// Number of requests that it can process at the same time. Its share of the keys is proportional to this.
    pub capacity: usize,
}

impl<N: AsRef<[u8]>> Candidate<N> {
    pub(super) fn score(&self, key: AffinityKey) -> f64 {
        self.weighted_score(key, self.capacity as f64)
    }

    pub(super) fn weighted_score(&self, key: AffinityKey, weight: f64) -> f64 {
        let hash = SipHasher13::new_with_keys(key.0.get().into(), 0).hash(self.name.as_ref());
        let uniform = (f64::from(hash as u32) + 0.5) / (f64::from(u32::MAX) + 1.0);
        weight / -uniform.ln()
    }

    /// `requests` and `capacity` are the sums of all candidates.
    fn is_overloaded(&self, requests: usize, capacity: usize) -> bool {
        let exceeds = |factor: usize, requests: usize, capacity: usize| {
            capacity > 0 && self.requests * capacity >= factor * requests * self.capacity
        };
        let (other_requests, other_capacity) = (requests - self.requests, capacity - self.capacity);
        self.requests >= MIN_OVERLOAD_REQUESTS
            && (exceeds(OVERLOAD_FACTOR, requests, capacity)
                || exceeds(OVERLOAD_FACTOR_OF_OTHERS, other_requests, other_capacity))
    }
}

/// Picks the candidate for a key, and returns the value that it is paired with. Returns `None` if all are full.
pub fn pick<T, N: AsRef<[u8]>>(
    key: AffinityKey,
    candidates: impl Iterator<Item = (T, Candidate<N>)> + Clone,
) -> Option<T> {
    pick_best(candidates, |candidate| candidate.score(key))
}

/// Picks the candidate with the highest score among those that are neither full nor overloaded.
pub(super) fn pick_best<T, N: AsRef<[u8]>>(
    candidates: impl Iterator<Item = (T, Candidate<N>)> + Clone,
    score: impl Fn(&Candidate<N>) -> f64,
) -> Option<T> {
    let requests: usize = candidates.clone().map(|(_, candidate)| candidate.requests).sum();
    let capacity: usize = candidates.clone().map(|(_, candidate)| candidate.capacity).sum();
    candidates
        .filter(|(_, candidate)| candidate.requests < candidate.capacity)
        .filter(|(_, candidate)| !candidate.is_overloaded(requests, capacity))
        .map(|(value, candidate)| (value, score(&candidate)))
        .max_by(|(_, a), (_, b)| a.total_cmp(b))
        .map(|(value, _)| value)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the position of the picked candidate. `loads`: requests and capacity of each.
    fn pick_from(key: u32, loads: &[(usize, usize)]) -> Option<usize> {
        let candidates = loads.iter().enumerate().map(|(index, &(requests, capacity))| {
            let name = index.to_le_bytes();
            (
                index,
                Candidate {
                    name,
                    requests,
                    capacity,
                },
            )
        });
        pick(AffinityKey::of(&key.to_le_bytes()), candidates)
    }

    #[test]
    fn shares_of_keys_follow_the_capacities() {
        let mut counts = [0usize; 3];
        for key in 0..6000 {
            counts[pick_from(key, &[(0, 16), (0, 32), (0, 48)]).unwrap()] += 1;
        }
        for (count, expected) in counts.into_iter().zip([1000, 2000, 3000]) {
            assert!(count.abs_diff(expected) < expected / 10, "{counts:?}");
        }
    }

    #[test]
    fn keys_leave_a_full_or_overloaded_candidate() {
        let key = (0..)
            .find(|&key| pick_from(key, &[(0, 64); 3]) == Some(0))
            .unwrap();
        for (own, others, stays) in [
            (7, 0, true),
            (8, 2, false),
            (8, 3, true),
            (63, 40, true),
            (64, 63, false),
        ] {
            let picked = pick_from(key, &[(own, 64), (others, 64), (others, 64)]).unwrap();
            assert_eq!(picked == 0, stays, "{own} and {others} requests");
        }
    }

    #[test]
    fn two_candidates_share_the_requests_of_one_key() {
        let mut loads = [(0, 256); 2];
        for _ in 0..40 {
            loads[pick_from(0, &loads).unwrap()].0 += 1;
        }
        assert_eq!(loads[0].0.max(loads[1].0), 30);
        assert_eq!(pick_from(0, &[(40, 256)]), Some(0));
    }

    proptest! {
        #[test]
        fn a_candidate_is_picked_unless_all_are_full(
            key: u32,
            loads in prop::collection::vec((0..40usize, 0..40usize), 0..6),
        ) {
            let is_free = |&(requests, capacity): &(usize, usize)| requests < capacity;
            match pick_from(key, &loads) {
                Some(index) => prop_assert!(is_free(&loads[index])),
                None => prop_assert!(!loads.iter().any(is_free)),
            }
        }

        #[test]
        fn keys_only_move_to_a_new_candidate(
            key: u32,
            loads in prop::collection::vec((0..8usize, 8..40usize), 2..8),
        ) {
            let (new, after) = (loads.len() - 1, pick_from(key, &loads));
            prop_assert!(after == Some(new) || after == pick_from(key, &loads[..new]));
        }
    }
}
