//! Gives each candidate a similar number of affinity keys, so that their prefixes fit into its cache (ADR 108). Pure.
//!
//! Hashing alone often gives one of four candidates 17 of 48 keys. Such a candidate passes its excess to those with
//! room. The result depends on the set of recent keys but not on their order, so gateways agree without shared state.
//!
//! A choice takes time proportional to the number of recent keys, and for a key that moves also to that of candidates.

use std::time::Duration;

use mosec_link::AffinityKey;
use siphasher::sip::SipHasher13;
use tokio::time::Instant;

use super::affinity::{self, Candidate};

/// Time after which an unused key no longer counts. A busy engine has evicted its prefix by then.
const KEY_LIFETIME: Duration = Duration::from_secs(300);
/// With more recent keys, only hashing decides. It then divides them evenly enough.
const MAX_KEYS: usize = 512;
/// A candidate keeps this multiple of its share. With a smaller one, keys would move whenever others come and go.
const TOLERANCE: f64 = 1.05;

/// The recent keys of one stage.
#[derive(Debug, Default)]
pub struct KeyBalance {
    /// The least recently used one comes first.
    keys: Vec<RecentKey>,
}

#[derive(Debug)]
struct RecentKey {
    key: AffinityKey,
    /// Identifies the candidate that hashing alone chooses.
    first_choice: u64,
    used: Instant,
}

impl KeyBalance {
    /// Same as [`affinity::pick`], but prefers another candidate if the usual one has too many keys.
    pub fn pick<T, N: AsRef<[u8]>>(
        &mut self,
        key: AffinityKey,
        candidates: impl Iterator<Item = (T, Candidate<N>)> + Clone,
        now: Instant,
    ) -> Option<T> {
        let all = candidates.clone().map(|(_, candidate)| candidate);
        let substitute = self.find_substitute(key, all, now);
        affinity::pick_best(candidates, |candidate| match substitute {
            Some(id) if id == id_of(candidate) => f64::INFINITY,
            _ => candidate.score(key),
        })
    }

    /// Records the use of a key. If it belongs to the excess of its first choice, returns the candidate that takes it.
    fn find_substitute<N: AsRef<[u8]>>(
        &mut self,
        key: AffinityKey,
        candidates: impl Iterator<Item = Candidate<N>> + Clone,
        now: Instant,
    ) -> Option<u64> {
        let scores = candidates.clone().map(|it| (it.score(key), it));
        let (_, first) = scores.max_by(|a, b| a.0.total_cmp(&b.0))?;
        let first_choice = id_of(&first);
        self.record(key, first_choice, now);
        if self.keys.len() > MAX_KEYS {
            return None;
        }
        let capacity: usize = candidates.clone().map(|it| it.capacity).sum();
        let share_of = |it: &Candidate<N>| (self.keys.len() * it.capacity) as f64 / capacity as f64;
        // The keys with the lowest values stay.
        let rank = self.keys_of(first_choice).filter(|it| it.0 <= key.0).count();
        if rank as f64 <= (TOLERANCE * share_of(&first)).ceil() {
            return None;
        }
        let with_room = candidates.filter_map(|candidate| {
            let id = id_of(&candidate);
            let room = share_of(&candidate) - self.keys_of(id).count() as f64;
            (room > 0.0).then(|| (candidate.weighted_score(key, room), id))
        });
        Some(with_room.max_by(|a, b| a.0.total_cmp(&b.0))?.1)
    }

    fn record(&mut self, key: AffinityKey, first_choice: u64, now: Instant) {
        self.keys
            .retain(|it| it.key != key && now.saturating_duration_since(it.used) < KEY_LIFETIME);
        // One more key shows that the limit is exceeded.
        if self.keys.len() > MAX_KEYS {
            self.keys.remove(0);
        }
        self.keys.push(RecentKey {
            key,
            first_choice,
            used: now,
        });
    }

