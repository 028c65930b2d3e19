use futures_util::FutureExt as _;
use mosec_types::topology::Deployment;
use mosec_types::{PipelineSpec, Revision, StageSpec};
use tokio::sync::oneshot::error::TryRecvError;

use super::*;

/// Returns a topology with a serving revision of `p`, and perhaps the phase and weight of an update.
fn topology(activity: Activity, update: Option<(Phase, u32)>) -> Topology {
    let mut spec = PipelineSpec::new(
        "p".parse().unwrap(),
        Default::default(),
        vec![StageSpec::new("s", "m", "C")],
    );
    let update = update.map(|(phase, weight)| Deployment {
        weight,
        ..Deployment::new(Revision(2), spec.clone().into(), phase, vec![])
    });
    spec.idle_timeout = Some(Duration::from_secs(60));
    let serving = Deployment {
        activity,
        ..Deployment::new(Revision(1), spec.into(), Phase::Serving, vec![])
    };
    Topology {
        deployments: [serving].into_iter().chain(update).collect(),
        ..Topology::default()
    }
}

fn stopped() -> (Gates, Arc<Gate>) {
    let gates = Gates::new(&MetricsRegistry::default()).unwrap();
    gates.apply(&topology(Activity::Stopped, None));
    let gate = gates.get(&"p".parse().unwrap()).unwrap();
    (gates, gate)
}

#[test]
fn the_next_topology_decides_about_a_held_request() {
    for (next, expected) in [
        (topology(Activity::Starting, None), Err(TryRecvError::Empty)),
        (topology(Activity::Active, None), Ok(())),
        (topology(Activity::Failed, None), Err(TryRecvError::Closed)),
        (
            topology(Activity::Failed, Some((Phase::Starting, 0))),
            Err(TryRecvError::Empty),
        ),
        (topology(Activity::Stopped, Some((Phase::Rolling, 100))), Ok(())),
        (Topology::default(), Ok(())),
    ] {
        let (gates, gate) = stopped();
        let mut ticket = gate.hold(1, Instant::now(), Duration::ZERO).unwrap();
        gates.apply(&next);
        assert_eq!(ticket.started.try_recv().map(drop), expected, "{next:?}");
    }
}

#[test]
fn a_request_is_counted_without_a_gap_until_it_ends_or_its_client_leaves() {
    let (gates, gate) = stopped();
    let counts = || gate.usage(Instant::now()).map(|used| (used.held, used.open));
    let is_report_due = || gates.report_due.notified().now_or_never().is_some();
    assert_eq!((counts(), is_report_due()), (None, false));
    let [first, second, third] = [(); 3].map(|()| gate.hold(2, Instant::now(), Duration::ZERO));
    assert_eq!(
        (counts(), is_report_due(), third.is_none()),
        (Some((2, 0)), true, true)
    );
    drop(first);
    gates.apply(&topology(Activity::Active, None));
    gates.apply(&topology(Activity::Stopping, None));
    assert_eq!((counts(), is_report_due()), (Some((0, 1)), true));
    drop(second);
    assert_eq!(
        (counts(), is_report_due(), gate.held_gauge.get()),
        (Some((0, 0)), true, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn each_contact_delays_the_loss_of_the_leader() {
    let ((gates, _), start) = (stopped(), Instant::now());
    tokio::join!(gates.leader_lost(), async {
        tokio::time::sleep(Duration::from_secs(10)).await;
        gates.record_leader_contact();
    });
    assert_eq!(start.elapsed().as_secs(), 25);
}

#[tokio::test(start_paused = true)]
async fn timeouts_begin_after_the_backlog_until_no_request_is_open() {
    let (now, seconds) = (Instant::now(), Duration::from_secs);
    for (held, expected) in [(1, 0), (5, 12), (50, 60)] {
        let (gates, gate) = stopped();
        let tickets = Vec::from_iter((0..held).map(|_| gate.hold(held, now + seconds(60), seconds(3))));
        gates.apply(&topology(Activity::Active, None));
        let of_new_request = || gate.pass_if(|_| true).unwrap().backlog_end();
        assert_eq!(of_new_request(), Some(now + seconds(expected)));
        assert_eq!(gates.remaining_wait(), seconds(expected));
        drop(tickets);
        assert_eq!(of_new_request(), None);
    }
}
