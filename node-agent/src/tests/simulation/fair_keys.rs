//! Two API keys at 16 places, behind one gateway or two (ADR 109).

use super::*;

const PLACES: usize = 16;
/// The backlog of the key `bulk` lasts for longer than this number of milliseconds.
const BUSY_UNTIL: u64 = 9000;

/// A request: its arrival, its gateway, its key and its duration.
type Planned = (u64, usize, &'static str, u64);

/// The gateways that get the requests of each key.
#[derive(Debug, Clone, Copy)]
struct Gateways {
    bulk: &'static [usize],
    chat: &'static [usize],
}

impl Gateways {
    const fn new(bulk: &'static [usize], chat: &'static [usize]) -> Self {
        Self { bulk, chat }
    }
}

const ONE: Gateways = Gateways::new(&[0], &[0]);
const ONE_EACH: Gateways = Gateways::new(&[0], &[1]);
const BOTH: Gateways = Gateways::new(&[0, 1], &[0, 1]);
const BULK_AT_BOTH: Gateways = Gateways::new(&[0, 1], &[1]);

/// Runs requests of `chat`, which take about 100 ms, beside a backlog that takes ten times as long. Returns each request with its start.
fn run_beside_backlog(
    gateways: Gateways,
    nodes: &[usize],
    has_fair_keys: bool,
    arrivals: impl Iterator<Item = u64>,
) -> Vec<(Planned, u64)> {
    let random = &mut SmallRng::seed_from_u64(109);
    let bulk = (0..10 * PLACES).zip(gateways.bulk.iter().cycle());
    let mut planned: Vec<Planned> =
        Vec::from_iter(bulk.map(|(_, &at)| (0, at, "bulk", random.random_range(500..1500))));
    let chat = arrivals.zip(gateways.chat.iter().cycle());
    planned.extend(chat.map(|(arrival, &at)| (arrival, at, "chat", random.random_range(50..150))));
    let workload = Workload {
        arrivals: planned.iter().map(|it| (it.0, it.1)).collect(),
        keys: planned.iter().map(|it| it.2).collect(),
        times: planned.iter().map(|it| it.3).collect(),
    };
    let count = 1 + planned.iter().map(|it| it.1).max().unwrap();
    let shape = Shape {
        has_fair_keys,
        ..shape(&[(Clients, &vec![1; count])], nodes, 1)
    };
    let Report { order, starts, .. } = run(&shape, &workload);
    order.into_iter().map(|id| planned[id]).zip(starts).collect()
}

/// Returns the share of the places that a key has used while both were busy.
fn share_of(key: &str, requests: &[(Planned, u64)]) -> f64 {
    let period = |time: u64| time.clamp(2000, BUSY_UNTIL);
    let own = requests.iter().filter(|(request, _)| request.2 == key);
    let used: u64 = own
        .map(|&(request, start)| period(start + request.3) - period(start))
        .sum();
    used as f64 / ((BUSY_UNTIL - period(0)) * PLACES as u64) as f64
}

#[test]
fn a_light_key_waits_a_tenth_of_the_time_and_the_places_stay_in_use() {
    for (gateways, nodes) in [
        (ONE, &[8, 8][..]),
        (ONE_EACH, &[8, 8]),
        (BOTH, &[16]),
        (BULK_AT_BOTH, &[1; 16]),
    ] {
        let [usual, fair] =
            [false, true].map(|is_on| run_beside_backlog(gateways, nodes, is_on, (1000..4000).step_by(500)));
        let waits = |requests: &[(Planned, u64)]| {
            let chat = requests.iter().filter(|(request, _)| request.2 == "chat");
            Vec::from_iter(chat.map(|(request, start)| start - request.0))
        };
        let used = share_of("bulk", &fair) + share_of("chat", &fair);
        let (usual, fair) = (waits(&usual), waits(&fair));
        println!("{gateways:?}: {usual:?} ms become {fair:?}, with {used:.3} of the places");
        assert!(fair.iter().zip(&usual).all(|(fair, usual)| 10 * fair <= *usual));
        assert!(used >= 0.95);
    }
}

#[test]
fn two_busy_keys_get_half_of_the_time_each() {
    for (gateways, nodes, expected) in [
        (ONE, &[8, 8][..], 0.5),
        (ONE_EACH, &[16], 0.5),
        (ONE_EACH, &[1; 16], 0.5),
        (BOTH, &[8, 8], 0.5),
        // A key counts once at each of its gateways.
        (BULK_AT_BOTH, &[8, 8], 0.33),
    ] {
        let requests = run_beside_backlog(gateways, nodes, true, (0..BUSY_UNTIL).step_by(10));
        let [bulk, chat] = ["bulk", "chat"].map(|key| share_of(key, &requests));
        println!("{gateways:?}: {bulk:.3} and {chat:.3} of the places");
        assert!((chat - expected).abs() < 0.1 && bulk + chat >= 0.95);
    }
}

#[test]
fn no_replica_is_idle_while_a_request_waits_in_random_clusters() {
    for seed in 0..8 {
        println!("seed {seed}");
        let random = &mut SmallRng::seed_from_u64(seed);
        let shape = Shape {
            has_fair_keys: true,
            ..random_shape(random)
        };
        let mut workload = Workload::new(&shape, 1.2, 3, true, random);
        let key = |_| ["a", "a", "a", "b", "c"][random.random_range(0..5)];
        workload.keys = workload.arrivals.iter().map(key).collect();
        run(&shape, &workload);
    }
}
