//! Simulates 50 gateways and 1,000 nodes in virtual time, with the policies of this crate.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::time::Duration;

use mosec_link::Window;
use mosec_types::spec::Batching;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;

use super::{TargetId, Targets};
use crate::policy::batch::{self, BatchDecision, BatchLimits, QueueView};
use crate::policy::credit;

const NODES: usize = 1000;
const SLOW_NODE: usize = 7;
const BATCH_SIZE: usize = 8;
const BATCH_TIME: Duration = Duration::from_millis(10);
/// Time from a gateway to a node, or back.
const LINK_TIME: Duration = Duration::from_micros(100);
/// Requests that arrive earlier do not count, because the gateways do not know yet which nodes are idle.
const WARM_UP: Duration = Duration::from_millis(100);
const END: Duration = Duration::from_millis(400);

#[derive(Clone, Copy, PartialEq)]
enum Choice {
    /// [`Targets::pick`]
    Real,
    RoundRobin,
}

/// Rate of requests at a certain time, as a fraction of what all nodes can process.
type LoadAt = fn(Duration) -> f64;

fn steady(_: Duration) -> f64 {
    0.7
}

fn high(_: Duration) -> f64 {
    0.9
}

/// 0.7 on average. For 20 of 100 ms, there are slightly more requests than the nodes can process.
fn bursts(now: Duration) -> f64 {
    if now.as_millis() % 100 < 20 { 1.05 } else { 0.6125 }
}

/// Arrival times of requests that a gateway sends together.
type Group = Vec<Duration>;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// A client sends a request to a gateway.
    Request { gateway: usize },
    /// The batching policy of a gateway decides again.
    Timer { gateway: usize },
    /// A batch reaches a node.
    Batch {
        node: usize,
        gateway: usize,
        group: Group,
    },
    /// The worker of a node has finished its batch.
    Finished { node: usize },
    /// The responses of a group reach its gateway.
    Responses {
        gateway: usize,
        node: usize,
        requests: usize,
        is_idle: bool,
    },
}

struct Gateway {
    targets: Targets<()>,
    queue: VecDeque<Duration>,
    timer: Duration,
    /// The targets in the order of round robin, which differs between gateways.
    order: VecDeque<TargetId>,
}

/// A node with one worker. It merges groups that wait, as node agents do.
#[derive(Default)]
struct Node {
    queue: VecDeque<(usize, Group)>,
    running: Vec<(usize, Group)>,
}

#[derive(Debug)]
struct Report {
    p99: Duration,
    mean_batch_size: f64,
}

struct Simulation {
    choice: Choice,
    load: LoadAt,
    rng: StdRng,
    start: Instant,
    now: Duration,
    ids: Vec<TargetId>,
    gateways: Vec<Gateway>,
    nodes: Vec<Node>,
    events: BinaryHeap<Reverse<(Duration, u64, Event)>>,
    last_event: u64,
    latencies: Vec<Duration>,
    batch_sizes: Vec<usize>,
}

fn simulate(gateways: usize, choice: Choice, load: LoadAt) -> Report {
    let mut rng = StdRng::seed_from_u64(1);
    let window = Window {
        replicas: 1,
        limit: credit::depth(Some(BATCH_TIME)),
        offer: None,
        is_shared: false,
    };
    let ids: Vec<_> = (0..NODES as u64).map(TargetId).collect();
    let gateways = (0..gateways).map(|_| {
        let mut targets = Targets::default();
        ids.iter().for_each(|id| targets.set(*id, (), false, window));
        let mut order = ids.clone();
        order.shuffle(&mut rng);
        Gateway {
            targets,
            queue: VecDeque::new(),
            timer: Duration::ZERO,
            order: order.into(),
        }
    });
    let mut simulation = Simulation {
        choice,
        load,
        start: Instant::now(),
        now: Duration::ZERO,
        gateways: gateways.collect(),
        rng,
        ids,
        nodes: (0..NODES).map(|_| Node::default()).collect(),
        events: BinaryHeap::new(),
        last_event: 0,
        latencies: Vec::new(),
        batch_sizes: Vec::new(),
    };
    simulation.run();
    simulation.report()
}

impl Simulation {
    fn run(&mut self) {
        for gateway in 0..self.gateways.len() {
            self.add(self.now, Event::Request { gateway });
        }
        while let Some(Reverse((now, _, event))) = self.events.pop() {
            self.now = now;
            match event {
                Event::Request { gateway } => {
                    self.gateways[gateway].queue.push_back(now);
                    if now < END {
                        let pause = self.next_pause();
                        self.add(now + pause, Event::Request { gateway });
                    }
                    self.send_batches(gateway);
                }
                Event::Timer { gateway } => self.send_batches(gateway),
                Event::Batch { node, gateway, group } => {
                    self.nodes[node].queue.push_back((gateway, group));
                    if self.nodes[node].running.is_empty() {
                        self.start_worker(node);
                    }
                }
                Event::Finished { node } => self.finish(node),
                Event::Responses {
                    gateway,
                    node,
                    requests,
                    is_idle,
                } => {
                    let targets = &mut self.gateways[gateway].targets;
                    targets.finish_batch(self.ids[node], requests);
                    if is_idle {
                        targets.report_idle(self.ids[node]);
                    }
                    self.send_batches(gateway);
                }
            }
        }
    }

