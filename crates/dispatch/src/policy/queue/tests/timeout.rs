//! The requests that `queue_timeout` rejects.

use super::*;

const TIMEOUT: Duration = Duration::from_millis(250);
const STEP: Duration = Duration::from_millis(1);

fn timeout() -> QueueTimeout {
    let mut spec = crate::dispatcher::tests::spec(1, &[], &[&[0]]);
    spec.stages[0].queue_timeout = Some(TIMEOUT);
    QueueTimeout::of(&spec.stages[0]).unwrap()
}

fn key(name: &str) -> QueueClass {
    QueueClass::client(Some(name))
}

impl Bench {
    fn with_timeout() -> Self {
        Self {
            queue: Queue::default().with_timeout(Some(timeout())),
            ..Self::new()
        }
    }

    fn push_now(&mut self, id: u64, class: QueueClass) {
        let mut request = self.request(id, class);
        request.arrived = self.now;
        self.queue.push(request, self.now);
    }

    /// Returns the IDs of the requests that are rejected if all have waited for the timeout.
    fn reject_all(&mut self) -> Vec<u64> {
        let rejected = self.queue.remove_overdue(|_| TIMEOUT);
        rejected.iter().map(|request| request.id.0).collect()
    }
}

#[test]
fn jobs_and_requests_that_were_held_keep_waiting() {
    let mut bench = Bench::with_timeout();
    let held = QueueClass {
        was_held: true,
        ..QueueClass::default()
    };
    bench.push([1], held);
    bench.push([2], held.of_call(StageIndex(0), bench.now, false));
    bench.push([3], QueueClass::JOB);
    bench.push([4], QueueClass::default());
    assert_eq!(bench.reject_all(), [4]);
}

#[test]
fn the_calls_of_a_request_are_rejected_together_or_not_at_all() {
    let mut bench = Bench::with_timeout();
    bench.call(1, 3);
    bench.call(2, 3);
    assert_eq!(bench.take(1), [1]);
    bench.push([3], QueueClass::default().of_call(StageIndex(0), bench.now, true));
    assert_eq!(bench.reject_all(), [2, 2, 2]);
}

#[test]
fn a_flood_of_any_size_does_not_get_another_key_rejected() {
    const FLOOD: u64 = 0;
    const OTHER: u64 = 1;
    // In steps. The stage serves 30 requests per second.
    const SERVICE_TIME: u64 = 33;
    for flood_interval in [3, 11, 24, 30] {
        let mut bench = Bench::with_timeout();
        let mut rejected = [0; 2];
        for step in 0..10_000 {
            bench.now += STEP;
            if step % flood_interval == 0 {
                bench.push_now(FLOOD, key("flood"));
            }
            if step % 200 == 0 {
                bench.push_now(OTHER, key("other"));
            }
            if step % SERVICE_TIME == 0 {
                let now = bench.now;
                for request in bench.queue.remove_overdue(|request| now - request.arrived) {
                    rejected[request.id.0 as usize] += 1;
                }
                bench.take(1);
            }
        }
        assert!(
            rejected[0] > 0 && rejected[1] == 0,
            "{flood_interval}: {rejected:?}"
        );
        assert!(bench.queue.has_flood(bench.now));
    }
}

#[test]
fn an_upstream_asks_for_turns_before_its_first_rejection() {
    let mut bench = Bench::with_timeout();
    bench.push(0..10, key("flood"));
    assert!(!bench.queue.has_flood(bench.now));
    for _ in 0..3 {
        bench.now += TIMEOUT / 5;
        bench.take(1);
    }
    assert!(bench.queue.has_flood(bench.now));
}

#[test]
fn a_worker_keeps_the_requests_of_small_keys_and_begun_callers() {
    let mut bench = Bench::new();
    let follow_up = key("flood").of_call(StageIndex(0), bench.now, true);
    let classes = [
        [key("flood"); 7].as_slice(),
        &[key("busy"); 4],
        &[key("small"), follow_up],
    ]
    .concat();
    let requests = Vec::from_iter(classes.iter().map(|&class| bench.request(0, class)));
    let rejects = timeout().rejects_among(classes);
    assert!(!requests.iter().any(|request| rejects(request, TIMEOUT - STEP)));
    let rejected = Vec::from_iter(requests.iter().map(|request| rejects(request, TIMEOUT)));
    assert_eq!(rejected, [[true; 11].as_slice(), &[false; 2]].concat());
}
