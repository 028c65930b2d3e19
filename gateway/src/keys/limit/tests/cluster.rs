//! Runs one key at several gateways in virtual time, with the grants of the leader.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// The time of a request, and between the reports while requests wait.
const STEP: Duration = Duration::from_millis(20);
const STEPS_PER_REPORT: usize = 50;

pub(super) struct Cluster {
    pub(super) share: Share,
    pub(super) gateways: Vec<LocalKeyUse>,
    /// The latest report of each gateway, as the leader has it.
    reports: Vec<Option<KeyUse>>,
    steps: usize,
}

impl Cluster {
    pub(super) fn new(rate: &str, gateways: u32) -> Self {
        Self {
            share: share(Some(rate), 0, gateways),
            gateways: (0..gateways).map(|_| LocalKeyUse::default()).collect(),
            reports: vec![None; gateways as usize],
            steps: 0,
        }
    }

    pub(super) fn now(&self) -> Duration {
        STEP * self.steps as u32
    }

    pub(super) fn step(&mut self) {
        self.steps += 1;
        let is_urgent = self.gateways.iter().any(|it| it.is_short(self.now()));
        for index in 0..self.gateways.len() {
            if is_urgent {
                self.gateways[index].forget_earlier_needs();
            }
            if is_urgent || (self.steps + 17 * index).is_multiple_of(STEPS_PER_REPORT) {
                self.report(index);
            }
        }
    }

    fn report(&mut self, index: usize) {
        let (now, count) = (self.now(), self.share.gateways);
        let own = self.gateways[index].sample(&self.share, now);
        self.reports[index] = own;
        let others = [&self.reports[..index], &self.reports[index + 1..]].concat();
        let unused = KeyUse::unused(count);
        let others = others.into_iter().map(|it| it.unwrap_or(unused));
        let granted = own.unwrap_or(unused).share(others, count);
        match &mut self.reports[index] {
            Some(own) => own.hold(granted.limits),
            None if granted.limits == Limits::both(equal_share(count)) => return,
            None => {}
        }
        self.gateways[index].set_grants(&self.share, granted, now, now);
    }

    pub(super) fn request(&mut self, gateway: usize) -> Result<(), ExceededKeyLimit> {
        let arrived = self.now();
        loop {
            let now = self.now();
            let usage = &mut self.gateways[gateway];
            let admission = usage.admit(&self.share, arrived, now);
            usage.waiting = matches!(admission, KeyAdmission::Waits { .. }).into();
            self.step();
            if let KeyAdmission::Decided(result) = admission {
                return result;
            }
        }
    }

    pub(super) fn wait_until(&mut self, end: Duration) {
        while self.now() < end {
            self.step();
        }
    }
}

/// How a client chooses its gateway.
#[derive(Debug, Clone, Copy)]
enum Choice {
    Same,
    InTurn,
    Random,
    /// It keeps a connection for some requests.
    Sometimes,
}

impl Choice {
    /// Returns the gateways of its requests.
    fn gateways(self, count: u32) -> impl Iterator<Item = usize> {
        let (count, mut rng) = (count as usize, StdRng::seed_from_u64(1));
        std::iter::successors(Some(0), move |&last| {
            Some(match self {
                Self::InTurn => (last + 1) % count,
                Self::Random => rng.random_range(0..count),
                Self::Sometimes if rng.random_bool(0.1) => rng.random_range(0..count),
                Self::Same | Self::Sometimes => last,
            })
        })
    }
}

/// Calls `check` with each kind of cluster and client, the rate, and the length of the run.
fn for_all_clients(check: impl Fn(Cluster, Choice, Rate, Duration)) {
    for text in [
        "1/s", "2/s", "5/s", "1/min", "2/min", "5/min", "12/min", "100/min",
    ] {
        for gateways in [2, 3, 5] {
            for choice in [Choice::Same, Choice::InTurn, Choice::Random, Choice::Sometimes] {
                println!("{text} at {gateways} gateways, {choice:?}");
                let rate: Rate = text.parse().unwrap();
                let length = (12 * rate.period()).max(100 * SECOND);
                check(Cluster::new(text, gateways), choice, rate, length);
            }
        }
    }
}

#[test]
fn a_client_at_nine_tenths_of_the_rate_is_accepted_at_any_gateway() {
    for_all_clients(|mut cluster, choice, rate, length| {
        let times = (1..).map(|number| interval(rate) * number * 10 / 9);
        let requests = times.take_while(|&it| it < length);
        for (time, gateway) in requests.zip(choice.gateways(cluster.share.gateways)) {
            cluster.wait_until(time);
            assert_eq!(cluster.request(gateway), Ok(()), "at {time:?}");
        }
    });
}

