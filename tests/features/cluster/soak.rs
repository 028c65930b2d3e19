//! Sends random requests while workers and an agent are killed and the pipelines are updated. Checks each byte of the
//! responses, and that gateways and agents release their resources afterwards.
//!
//! `MOSEC_SOAK_SECONDS=600` runs this test for ten minutes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use mosec_tests::{
    Client, Cluster, Daemon, Options, Report, Response, Worker, descendants, eventually, metrics_address,
    open_files, private_memory, process_exists, services,
};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;

/// Duration of the load while processes are killed. `MOSEC_SOAK_SECONDS` overrides it.
const SECONDS: u64 = 30;
/// Duration of the load before resources are measured for the first time.
const WARM_UP: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(60);
/// Number of clients that send requests at the same time. Low enough for a machine with two processors.
const CLIENTS: usize = 8;
const MIN_PAYLOAD_BYTES: usize = 10;
const MAX_PAYLOAD_BYTES: usize = 20 << 20;

/// The pipelines' stages. Each has one replica on each agent.
const STAGES: [(&str, &str); 3] = [("echo", "first"), ("echo", "second"), ("stream", "count")];

/// Errors of streams whose worker or agent was killed. Streams that have begun are not retried.
const STREAM_ERRORS: [&str; 2] = [
    "500: Internal Server Error: the worker process died while handling this request",
    "503: Service Unavailable: the replica was lost before it answered",
];

/// With huge pages, the first backlog of packets adds up to 100 MiB to a daemon, which would look like a leak.
const ALLOCATOR_SETTING: (&str, &str) = ("MIMALLOC_ALLOW_THP", "0");
/// The allocator keeps free memory between small blocks that are in use.
const MEMORY_TOLERANCE_BYTES: u64 = 64 << 20;
/// An agent opens two files each time its shared memory grows. This happens a few times, and the memory never shrinks.
const FILE_TOLERANCE: usize = 16;

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn responses_are_correct_and_resources_are_released() -> anyhow::Result<()> {
        let seconds = number_from_env("MOSEC_SOAK_SECONDS", SECONDS)?;
        let seed = number_from_env("MOSEC_SOAK_SEED", rand::random())?;
        let mut cluster = Cluster::start(Options {
            gateways: 2,
            agent_env: vec![ALLOCATOR_SETTING, ("MOSEC_ADMIN", "127.0.0.1:0")],
            gateway_env: vec![ALLOCATOR_SETTING],
            ..Options::one_member()
        })
        .await?;
        eprintln!("MOSEC_SOAK_SEED={seed}");
        deploy(&cluster, 0)?;
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut data = vec![0_u8; 2 * MAX_PAYLOAD_BYTES];
        rng.fill(&mut data[..]);
        let data = Bytes::from(data);

        let gateways = [cluster.client(0), cluster.client(1)];
        let report = send_requests(gateways, &data, rng.random(), Instant::now() + WARM_UP).await?;
        assert_eq!(report.error_count, 0, "streams broke, but no process was killed");
        wait_until_ready(&cluster).await?;
        let before = measure_usage(&cluster).await?;

        let gateways = [cluster.client(0), cluster.client(1)];
        let end = Instant::now() + Duration::from_secs(seconds);
        let (report, kills) = tokio::try_join!(
            send_requests(gateways, &data, rng.random(), end),
            inject_faults(&mut cluster, &mut rng, end),
        )?;
        eprintln!("{report}; {kills} processes were killed");
        // Each kill breaks at most one stream, because a worker sends one at a time. Other requests are retried.
        assert!(report.error_count <= kills, "too many streams broke");

        let after = wait_until_released(&cluster, &before).await?;
        eprintln!("before: {before:#?}\nafter: {after:#?}");
        cluster.clean_up();
        Ok(())
    }
}

fn number_from_env(name: &str, default: u64) -> anyhow::Result<u64> {
    match std::env::var(name) {
        Ok(text) => text.parse().with_context(|| format!("invalid {name}: {text}")),
        Err(_) => Ok(default),
    }
}

