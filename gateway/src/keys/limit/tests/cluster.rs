//! Runs one key at several gateways in virtual time, with the grants of the leader.

use mosec_types::key_use::grant;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::*;

/// The time of a request, and between the reports while requests wait.
const STEP: Duration = Duration::from_millis(20);
const STEPS_PER_REPORT: usize = 50;

struct Cluster {
    share: Share,
    gateways: Vec<Usage>,
    /// The latest report of each gateway, as the leader has it.
    reports: Vec<Option<KeyUse>>,
    steps: usize,
}

impl Cluster {
    fn new(rate: &str, gateways: u32) -> Self {
        Self {
            share: share(Some(rate), 0, gateways),
            gateways: (0..gateways).map(|_| Usage::default()).collect(),
            reports: vec![None; gateways as usize],
            steps: 0,
        }
    }

    fn now(&self) -> Duration {
        STEP * self.steps as u32
    }

    fn step(&mut self) {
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
        let use_of_rate = |it: &Option<KeyUse>| it.map_or(LimitUse::unused(count), |it| it.limits.rate);
        let equal = equal_share(count);
        let rate = grant(use_of_rate(&own), others.iter().map(use_of_rate), equal);
        match &mut self.reports[index] {
            Some(own) => own.limits.rate.held = own.limits.rate.held.max(rate),
            None if rate == equal => return,
            None => {}
        }
        let granted = KeyShare {
            limits: Limits {
                rate,
                parallel: equal,
            },
            unregained_elsewhere: others.iter().flatten().map(|it| it.unregained).sum(),
        };
        self.gateways[index].set_grants(&self.share, granted, now, now);
    }

    fn request(&mut self, gateway: usize) -> Result<(), Exceeded> {
        let arrived = self.now();
        loop {
            let now = self.now();
            let usage = &mut self.gateways[gateway];
            let admission = usage.admit(&self.share, arrived, now);
            usage.waiting = matches!(admission, Admission::Waits { .. }).into();
            self.step();
            if let Admission::Decided(result) = admission {
                return result;
            }
        }
    }

    fn wait_until(&mut self, end: Duration) {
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
        let times = (1..).map(|number| whole_interval(rate) * number * 10 / 9);
        let requests = times.take_while(|&it| it < length);
        for (time, gateway) in requests.zip(choice.gateways(cluster.share.gateways)) {
            cluster.wait_until(time);
            assert_eq!(cluster.request(gateway), Ok(()), "at {time:?}");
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
            if let Err(Exceeded::Rate { retry_after }) = result {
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
            // Each gateway accepts one request at once, so the client can use such a rate again before the next report.
            _ if rate.requests().get() <= 2 => assert!(2 * repeated <= rejected, "{repeated} of {rejected}"),
            _ => assert!(25 * repeated <= rejected, "{repeated} of {rejected}"),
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