#[test]
fn many_clients_within_the_rate_rarely_wait_for_a_share() {
    for text in ["50/s", "500/s", "600/min", "6000/min"] {
        for choices in [&[0, 1, 2][..], &[0, 0, 0, 0, 0, 0, 0, 0, 1, 2]] {
            let (mut cluster, mut rng) = (Cluster::new(text, 3), StdRng::seed_from_u64(1));
            let mean_pause = interval(cluster.share.rate.unwrap()) * 5 / 4;
            let (mut next, mut waiting) = (Duration::ZERO, Vec::new());
            let (mut requests, mut delayed) = (0, 0);
            while cluster.now() < 120 * SECOND {
                let now = cluster.now();
                while next <= now {
                    waiting.push((choices[rng.random_range(0..choices.len())], now));
                    next += mean_pause.mul_f64(-rng.random::<f64>().ln());
                }
                cluster.gateways.iter_mut().for_each(|it| it.waiting = 0);
                waiting.retain(|&(gateway, arrived)| {
                    let usage = &mut cluster.gateways[gateway];
                    let KeyAdmission::Decided(result) = usage.admit(&cluster.share, arrived, now) else {
                        usage.waiting += 1;
                        return true;
                    };
                    assert_eq!(result, Ok(()), "{text}, {choices:?}");
                    requests += 1;
                    delayed += u32::from(arrived < now);
                    false
                });
                cluster.step();
            }
            assert!(
                50 * delayed < requests,
                "{text}, {choices:?}: {delayed} of {requests}"
            );
        }
    }
}

#[test]
fn bursts_that_one_bucket_would_allow_are_accepted_at_any_gateway() {
    for_all_clients(|mut cluster, choice, rate, length| {
        let mut rng = StdRng::seed_from_u64(1);
        let mut gateways = choice.gateways(cluster.share.gateways);
        let size = rate.requests().get();
        while cluster.now() < length {
            let burst = [1, size, rng.random_range(1..=size)][rng.random_range(0..3)];
            let gateway = gateways.next().unwrap();
            for number in 0..burst {
                assert_eq!(cluster.request(gateway), Ok(()), "{number} of {burst}");
            }
            let lost = if rate.period() > SECOND {
                MOVING_TIME
            } else {
                interval(rate) * burst / 9
            };
            cluster.wait_until(cluster.now() + interval(rate) * burst + lost);
        }
    });
}

#[test]
fn a_client_that_waits_as_it_is_told_is_then_accepted_and_gets_its_rate() {
    for_all_clients(|mut cluster, choice, rate, length| {
        let mut gateways = choice.gateways(cluster.share.gateways);
        let mut results = Vec::new();
        while cluster.now() < length {
            let result = cluster.request(gateways.next().unwrap());
            if let Err(ExceededKeyLimit::Rate { retry_after }) = result {
                // The header has whole seconds.
                cluster.wait_until(cluster.now() + SECOND.mul_f64(retry_after.as_secs_f64().ceil()));
            }
            results.push(result.is_ok());
        }
        let accepted = results.iter().filter(|&&is_accepted| is_accepted).count() as u32;
        let rejected = results.len() - accepted as usize;
        let repeated = results.windows(2).filter(|pair| pair == &[false; 2]).count();
        match choice {
            Choice::Same => assert_eq!(repeated, 0),
            // The key may have been used at another gateway since the last reports.
            _ => assert!(10 * repeated <= rejected, "{repeated} of {rejected}"),
        }
        let periods = cluster.now().div_duration_f64(rate.period());
        let allowed = periods * f64::from(rate.requests().get());
        // With a period of one second, the rounding of the header costs some of the rate.
        let least = if rate.period() > SECOND { 0.97 } else { 0.75 };
        assert!(f64::from(accepted) > least * allowed, "{accepted} of {allowed}");
        let bursts = rate.requests().get() + cluster.share.gateways - 1;
        assert!(
            f64::from(accepted) <= allowed + f64::from(bursts),
            "{accepted} of {allowed}"
        );
    });
}

#[test]
fn a_client_without_pauses_is_rejected_and_not_slowed_down_to_the_rate() {
    let check = |mut cluster: Cluster, choice: Choice| {
        let mut gateways = choice.gateways(cluster.share.gateways);
        let (mut requests, mut rejected) = (0, 0);
        while cluster.now() < 60 * SECOND {
            requests += 1;
            rejected += u32::from(cluster.request(gateways.next().unwrap()).is_err());
        }
        // A client that changes its gateway each time waits for a share before most rejections, so it sends fewer requests.
        assert!(rejected > requests / 3, "{rejected} of {requests}");
    };
    for_all_clients(|cluster, choice, _, _| check(cluster, choice));
    for count in 1..=20 {
        for gateways in [2, 3, 5] {
            println!("{count}/s at {gateways} gateways");
            check(Cluster::new(&format!("{count}/s"), gateways), Choice::Same);
        }
    }
}
