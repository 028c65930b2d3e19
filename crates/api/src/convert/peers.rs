//! Conversions of the results that nodes compare.

use mosec_types::StageKey;
use mosec_types::peers::{Peers, Pressure, Speed, StrictTally, Tally};

use crate::generated::proto;

impl From<(StageKey, Peers)> for proto::StagePeers {
    fn from((stage, peers): (StageKey, Peers)) -> Self {
        Self {
            stage: Some(stage.into()),
            successes: peers.tally.successes,
            failures: peers.tally.failures,
            strict_successes: peers.strict_tally.all.successes,
            strict_failures: peers.strict_tally.all.failures,
            reference_successes: peers.strict_tally.reference.successes,
            reference_failures: peers.strict_tally.reference.failures,
            has_other_offer: peers.has_other_offer,
            queued: peers.pressure.queued,
            expired: peers.pressure.expired,
            can_take_over: peers.can_take_over,
            is_restarting: peers.is_restarting,
            rate: peers.rate,
            seconds: peers.speed.map_or(0.0, |speed| speed.seconds),
            capacity: peers.speed.map_or(0.0, |speed| speed.capacity),
        }
    }
}

impl proto::StagePeers {
    /// Returns `None` if the stage or a number is invalid.
    pub fn parse(self) -> Option<(StageKey, Peers)> {
        let Self {
            successes,
            failures,
            rate,
            seconds,
            capacity,
            queued,
            expired,
            ..
        } = self;
        let peers = Peers {
            tally: Tally { successes, failures },
            strict_tally: StrictTally {
                all: Tally {
                    successes: self.strict_successes,
                    failures: self.strict_failures,
                },
                reference: Tally {
                    successes: self.reference_successes,
                    failures: self.reference_failures,
                },
            },
            has_other_offer: self.has_other_offer,
            pressure: Pressure { queued, expired },
            can_take_over: self.can_take_over,
            is_restarting: self.is_restarting,
            rate,
            speed: (seconds > 0.0).then_some(Speed { seconds, capacity }),
        };
        let is_valid = [rate, seconds, capacity, queued, expired]
            .iter()
            .all(|it| it.is_finite() && *it >= 0.0);
        is_valid.then_some((self.stage?.to_key()?, peers))
    }
}