fn deploy(cluster: &Cluster, revision: u32) -> anyhow::Result<()> {
    let source = services().display().to_string();
    let echo = format!(
        "pipeline: echo
source: {source}
timeout: 40s
max_request_size: 21MiB
stages:
  - {{name: first, worker: \"echo:Echo\", replicas: 2, timeout: 40s, env: {{REVISION: {revision}}}}}
  - {{name: second, worker: \"echo:Echo\", replicas: 2, timeout: 40s, env: {{REVISION: {revision}}}}}
routes:
  - {{path: /echo, stages: [first, second]}}
"
    );
    let stream = format!(
        "pipeline: stream
source: {source}
timeout: 40s
stages:
  - {{name: count, worker: \"stream:Count\", replicas: 2, timeout: 40s, env: {{REVISION: {revision}}}}}
routes:
  - {{path: /stream, stages: [count]}}
"
    );
    cluster.deploy(&echo)?;
    cluster.deploy(&stream)
}

/// Repeats these steps until `end`: kills a worker, restarts an agent, and updates the pipelines. Returns the number of
/// killed workers and agents.
async fn inject_faults(cluster: &mut Cluster, rng: &mut SmallRng, end: Instant) -> anyhow::Result<u64> {
    let mut kills = 0;
    for step in 0.. {
        // Gateways may need a second to connect to an agent after its restart.
        tokio::time::sleep(Duration::from_millis(rng.random_range(1000..2000))).await;
        if Instant::now() >= end {
            break;
        }
        match step % 3 {
            0 => {
                let (pipeline, stage) = STAGES[rng.random_range(0..STAGES.len())];
                cluster.kill_worker(pipeline, stage)?;
                kills += 1;
            }
            1 => {
                // Agent `a` runs during the whole test, so that its leaks add up.
                cluster.restart_agent("b").await?;
                kills += 1;
            }
            _ => deploy(cluster, step)?,
        }
        wait_until_ready(cluster).await?;
    }
    Ok(kills)
}

async fn wait_until_ready(cluster: &Cluster) -> anyhow::Result<()> {
    // For a moment, the status still shows killed workers as ready.
    let is_ready = |worker: &Worker| worker.state == "ready" && worker.pid.is_some_and(process_exists);
    let status = cluster.wait_for_status("all replicas are ready", TIMEOUT, |status| {
        STAGES.iter().all(|(pipeline, stage)| {
            let workers = status.workers(pipeline, stage);
            workers.len() == 2 && workers.iter().all(is_ready)
        })
    });
    status.await.map(drop)
}

/// Runs all clients until `end`. The errors in the report are broken streams.
async fn send_requests(
    gateways: [Client; 2],
    data: &Bytes,
    seed: u64,
    end: Instant,
) -> anyhow::Result<Report> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut clients = JoinSet::new();
    for gateway in gateways.iter().cycle().take(CLIENTS) {
        let rng = SmallRng::seed_from_u64(rng.random());
        clients.spawn(run_client(gateway.clone(), data.clone(), rng, end));
    }
    let mut total = Report::default();
    while let Some(report) = clients.join_next().await {
        total.add(report??);
    }
    Ok(total)
}

async fn run_client(gateway: Client, data: Bytes, mut rng: SmallRng, end: Instant) -> anyhow::Result<Report> {
    /// Pause between requests, and between parts of a response that is read slowly.
    const PAUSE: Duration = Duration::from_millis(20);
    let mut report = Report::default();
    while Instant::now() < end {
        let payload = random_payload(&data, &mut rng);
        let started = Instant::now();
        let mut is_broken = false;
        match rng.random_range(0..10) {
            0 => disconnect(&gateway, &payload, &mut rng).await?,
            1 => {
                let response = gateway.post_slowly("/echo", payload.clone(), PAUSE).await?;
                check_echo(&payload, &response)?;
            }
            2 => is_broken = read_stream(&gateway, rng.random_range(1..100)).await?,
            _ => check_echo(&payload, &gateway.post("/echo", payload.clone()).await?)?,
        }
        report.latencies.push(started.elapsed());
        report.error_count += u64::from(is_broken);
        report.succeeded += u64::from(!is_broken);
        tokio::time::sleep(PAUSE).await;
    }
    Ok(report)
}

/// Returns a random part of `data`. Sizes are spread logarithmically, and large ones are rare.
fn random_payload(data: &Bytes, rng: &mut SmallRng) -> Bytes {
    let exponent = rng.random::<f64>().min(rng.random());
    let ratio = MAX_PAYLOAD_BYTES as f64 / MIN_PAYLOAD_BYTES as f64;
    let size = (MIN_PAYLOAD_BYTES as f64 * ratio.powf(exponent)) as usize;
    let start = rng.random_range(0..=data.len() - size);
    data.slice(start..start + size)
}

/// Checks that a response consists of the payload and the same revision from both stages.
fn check_echo(payload: &[u8], response: &Response) -> anyhow::Result<()> {
    let body = &response.body[..];
    let revisions = body.strip_prefix(payload).unwrap_or_default();
    let (first, second) = revisions.split_at(revisions.len() / 2);
    anyhow::ensure!(
        response.status == 200 && !first.is_empty() && first == second,
        "wrong response to {} bytes: status {}, {:?}, {} bytes, first difference at {:?}: {}",
        payload.len(),
        response.status,
        response.headers,
        body.len(),
        payload
            .iter()
            .zip(body)
            .position(|(sent, received)| sent != received),
        body[..body.len().min(200)].escape_ascii(),
    );
    Ok(())
}

/// Disconnects after half of the upload, or after all of it, usually before the response.
async fn disconnect(gateway: &Client, payload: &[u8], rng: &mut SmallRng) -> anyhow::Result<()> {
    let sent_bytes = payload.len() / rng.random_range(1..=2);
    let connection = gateway.post_partially("/echo", payload, sent_bytes).await?;
    tokio::time::sleep(Duration::from_millis(rng.random_range(0..20))).await;
    drop(connection);
    Ok(())
}

/// Reads a stream and checks that no event is missing. Returns whether it broke because a process was killed.
async fn read_stream(gateway: &Client, count: usize) -> anyhow::Result<bool> {
    let request = format!("{{\"log\": \"/dev/null\", \"count\": {count}, \"pause\": 0.005}}");
    let mut stream = gateway.stream("/stream", request).await?;
    let mut events = Vec::new();
    while let Some(event) = stream.next().await? {
        events.push(event);
    }
    let error = events.pop_if(|event| STREAM_ERRORS.iter().any(|error| event.ends_with(*error)));
    let is_ordered = (0..)
        .zip(&events)
        .all(|(number, event)| *event == format!("data: {number}"));
    anyhow::ensure!(
        is_ordered && (error.is_some() || events.len() == count),
        "wrong stream of {count} events: {events:?}, {error:?}"
    );
    Ok(error.is_some())
}

/// Resources that a gateway or agent uses.
#[derive(Debug)]
struct Usage {
    /// Private memory, without shared memory.
    memory_bytes: u64,
    open_files: usize,
    child_processes: usize,
    /// Shared memory that payloads use. Gateways have none.
    payload_bytes: u64,
}

impl Usage {
    async fn measure(process: &Daemon) -> anyhow::Result<Self> {
        let pid = process.pid();
        let address = metrics_address(pid)?;
        let address = address.with_context(|| format!("{} provides no metrics", process.name))?;
        let metrics = Client::new(&address.to_string()).get("/metrics").await?.text();
        let payload_bytes = metrics
            .lines()
            .find_map(|line| line.strip_prefix("mosec_agent_arena_used_bytes "));
        Ok(Self {
            memory_bytes: private_memory(pid)?,
            open_files: open_files(pid)?,
            child_processes: descendants(pid).len(),
            payload_bytes: payload_bytes.map_or(Ok(0), str::parse::<u64>)?,
        })
    }

    fn is_released(&self, before: &Self) -> bool {
        self.memory_bytes <= before.memory_bytes + MEMORY_TOLERANCE_BYTES
            && self.open_files <= before.open_files + FILE_TOLERANCE
            && self.child_processes <= before.child_processes
            && self.payload_bytes == 0
    }
}

/// Returns the resources of each gateway and agent by its name.
async fn measure_usage(cluster: &Cluster) -> anyhow::Result<BTreeMap<String, Usage>> {
    let mut usage = BTreeMap::new();
    for process in cluster.gateways.iter().chain(cluster.agents.values()) {
        usage.insert(process.name.clone(), Usage::measure(process).await?);
    }
    Ok(usage)
}

/// Waits until no gateway or agent uses more resources than before the faults. Returns their resources.
async fn wait_until_released(
    cluster: &Cluster,
    before: &BTreeMap<String, Usage>,
) -> anyhow::Result<BTreeMap<String, Usage>> {
    let released = eventually("all resources are released", TIMEOUT, || async {
        let after = measure_usage(cluster).await.ok()?;
        let is_released = after.iter().all(|(name, usage)| usage.is_released(&before[name]));
        is_released.then_some(after)
    });
    match released.await {
        Ok(after) => Ok(after),
        Err(error) => {
            let after = measure_usage(cluster).await;
            Err(error.context(format!("before: {before:#?}\nafter: {after:#?}")))
        }
    }
}