    fn keys_of(&self, candidate: u64) -> impl Iterator<Item = AffinityKey> {
        let own = self.keys.iter().filter(move |it| it.first_choice == candidate);
        own.map(|it| it.key)
    }
}

fn id_of<N: AsRef<[u8]>>(candidate: &Candidate<N>) -> u64 {
    SipHasher13::new().hash(candidate.name.as_ref())
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn candidates(requests: &[usize]) -> impl Iterator<Item = (usize, Candidate<[u8; 8]>)> + Clone {
        requests.iter().enumerate().map(|(index, &requests)| {
            let candidate = Candidate {
                name: index.to_le_bytes(),
                requests,
                capacity: 16,
            };
            (index, candidate)
        })
    }

    fn key(number: u32) -> AffinityKey {
        AffinityKey::of(&number.to_le_bytes())
    }

    /// Returns the candidate of each key, after all keys have been used.
    fn settle(balance: &mut KeyBalance, keys: Range<u32>, requests: &[usize], now: Instant) -> Vec<usize> {
        let mut pick = |number| balance.pick(key(number), candidates(requests), now).unwrap();
        keys.clone().for_each(|number| _ = pick(number));
        keys.map(pick).collect()
    }

    fn by_hash(keys: Range<u32>, requests: &[usize]) -> Vec<usize> {
        keys.map(|number| affinity::pick(key(number), candidates(requests)).unwrap())
            .collect()
    }

    fn count(picks: &[usize], candidate: usize) -> usize {
        picks.iter().filter(|&&it| it == candidate).count()
    }

    #[test]
    fn few_keys_exceed_the_cache_of_their_candidate() {
        let excess =
            |picks: Vec<usize>| -> usize { (0..4).map(|it| count(&picks, it).saturating_sub(14)).sum() };
        let (mut balanced, mut hashed) = (0, 0);
        for keys in (0..100).map(|set| set * 48..(set + 1) * 48) {
            hashed += excess(by_hash(keys.clone(), &[0; 4]));
            balanced += excess(settle(&mut KeyBalance::default(), keys, &[0; 4], Instant::now()));
        }
        assert!(hashed > 100 && balanced * 10 < hashed, "{balanced} and {hashed}");
    }

    #[test]
    fn a_new_candidate_gets_its_share_and_a_full_one_nothing() {
        let (mut balance, now) = (KeyBalance::default(), Instant::now());
        let before = settle(&mut balance, 0..60, &[0; 4], now);
        let after = settle(&mut balance, 0..60, &[0; 5], now);
        assert!((8..=15).contains(&count(&after, 4)), "{after:?}");
        assert_eq!(count(&settle(&mut balance, 0..60, &[16, 0, 0, 0], now), 0), 0);
        assert_eq!(settle(&mut balance, 0..60, &[0; 4], now), before);
    }

    #[test]
    fn hashing_alone_decides_for_many_keys() {
        let mut balance = KeyBalance::default();
        let picks = settle(&mut balance, 0..1000, &[0; 8], Instant::now());
        assert_eq!(picks, by_hash(0..1000, &[0; 8]));
        assert_eq!(balance.keys.len(), MAX_KEYS + 1);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(108), cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn gateways_with_different_histories_agree(
            order in Just(Vec::from_iter(0..48u32)).prop_shuffle(),
            expired in 0..100u32,
            nodes in 2..9usize,
        ) {
            let (idle, start) = (vec![0; nodes], Instant::now());
            let now = start + KEY_LIFETIME;
            let mut older = KeyBalance::default();
            settle(&mut older, 100..100 + expired, &idle, start);
            for number in order {
                older.pick(key(number), candidates(&idle), now);
            }
            let picks = (0..48).map(|number| older.pick(key(number), candidates(&idle), now).unwrap());
            prop_assert_eq!(Vec::from_iter(picks), settle(&mut KeyBalance::default(), 0..48, &idle, now));
        }
    }
}
