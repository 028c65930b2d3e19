use std::time::Duration;

use super::{SMALLEST, parse, problems};

const ENGINE: &str = "pipeline: p\nstages:\n  - name: a\n    engine: serve {port}\n";

#[test]
fn all_settings_are_read() {
    let keys =
        "    max_replicas: 4\n    target_load: 50%\nidle_timeout: 10m\nmax_start_wait: 1m\npriority: 5\n";
    let spec = parse(&format!("{SMALLEST}{keys}")).unwrap();
    let minutes = |count: u64| Some(Duration::from_secs(60 * count));
    assert_eq!(
        (spec.idle_timeout, spec.max_start_wait, spec.priority),
        (minutes(10), minutes(1), 5)
    );
    assert_eq!(
        (spec.stages[0].max_replicas, spec.stages[0].target_load),
        (Some(4), Some(5000))
    );
}

#[test]
fn errors_name_the_place_and_the_fix() {
    for (start, keys, expected) in [
        (
            SMALLEST,
            "    replicas: 0",
            "found 0: to stop an unused pipeline, set `idle_timeout`",
        ),
        (
            SMALLEST,
            "    replicas: 3\n    max_replicas: 2",
            "6:19: stages[0].max_replicas: expected 3 (`replicas`) to 4096, found 2",
        ),
        (
            SMALLEST,
            "    replicas: 2\n    max_replicas: 3\n    env: [{A: b}, {A: c}]",
            "max_replicas: needs the same `env`",
        ),
        (SMALLEST, "    target_load: 50%", "add `max_replicas`"),
        (
            SMALLEST,
            "    max_replicas: 2\n    target_load: 0.7%",
            "target_load: expected 1% to 100%, found 0.7%",
        ),
        (
            SMALLEST,
            "idle_timeout: 0s",
            "5:15: idle_timeout: expected at least 1s",
        ),
        (SMALLEST, "max_start_wait: 1m", "add `idle_timeout`"),
        (
            SMALLEST,
            "idle_timeout: 1m\nmax_start_wait: 2d",
            "max_start_wait: expected 1s to 24h",
        ),
        (SMALLEST, "idle_timeout: never", "running, remove the key"),
        (SMALLEST, "idle_timeout: null", "running, remove the key"),
        (SMALLEST, "    max_replicas: none", "replicas, remove the key"),
        (
            SMALLEST,
            "    replicas: 0\nidle_timeout: 1m",
            "found 0: write 1, because",
        ),
        (SMALLEST, "priority: -1", "5:11: priority: expected"),
        (ENGINE, "    max_replicas: 2", "set `max_concurrency`"),
        (
            ENGINE,
            "    fair_keys: true",
            "fair_keys: needs the capacity of the engine",
        ),
        (
            ENGINE,
            "    queue_timeout: 1s",
            "queue_timeout: needs the capacity of the engine",
        ),
    ] {
        let found = problems(&format!("{start}{keys}\n")).join("\n");
        assert!(found.contains(expected), "{found}");
    }
}
