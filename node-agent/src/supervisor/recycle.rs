//! Decides when a worker process has reached a limit of its stage and is replaced. Pure.

use std::time::Duration;

use mosec_types::{Generation, ReplicaId, StageSpec};

/// Limits after which one worker process is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecycleLimits {
    pub(crate) requests: Option<u64>,
    /// Bytes.
    pub(crate) memory: Option<u64>,
}

impl RecycleLimits {
    /// Returns the limits of one process. `generation`: its number among those of the replica, starting with one.
    ///
    /// All replicas of a stage process about the same number of requests. Their first processes have different limits,
    /// between half of `max_requests` and all of it, so that they are not replaced at the same time.
    pub(crate) fn of(stage: &StageSpec, replica: ReplicaId, generation: Generation) -> Self {
        let replicas = u64::from(stage.replicas.max(1));
        let position = u64::from(replica.0.saturating_sub(1)) % replicas;
        let requests = stage.max_requests.map(u64::from).map(|limit| match generation.0 {
            1 => limit - limit * position / (2 * replicas),
            _ => limit,
        });
        Self {
            requests,
            memory: stage.max_memory,
        }
    }

    pub(crate) fn are_set(self) -> bool {
        self.requests.is_some() || self.memory.is_some()
    }

    /// Returns a description of the limit that a process has reached. `responses`: number of requests that it has responded
    /// to.
    pub(crate) fn reached(self, responses: u64, memory_bytes: Option<u64>) -> Option<String> {
        if let Some(limit) = self.requests.filter(|&limit| responses >= limit) {
            return Some(format!(
                "it has processed {responses} requests, with a limit of {limit}"
            ));
        }
        let (used, limit) = memory_bytes.zip(self.memory)?;
        let mib = |bytes: u64| bytes >> 20;
        (used > limit).then(|| {
            format!(
                "it uses {} MiB, with a max_memory of {} MiB",
                mib(used),
                mib(limit)
            )
        })
    }
}

/// Returns the time that a process gets to finish its requests before it is replaced.
///
/// `of_replica` and `of_agent`: drain timeouts with and without regard to the pipeline.
pub(crate) fn drain_timeout(stage: &StageSpec, of_replica: Duration, of_agent: Duration) -> Duration {
    let short = of_agent.max(stage.timeout);
    match (stage.max_concurrency, stage.replicas) {
        (None, _) => short,
        // The successor starts afterwards, so one long stream would block the whole stage.
        (Some(_), 1) => short.min(of_replica),
        (Some(_), _) => of_replica,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_processes_have_different_limits() {
        let stage = StageSpec {
            replicas: 4,
            max_requests: Some(800),
            ..StageSpec::new("a", "m", "A")
        };
        let requests = |generation| {
            let of = |replica| RecycleLimits::of(&stage, ReplicaId(replica), Generation(generation)).requests;
            [1, 2, 3, 4].map(|replica| of(replica).unwrap())
        };
        assert_eq!(requests(1), [800, 700, 600, 500]);
        assert_eq!(requests(2), [800; 4]);
        let one = StageSpec {
            max_requests: Some(1),
            ..stage
        };
        let limits = RecycleLimits::of(&one, ReplicaId(4), Generation(1));
        assert_eq!(
            limits.requests,
            Some(1),
            "each process handles at least one request"
        );
    }

    #[test]
    fn a_process_is_replaced_when_it_reaches_one_of_its_limits() {
        let limits = RecycleLimits {
            requests: Some(10),
            memory: Some(1 << 30),
        };
        assert_eq!(limits.reached(9, Some(1 << 30)), None);
        assert_eq!(limits.reached(9, None), None);
        assert!(
            limits
                .reached(10, None)
                .is_some_and(|reason| reason.contains("10 requests"))
        );
        assert!(
            limits
                .reached(0, Some(3 << 30))
                .is_some_and(|reason| reason.contains("3072 MiB"))
        );
        let none = RecycleLimits {
            requests: None,
            memory: None,
        };
        assert_eq!(none.reached(1 << 40, Some(1 << 50)), None);
    }

    #[test]
    fn streams_get_the_drain_timeout_if_another_replica_can_serve() {
        let seconds = Duration::from_secs;
        for (max_concurrency, replicas, timeout, expected) in [
            (Some(8), 2, 3, 300),
            (Some(8), 2, 600, 300),
            (Some(8), 1, 3, 30),
            (Some(8), 1, 600, 300),
            (None, 2, 3, 30),
        ] {
            let stage = StageSpec {
                max_concurrency,
                replicas,
                timeout: seconds(timeout),
                ..StageSpec::new("a", "m", "A")
            };
            assert_eq!(
                drain_timeout(&stage, seconds(300), seconds(30)),
                seconds(expected),
                "{stage:?}"
            );
        }
    }
}