    fn add(&mut self, at: Duration, event: Event) {
        self.last_event += 1;
        self.events.push(Reverse((at, self.last_event, event)));
    }

    /// Returns the time until the next request of a gateway.
    fn next_pause(&mut self) -> Duration {
        let capacity = (NODES * BATCH_SIZE) as f64 / BATCH_TIME.as_secs_f64();
        let rate = (self.load)(self.now) * capacity / self.gateways.len() as f64;
        Duration::from_secs_f64(-(1.0 - self.rng.random::<f64>()).ln() / rate)
    }

    fn send_batches(&mut self, gateway: usize) {
        let limits = BatchLimits {
            max_requests: BATCH_SIZE,
            max_bytes: usize::MAX,
            max_wait: Duration::from_millis(2),
            batching: Batching::Window,
        };
        loop {
            let Gateway {
                targets,
                queue,
                timer,
                order,
            } = &mut self.gateways[gateway];
            let view = QueueView {
                requests: queue.len(),
                oldest_arrival: queue.front().map(|arrived| self.start + *arrived),
                ..QueueView::default()
            };
            match batch::decide(view, limits, targets.availability(), self.start + self.now) {
                BatchDecision::Send => {}
                BatchDecision::Wait => return,
                BatchDecision::WaitUntil(due) => {
                    let due = due - self.start;
                    if std::mem::replace(timer, due) != due {
                        self.add(due, Event::Timer { gateway });
                    }
                    return;
                }
            }
            let target = match self.choice {
                Choice::Real => targets.pick(self.rng.random()).unwrap(),
                Choice::RoundRobin => loop {
                    order.rotate_left(1);
                    if targets.load(order[0]).credits > 0 {
                        break order[0];
                    }
                },
            };
            let group: Group = queue.drain(..queue.len().min(BATCH_SIZE)).collect();
            targets.start_batch(target, group.len());
            let node = target.0 as usize;
            self.add(self.now + LINK_TIME, Event::Batch { node, gateway, group });
        }
    }

    /// Starts the next batch of a node, if requests wait.
    fn start_worker(&mut self, node: usize) {
        let Node { queue, running } = &mut self.nodes[node];
        let mut requests = 0;
        while let Some((_, next)) = queue.front() {
            requests += next.len();
            if !running.is_empty() && requests > BATCH_SIZE {
                break;
            }
            running.extend(queue.pop_front());
        }
        if !running.is_empty() {
            self.batch_sizes
                .push(running.iter().map(|(_, group)| group.len()).sum());
            let slowdown = if node == SLOW_NODE { 10.0 } else { 1.0 };
            let time = BATCH_TIME.mul_f64(self.rng.random_range(0.8..1.2) * slowdown);
            self.add(self.now + time, Event::Finished { node });
        }
    }

    fn finish(&mut self, node: usize) {
        let finished = std::mem::take(&mut self.nodes[node].running);
        self.start_worker(node);
        let received = self.now + LINK_TIME;
        // Only the first gateway is told that the worker is idle.
        let mut is_idle = self.nodes[node].running.is_empty();
        for (gateway, group) in finished {
            let counted = group.iter().filter(|arrived| **arrived >= WARM_UP);
            self.latencies.extend(counted.map(|arrived| received - *arrived));
            let responses = Event::Responses {
                gateway,
                node,
                requests: group.len(),
                is_idle: std::mem::take(&mut is_idle),
            };
            self.add(received, responses);
        }
    }

    fn report(mut self) -> Report {
        self.latencies.sort_unstable();
        Report {
            p99: self.latencies[self.latencies.len() * 99 / 100],
            mean_batch_size: self.batch_sizes.iter().sum::<usize>() as f64 / self.batch_sizes.len() as f64,
        }
    }
}

mod long {
    use super::*;

    #[test]
    fn many_gateways_use_idle_nodes_and_form_full_batches() {
        for (name, load) in [("steady", steady as LoadAt), ("high", high), ("bursts", bursts)] {
            let round_robin = simulate(50, Choice::RoundRobin, load);
            let real = simulate(50, Choice::Real, load);
            let alone = simulate(1, Choice::Real, load);
            println!("{name}: {real:?}, round robin {round_robin:?}, one gateway {alone:?}");
            assert!(
                real.p99 * 2 <= round_robin.p99,
                "{name}: {real:?}, round robin {round_robin:?}"
            );
            assert!(
                real.mean_batch_size >= alone.mean_batch_size * 0.9,
                "{name}: {real:?}, one gateway {alone:?}"
            );
        }
    }
}

#[test]
#[ignore = "measures the time of a choice"]
fn cost_of_a_choice() {
    for nodes in [10, 1_000, 100_000] {
        let mut targets = Targets::default();
        let window = Window {
            replicas: 2,
            limit: 4,
            offer: None,
            is_shared: false,
        };
        (0..nodes).for_each(|id| targets.set(TargetId(id), (), false, window));
        let mut rng = StdRng::seed_from_u64(1);
        let rounds = 1_000_000;
        let start = std::time::Instant::now();
        for _ in 0..rounds {
            let id = targets.pick(rng.random()).unwrap();
            targets.start_batch(id, 1);
            targets.finish_batch(id, 1);
            targets.report_idle(id);
        }
        println!("{nodes} nodes: {:?} per batch", start.elapsed() / rounds);
    }
}
