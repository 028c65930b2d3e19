//! Produces one history from a seed: simulates a control plane with clients and faults.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use mosec_control_plane::raft::MemberId;
use mosec_control_plane::{Config, RaftTiming};
use mosec_scheduler::state::Formats;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use crate::client::{Client, ClientErrors, Recorder, view_of};
use crate::disk::DiskError;
use crate::faults::{DiskLoss, FaultInjector, Faults};
use crate::member::Member;
use crate::net::{MessageCounts, Net, address};
use crate::spec::{Action, History, Outcome, Rollouts, verify};

/// Duration of client activity and faults.
const FAULT_PERIOD: Duration = Duration::from_secs(10);
/// Maximum time until the cluster works again after all faults have ended: twice the time for an election and
/// a snapshot.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);
/// Log entries between snapshots. Few enough that members also catch up through snapshots.
const SNAPSHOT_EVERY: u64 = 12;

/// Settings of a run, in addition to its seed.
#[derive(Debug, Clone, Copy, Default)]
pub struct Setup {
    pub members: u64,
    /// Deliberate errors of the clients.
    pub client_errors: ClientErrors,
    /// Deliberate error of the disks.
    pub disk_error: DiskError,
    /// How often members lose their disks.
    pub disk_loss: DiskLoss,
    /// Whether members are added and removed.
    pub change_members: bool,
    /// Heartbeat interval. `None` uses the default.
    pub heartbeat: Option<Duration>,
}

/// Results of a run.
pub struct RunResult {
    pub history: History,
    pub faults: Faults,
    pub messages: MessageCounts,
    /// The first error, if there was one.
    pub verdict: Result<(), String>,
}

/// Simulates the control plane of `seed` and checks its history.
pub fn run_history(seed: u64, setup: Setup) -> RunResult {
    in_virtual_time(simulate(seed, setup))
}

/// Runs `work` with a simulated clock that only advances while all tasks wait.
pub fn in_virtual_time<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(work)
}

/// Creates the members of a control plane without starting them.
pub fn create_members(rng: &mut StdRng, net: &Arc<Net>, setup: Setup) -> BTreeMap<MemberId, Member> {
    let addresses: BTreeMap<_, _> = (1..=setup.members).map(|id| (id, address(id))).collect();
    let mut members = BTreeMap::new();
    for &id in addresses.keys() {
        let mut config = Config {
            member: id,
            initial_members: addresses.clone(),
            ..base_config()
        };
        config.raft.heartbeat = setup.heartbeat.unwrap_or(config.raft.heartbeat);
        net.add_contact(id);
        members.insert(
            id,
            Member::new(config, net.clone(), rng.random(), setup.disk_error),
        );
    }
    members
}

fn base_config() -> Config {
    Config {
        raft: RaftTiming {
            snapshot_every: SNAPSHOT_EVERY,
            ..RaftTiming::default()
        },
        ..Config::single("sim")
    }
}

/// Creates another member without starting it.
pub fn create_member(
    id: MemberId,
    seed: u64,
    net: &Arc<Net>,
    seeds: impl Iterator<Item = MemberId>,
) -> Member {
    let config = Config {
        member: id,
        seeds: seeds.map(address).collect(),
        ..base_config()
    };
    Member::new(config, net.clone(), seed, DiskError::None)
}

async fn simulate(seed: u64, setup: Setup) -> RunResult {
    let mut rng = StdRng::seed_from_u64(seed);
    let net = Net::new(rng.random());
    let members = create_members(&mut rng, &net, setup);
    let recorder = Recorder::new();
    let mut injector = FaultInjector::new(
        members,
        net.clone(),
        StdRng::seed_from_u64(rng.random()),
        setup.disk_loss,
        setup.change_members,
    );
    let mut started = injector.start_all().await;
    // In most runs, clients start after the upgrade to the newest format and use secrets, restarts and rollbacks without a
    // canary phase. In the others, they start before the upgrade, and only use features of the first format.
    let skip_canary = rng.random_bool(0.75);
    if skip_canary && started.is_ok() {
        started = wait_for_newest_format(&net, &injector.members()).await;
    }
    let end = Instant::now() + FAULT_PERIOD;
    let incarnations = Arc::new(Mutex::new(0));
    let clients: Vec<_> = (1..=rng.random_range(3..=5))
        .map(|id| {
            let (net, recorder) = (net.clone(), recorder.clone());
            let mut client = Client::new(id, rng.random(), net, recorder, setup.client_errors);
            client.share_incarnations(&incarnations);
            client.skip_canary = skip_canary;
            client.uses_secret = skip_canary;
            tokio::spawn(client.make_calls(end))
        })
        .collect();
    let injected = injector.run(end).await;
    let mut verdict = started.and(injected).and(injector.heal().await);
    for client in clients {
        client.await.unwrap();
    }
    if verdict.is_ok() {
        let client = Client::new(
            0,
            rng.random(),
            net.clone(),
            recorder.clone(),
            ClientErrors::default(),
        );
        verdict = check_recovery(client, &net, &injector.members()).await;
    }
    let history = recorder.history();
    RunResult {
        verdict: verdict.and_then(|()| verify(&history, Rollouts::ByClients)),
        history,
        faults: injector.faults(),
        messages: net.counts(),
    }
}

/// Waits until at least one member has switched to the newest format.
async fn wait_for_newest_format(net: &Arc<Net>, members: &[MemberId]) -> Result<(), String> {
    let end = Instant::now() + RECOVERY_TIMEOUT;
    let newest = Formats::BUILD.max;
    let has_newest_format = |id: &MemberId| {
        let process = net.process(*id);
        process.is_some_and(|process| process.model.borrow().format == newest)
    };
    while !members.iter().any(has_newest_format) {
        if Instant::now() > end {
            return Err(format!(
                "no member used format {newest} within {RECOVERY_TIMEOUT:?} after the start"
            ));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Checks that the cluster recovers after all faults have ended: a write and a read succeed, and all members
/// reach the same state.
async fn check_recovery(mut client: Client, net: &Arc<Net>, members: &[MemberId]) -> Result<(), String> {
    let end = Instant::now() + RECOVERY_TIMEOUT;
    let mut node = 0;
    loop {
        node += 1;
        // Use a new name for each attempt, because clients do not repeat registrations.
        let action = Action::Register {
            node: format!("last-{node}"),
            incarnation: 1,
        };
        if client.call(action).await != Outcome::Unknown {
            break;
        }
        if Instant::now() > end {
            let members: Vec<_> = members
                .iter()
                .filter_map(|&id| Some(net.process(id)?.debug_state()))
                .collect();
            return Err(format!(
                "no write succeeded within {RECOVERY_TIMEOUT:?} after all faults ended: {members:#?}"
            ));
        }
    }
    let read = loop {
        match client.call(Action::Read).await {
            Outcome::View(read) => break read,
            _ if Instant::now() > end => return Err("no read succeeded after the last write".into()),
            _ => {}
        }
    };
    loop {
        let views: BTreeMap<_, _> = members
            .iter()
            .filter_map(|&id| Some((id, view_of(&net.process(id)?.model.borrow().clone()))))
            .collect();
        if views.len() == members.len() && views.values().all(|view| *view == read) {
            return Ok(());
        }
        if Instant::now() > end {
            return Err(format!(
                "the members disagree: {read:?} was read, but they have {views:?}"
            ));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
