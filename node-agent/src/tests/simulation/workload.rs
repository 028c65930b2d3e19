//! Random requests, and their latencies in one ideal queue.

use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::cluster::{MAX_WAIT, Shape};

/// Mean time of a batch. All times are in milliseconds.
pub(super) const BATCH_TIME: u64 = 400;

pub(super) struct Workload {
    /// The time and the sender of each request, oldest first.
    pub(super) arrivals: Vec<(u64, usize)>,
    /// Without batches, the time of each request. Otherwise, that of each batch in the order of their starts.
    pub(super) times: Vec<u64>,
    /// The API key of each request. Empty if they have none.
    pub(super) keys: Vec<&'static str>,
}

impl Workload {
    /// `load`: the rate as a share of replicas × batch ÷ time. `is_varying`: whether the times of batches are random.
    pub(super) fn new(
        shape: &Shape,
        load: f64,
        seconds: u64,
        is_varying: bool,
        random: &mut SmallRng,
    ) -> Self {
        let pause = BATCH_TIME as f64 / (load * (shape.replicas() * shape.batch_size) as f64);
        let senders = shape.senders.iter().enumerate();
        let senders = Vec::from_iter(senders.flat_map(|(index, it)| std::iter::repeat_n(index, it.weight)));
        let (mut arrivals, mut times, mut now) = (Vec::new(), Vec::new(), 0.0);
        while now < (seconds * 1000) as f64 {
            arrivals.push((now as u64, senders[random.random_range(0..senders.len())]));
            let factor = if is_varying { exponential(random) } else { 1.0 };
            times.push((BATCH_TIME as f64 * factor).ceil() as u64);
            now += pause * exponential(random);
        }
        Self {
            arrivals,
            times,
            keys: Vec::new(),
        }
    }

    /// Returns the latencies if all requests wait in one queue, and reach any replica without a delay.
    pub(super) fn ideal_latencies(&self, shape: &Shape) -> Vec<u64> {
        let (mut free_at, mut latencies) = (vec![0; shape.replicas()], Vec::new());
        let mut waiting = &self.arrivals[..];
        for time in &self.times {
            let Some(&(oldest, _)) = waiting.first() else {
                break;
            };
            let full = waiting.get(shape.batch_size - 1).map_or(u64::MAX, |it| it.0);
            let replica = free_at.iter_mut().min().unwrap();
            let start = full.min(oldest + MAX_WAIT).max(*replica);
            let size = waiting.partition_point(|it| it.0 <= start).min(shape.batch_size);
            *replica = start + time;
            latencies.extend(waiting[..size].iter().map(|it| *replica - it.0));
            waiting = &waiting[size..];
        }
        latencies
    }
}

fn exponential(random: &mut SmallRng) -> f64 {
    -(1.0 - random.random::<f64>()).ln()
}
