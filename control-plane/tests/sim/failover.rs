//! Measures the time without writes after a leader is killed.

use std::time::{Duration, Instant};

use mosec_api::proto;
use mosec_tests::{Cluster, Options};

use crate::report;

/// Pause between attempts of the client that measures the time. Limits the precision.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout of an attempt, because a member may forward the request to the killed leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// `FAILOVERS` sets the number of leaders to kill.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: see tests/SUITES.md"]
async fn measure_failover() {
    let count = std::env::var("FAILOVERS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(50);
    let mut options = Options::only_members(3);
    options.proxies = true;
    let mut cluster = Cluster::start(options).await.unwrap();
    let mut times = Vec::new();
    for number in 0..count {
        let leader = cluster.wait_until_in_sync(0).await.unwrap();
        cluster.kill_member(leader).unwrap();
        times.push((time_until_write(&cluster, leader, number).await, leader));
        println!(
            "{number}: killed leader {leader}, writes succeeded after {:?}",
            times[times.len() - 1].0
        );
        cluster.start_member(leader).unwrap();
    }
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let text = format_report(&mut times, load.split(' ').next().unwrap_or("unknown"));
    println!("{text}");
    cluster.clean_up();
}

/// Returns the time until one of the remaining members commits a write.
async fn time_until_write(cluster: &Cluster, leader: u64, number: u64) -> Duration {
    let killed = Instant::now();
    let services: Vec<_> = (1..=3)
        .filter(|&member| member != leader)
        .map(|member| cluster.service(member).unwrap())
        .collect();
    loop {
        for service in &services {
            let request = proto::RegisterNodeRequest {
                id: format!("n{number}"),
                incarnation: 1,
                address: "host:7443".into(),
                labels: Default::default(),
                ..Default::default()
            };
            let result = tokio::time::timeout(ATTEMPT_TIMEOUT, service.clone().register_node(request)).await;
            if matches!(result, Ok(Ok(_))) {
                return killed.elapsed();
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Formats the report with a histogram, with one bar per quarter of a second.
fn format_report(times: &mut [(Duration, u64)], load: &str) -> String {
    times.sort();
    let quantile = |part: f64| {
        times[((times.len() - 1) as f64 * part).round() as usize]
            .0
            .as_secs_f64()
    };
    let mut text = format!(
        "# Write availability after the loss of a leader\n\n\
         Result of {}: {} leaders of a cluster with three members were killed with \
         SIGKILL. Default timeouts, all processes on one machine with {} cores, load average {load}.\n\n\
         Time until a write is acknowledged again: \
         median {:.2} s, 90th percentile {:.2} s, maximum {:.2} s.\n\n\
         | seconds | leaders |\n|---|---|\n",
        report::today(),
        times.len(),
        std::thread::available_parallelism().map_or(1, usize::from),
        quantile(0.5),
        quantile(0.9),
        quantile(1.0),
    );
    let bin = |time: Duration| time.as_millis() / 250;
    let (first, last) = (bin(times[0].0), bin(times[times.len() - 1].0));
    for number in first..=last {
        let count = times.iter().filter(|(time, _)| bin(*time) == number).count();
        let (from, to) = (number as f64 / 4.0, (number + 1) as f64 / 4.0);
        text += &format!("| {from:.2} to {to:.2} | {count} {} |\n", "#".repeat(count));
    }
    text
}
