//! Decides how many gateways share the limits of API keys. Pure.

use std::time::{Duration, Instant};

use crate::reports::gateways::Gateways;
use crate::state::Command;
use crate::state::model::keys::Keys;

/// Time in which all running gateways find a new leader and report to it. Until then, the leader does not lower the
/// number, because the shares would add up to more than the limits.
const DISCOVERY_TIME: Duration = Duration::from_secs(15);

/// Returns the command that corrects the number of gateways, if a key has limits.
pub(super) fn next_count(
    keys: &Keys,
    gateways: &Gateways,
    leader_since: Instant,
    now: Instant,
) -> Option<Command> {
    let reachable = gateways.list(now).filter(|gateway| !gateway.is_unreachable());
    let count = u32::try_from(reachable.count()).ok()?;
    let knows_all = now.saturating_duration_since(leader_since) >= DISCOVERY_TIME;
    // If no gateway reports, it is more likely that the leader is cut off than that none is running.
    let is_lower = (1..keys.gateways).contains(&count);
    let is_due = count > keys.gateways || (is_lower && knows_all);
    (is_due && keys.has_limits()).then_some(Command::CountGateways { count })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::api_key;
    use crate::reports::gateways::UNREACHABLE_AFTER;
    use crate::state::{Model, Origin, apply};

    #[test]
    fn the_number_rises_at_once_and_falls_when_the_leader_knows_all_gateways() {
        let (new, old) = (UNREACHABLE_AFTER, DISCOVERY_TIME);
        for (has_limits, stored, reporting, leader_age, expected) in [
            (true, 0, 2, new, Some(2)),
            (true, 2, 3, new, Some(3)),
            (true, 2, 2, old, None),
            (true, 2, 1, new, None),
            (true, 2, 1, old, Some(1)),
            (true, 2, 0, old, None),
            (false, 0, 2, old, None),
        ] {
            let mut model = Model::default();
            let mut key = Box::new(api_key("app", 1));
            key.rate = key.rate.filter(|_| has_limits);
            let origin = Origin::default();
            apply(&mut model, 1, Command::CreateKey { key, origin }.into());
            apply(&mut model, 2, Command::CountGateways { count: stored }.into());
            let (mut gateways, start) = (Gateways::default(), Instant::now());
            let now = start + leader_age;
            gateways.record_report("unreachable", "1", "0.1.0", [].into(), start);
            for number in 0..reporting {
                gateways.record_report(&format!("gateway-{number}"), "1", "0.1.0", [].into(), now);
            }
            assert_eq!(
                next_count(&model.keys, &gateways, start, now),
                expected.map(|count| Command::CountGateways { count }),
                "{stored} stored, {reporting} reporting, leader for {leader_age:?}"
            );
        }
    }
}
