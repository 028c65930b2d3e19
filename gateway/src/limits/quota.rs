//! Counts a resource, such as connections, in total and for each client address.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::num::NonZeroUsize;
use std::sync::Arc;

use ipnet::IpNet;
use parking_lot::Mutex;

/// Without a limit for each client, this fraction of the total is reserved for clients that use little. It is small,
/// because an undeclared proxy or a load test is a single address with a right to almost everything.
const RESERVED_DIVISOR: usize = 8;
/// A client may use the reserve until it has this many. A browser opens six connections to a host.
const SMALL_CLIENT: usize = 16;

#[derive(Debug, Clone, Copy)]
pub(crate) struct QuotaLimits {
    pub(crate) total: usize,
    /// If `None`, only the reserve limits a client.
    pub(crate) per_client: Option<NonZeroUsize>,
}

/// The limit that a client has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExceededQuota {
    Total,
    Client,
}

impl QuotaLimits {
    /// Decides whether a client gets one more. `used_by_client` is `None` if only the total limits it.
    fn check(self, used: usize, used_by_client: Option<usize>) -> Result<(), ExceededQuota> {
        if used >= self.total {
            return Err(ExceededQuota::Total);
        }
        let max = match self.per_client {
            Some(max) => max.get(),
            None if self.total - used <= self.total / RESERVED_DIVISOR => SMALL_CLIENT,
            None => usize::MAX,
        };
        match used_by_client {
            Some(used) if used >= max => Err(ExceededQuota::Client),
            _ => Ok(()),
        }
    }
}

pub(crate) struct Quota {
    limits: QuotaLimits,
    usage: Arc<Mutex<QuotaUse>>,
}

#[derive(Default)]
struct QuotaUse {
    total: usize,
    /// Contains only clients that have a permit, so the total also limits its size.
    by_client: HashMap<IpNet, usize>,
}

/// One unit of a quota. Dropping the permit releases it.
pub(crate) struct Permit {
    usage: Arc<Mutex<QuotaUse>>,
    client: Option<IpNet>,
    /// Whether the client had fewer than [`SMALL_CLIENT`] units before this one.
    pub(crate) is_of_small_client: bool,
}

impl Quota {
    pub(crate) fn new(limits: QuotaLimits) -> Self {
        Self {
            limits,
            usage: Arc::default(),
        }
    }

    /// Takes one unit. If `client` is `None`, it counts only against the total.
    pub(crate) fn acquire(&self, client: Option<IpNet>) -> Result<Permit, ExceededQuota> {
        let mut usage = self.usage.lock();
        let used_by_client = client.map(|client| usage.by_client.get(&client).copied().unwrap_or(0));
        self.limits.check(usage.total, used_by_client)?;
        usage.total += 1;
        if let Some(client) = client {
            *usage.by_client.entry(client).or_default() += 1;
        }
        Ok(Permit {
            usage: self.usage.clone(),
            client,
            is_of_small_client: used_by_client < Some(SMALL_CLIENT),
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut usage = self.usage.lock();
        usage.total -= 1;
        if let Some(client) = self.client
            && let Entry::Occupied(mut used) = usage.by_client.entry(client)
        {
            *used.get_mut() -= 1;
            if *used.get() == 0 {
                used.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use proptest::prelude::*;

    use super::*;

    fn client(number: u8) -> Option<IpNet> {
        Some(IpAddr::from([10, 0, 0, number]).into())
    }

    #[test]
    fn by_default_many_addresses_are_needed_to_use_everything() {
        let quota = Quota::new(QuotaLimits {
            total: 8192,
            per_client: None,
        });
        let take_all = |number| std::iter::from_fn(|| quota.acquire(client(number)).ok()).collect::<Vec<_>>();
        let permits: Vec<_> = (0..66).map(take_all).collect();
        let counts: Vec<_> = permits.iter().map(Vec::len).collect();
        assert_eq!(counts, [&[7168][..], &[16; 64], &[0]].concat());
        assert_eq!(quota.acquire(None).err(), Some(ExceededQuota::Total));
    }

    proptest! {
        #[test]
        fn exactly_the_requests_beyond_a_limit_fail_and_nothing_is_left(
            total in 1..12_usize,
            per_client in 1..5_usize,
            steps in prop::collection::vec((0..4_u8, prop::option::weighted(0.3, 0..12_usize)), 0..100),
        ) {
            let quota = Quota::new(QuotaLimits { total, per_client: NonZeroUsize::new(per_client) });
            let mut permits: Vec<Permit> = Vec::new();
            for (number, released) in steps {
                let client = client(number).filter(|_| number > 0);
                let own = permits.iter().filter(|permit| permit.client == client).count();
                let expected = if permits.len() == total {
                    Err(ExceededQuota::Total)
                } else if client.is_some() && own == per_client {
                    Err(ExceededQuota::Client)
                } else {
                    Ok(())
                };
                prop_assert_eq!(quota.acquire(client).map(|permit| permits.push(permit)), expected);
                if let Some(index) = released.filter(|&index| index < permits.len()) {
                    permits.swap_remove(index);
                }
            }
            drop(permits);
            let usage = quota.usage.lock();
            prop_assert_eq!((usage.total, usage.by_client.len()), (0, 0));
        }
    }
}
