//! Checks random histories of simulated control planes.

use crate::client::ClientErrors;
use crate::disk::DiskError;
use crate::faults::DiskLoss;
use crate::report::{self, Tally};
use crate::run::{RunResult, Setup, run_history};

/// Runs one history per seed. Panics with the problem and the faults of the first seed that fails.
fn assert_all_pass(seeds: std::ops::Range<u64>, setup: Setup) {
    for seed in seeds {
        let result = run_history(seed, setup);
        if let Err(problem) = &result.verdict {
            panic!(
                "seed {seed} of {} members: {problem}\n{:?}",
                setup.members, result.faults
            );
        }
    }
}

const THREE_MEMBERS: Setup = Setup {
    members: 3,
    client_errors: ClientErrors {
        no_barrier: false,
        no_dedup: false,
    },
    disk_error: DiskError::None,
    disk_loss: DiskLoss::Seldom,
    change_members: false,
    heartbeat: None,
};

const FIVE_MEMBERS: Setup = Setup {
    members: 5,
    ..THREE_MEMBERS
};

const FIVE_MEMBERS_LOSING_DISKS: Setup = Setup {
    members: 5,
    disk_loss: DiskLoss::Often,
    ..THREE_MEMBERS
};

const SEVEN_MEMBERS_LOSING_DISKS: Setup = Setup {
    members: 7,
    ..FIVE_MEMBERS_LOSING_DISKS
};

/// Adds and removes members during the history. Starts with three.
const CHANGING_MEMBERS: Setup = Setup {
    change_members: true,
    ..THREE_MEMBERS
};

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

// The following tests check 160 histories. `many_histories` checks thousands.

#[test]
fn histories_of_three_members_are_linearizable() {
    assert_all_pass(0..60, THREE_MEMBERS);
}

mod long {
    use super::*;

    #[test]
    fn histories_of_five_members_are_linearizable() {
        assert_all_pass(1000..1040, FIVE_MEMBERS);
    }

    #[test]
    fn histories_of_five_members_that_lose_disks_are_linearizable() {
        assert_all_pass(3000..3020, FIVE_MEMBERS_LOSING_DISKS);
    }

    #[test]
    fn histories_of_seven_members_that_lose_disks_are_linearizable() {
        assert_all_pass(4000..4015, SEVEN_MEMBERS_LOSING_DISKS);
    }
}

#[test]
fn histories_with_membership_changes_are_linearizable() {
    assert_all_pass(2000..2025, CHANGING_MEMBERS);
}

#[test]
fn same_seed_produces_the_same_history() {
    for seed in [3, 14, 15, 92] {
        let (first, second) = (run_history(seed, THREE_MEMBERS), run_history(seed, THREE_MEMBERS));
        assert_eq!(first.history, second.history);
        assert_eq!((first.faults, first.messages), (second.faults, second.messages));
    }
}

/// Prints the history of the seed `SIM_SEED`. `SIM_MEMBERS` sets the number of members. With `SIM_CHANGES=1`, members
/// are added and removed. With `SIM_DISKS=1`, members often lose their disks.
#[test]
fn replay() {
    let Some(seed) = env_number("SIM_SEED") else {
        crate::skip::skip("SIM_SEED is not set");
        return;
    };
    let setup = Setup {
        members: env_number("SIM_MEMBERS").unwrap_or(3),
        change_members: env_number("SIM_CHANGES").is_some(),
        disk_loss: match env_number("SIM_DISKS") {
            Some(_) => DiskLoss::Often,
            None => DiskLoss::Seldom,
        },
        ..THREE_MEMBERS
    };
    let RunResult {
        history,
        faults,
        messages,
        verdict,
    } = run_history(seed, setup);
    for call in &history {
        println!("{:?}", call.op);
    }
    println!("{faults:?}\n{messages:?}");
    verdict.unwrap();
}

/// The kinds of histories that `many_histories` runs.
const KINDS: [(&str, Setup); 5] = [
    ("Three members", THREE_MEMBERS),
    ("Five members", FIVE_MEMBERS),
    ("Five members that lose disks", FIVE_MEMBERS_LOSING_DISKS),
    ("Seven members that lose disks", SEVEN_MEMBERS_LOSING_DISKS),
    ("Changing members, starting with three", CHANGING_MEMBERS),
];

/// `SIM_HISTORIES` sets the total number of histories, and `SIM_SEED` the first seed.
#[test]
#[ignore = "takes minutes: see tests/SUITES.md"]
fn many_histories() {
    let (histories, first) = (
        env_number("SIM_HISTORIES").unwrap_or(5000),
        env_number("SIM_SEED").unwrap_or(0),
    );
    let started = std::time::Instant::now();
    let next = std::sync::atomic::AtomicU64::new(first);
    let tallies = KINDS.map(|_| parking_lot::Mutex::new(Tally::default()));
    let work = || {
        loop {
            let seed = next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            if seed >= first + histories {
                return;
            }
            let kind = (seed % KINDS.len() as u64) as usize;
            let (name, setup) = KINDS[kind];
            let result = run_history(seed, setup);
            let name = format!("seed {seed} ({})", name.to_lowercase());
            if let Err(problem) = &result.verdict {
                println!("{name}: {problem}");
            }
            let mut tally = tallies[kind].lock();
            tally.add(&name, &result.history, &result.faults, &result.verdict);
        }
    };
    std::thread::scope(|scope| {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        (0..threads).for_each(|_| drop(scope.spawn(work)));
    });
    let mut text = format!(
        "# Histories in virtual time\n\n\
         Result of {}: seeds {first} to {}, run in {} s.\n",
        report::today(),
        first + histories - 1,
        started.elapsed().as_secs(),
    );
    let tallies = tallies.map(parking_lot::Mutex::into_inner);
    for ((name, _), tally) in KINDS.iter().zip(&tallies) {
        text += &format!("\n## {name}: {} histories\n\n{}", tally.histories, tally.tables());
    }
    println!("{text}");
    assert!(tallies.iter().all(|tally| tally.failures.is_empty()));
}

/// Returns the first seed whose history fails, with the error.
fn first_failure(seeds: u64, setup: Setup) -> Option<(u64, String)> {
    (0..seeds).find_map(|seed| Some((seed, run_history(seed, setup).verdict.err()?)))
}

#[test]
fn reads_without_a_majority_are_detected() {
    let client_errors = ClientErrors {
        no_barrier: true,
        ..ClientErrors::default()
    };
    let failure = first_failure(
        20,
        Setup {
            client_errors,
            ..THREE_MEMBERS
        },
    );
    println!("{failure:?}");
    assert!(failure.unwrap().1.contains("no order explains"));
}

#[test]
fn retries_with_new_request_numbers_are_detected() {
    let client_errors = ClientErrors {
        no_dedup: true,
        ..ClientErrors::default()
    };
    let failure = first_failure(
        40,
        Setup {
            client_errors,
            ..THREE_MEMBERS
        },
    );
    println!("{failure:?}");
    assert!(failure.is_some());
}

#[test]
fn a_disk_that_does_not_sync_is_detected() {
    let failure = first_failure(
        40,
        Setup {
            disk_error: DiskError::IgnoresSync,
            ..THREE_MEMBERS
        },
    );
    println!("{failure:?}");
    assert!(failure.is_some());
}

#[test]
fn a_disk_that_forgets_votes_is_detected() {
    let disk_error = DiskError::ForgetsVotes;
    let failure = first_failure(
        400,
        Setup {
            disk_error,
            ..THREE_MEMBERS
        },
    );
    println!("{failure:?}");
    assert!(failure.is_some());
}
