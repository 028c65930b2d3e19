use std::time::Duration;

use mosec_types::spec::{Affinity, JobSpec, RouteSpec};
use mosec_types::{StageIndex, StageSpec};
use proptest::prelude::*;

use super::*;

const CLUSTER: Place<'_> = Place::Cluster {
    pipeline: "p",
    has_rollout: false,
};

fn worker(name: &str, change: impl FnOnce(&mut StageSpec)) -> StageSpec {
    let mut spec = StageSpec::new(name, "m", "C");
    change(&mut spec);
    spec
}

fn engine() -> StageSpec {
    let engine = serde_json::json!({"command": "serve", "health": "/health", "start_timeout": 1000});
    StageSpec::with_engine("llm", serde_json::from_value(engine).unwrap())
}

/// Returns a stage with two replicas of 10 ms, and these numbers of requests.
fn stage(spec: &StageSpec, running: f64, waiting: f64) -> Stage<'_> {
    Stage::new(
        spec,
        2,
        StageLoad::from_times(100.0 * running, 10.0 * waiting / running, 0.0, 10.0),
    )
}

#[track_caller]
fn expect(stages: &[Stage<'_>], name: &str, remedy: &str) {
    let advice = advise(stages, CLUSTER).unwrap();
    assert!(advice.stage == name && advice.remedy.contains(remedy), "{advice}");
}

#[test]
fn a_saturated_stage_gets_replicas_in_the_words_of_its_place() {
    let spec = worker("a", |_| ());
    let stages = [stage(&spec, 2.0, 30.0)];
    assert_eq!(
        advise(&stages, CLUSTER).unwrap().to_string(),
        "Stage a limits the pipeline: its 2 replicas are busy, and 30 requests wait.\nSet `replicas` to 4. Many models gain more from batches: set `max_batch_size` to 16, and let `forward` take and return a list.\n    mosectl scale p a=4\n"
    );
    let script = advise(&stages, Place::Script).unwrap();
    assert_eq!((script.setting, script.command), (Some("num"), None));
    let rollout = advise(
        &stages,
        Place::Cluster {
            pipeline: "p",
            has_rollout: true,
        },
    )
    .unwrap();
    assert_eq!((rollout.setting, rollout.command), (None, None));
    assert_eq!(
        scale_command("p", "it's $x", 2),
        r"mosectl scale p -- 'it'\''s $x=2'"
    );
    let pinned = worker("a", |it| {
        it.env = vec![[("GPU".into(), "0".into())].into(), [].into()]
    });
    assert_eq!(
        advise(&[stage(&pinned, 2.0, 30.0)], CLUSTER).unwrap().command,
        None
    );
}

#[test]
fn healthy_and_idle_stages_get_no_advice() {
    let (plain, batched) = (worker("a", |_| ()), worker("a", |it| it.max_batch_size = 32));
    let batches_with_room = StageLoad {
        busy: Some(1.0),
        batch: Some(4.0),
        ..stage(&batched, 8.0, 8.0).load
    };
    for stage in [
        Stage::new(&plain, 2, StageLoad::default()),
        stage(&plain, 1.4, 1.0),
        stage(&plain, 2.0, 0.1),
        Stage::new(&batched, 2, batches_with_room),
        Stage::new(&batched, 1, StageLoad::from_times(80.0, 0.0, 11.0, 1.0)),
    ] {
        assert_eq!(advise(&[stage], CLUSTER), None, "{stage:?}");
    }
}

#[test]
fn requests_that_outlast_the_period_count() {
    let load = StageLoad {
        busy: Some(1.0),
        queue: 3.0,
        ..StageLoad::default()
    };
    expect(
        &[Stage::new(&worker("a", |_| ()), 1, load)],
        "a",
        "`replicas` to 2",
    );
}

#[test]
fn batches_grow_only_as_far_as_they_fill_and_stay_in_time() {
    let mut spec = worker("a", |it| it.max_batch_size = 4);
    expect(&[stage(&spec, 8.0, 100.0)], "a", "`max_batch_size` to 16");
    expect(&[stage(&spec, 8.0, 8.0)], "a", "`max_batch_size` to 8");
    spec.timeout = Duration::from_millis(30);
    expect(&[stage(&spec, 8.0, 100.0)], "a", "`replicas`");
}

#[test]
fn a_window_matters_only_if_it_is_a_large_part_of_the_latency() {
    let spec = worker("a", |it| {
        (it.max_batch_size, it.max_wait) = (8, Duration::from_millis(100))
    });
    let window = Stage::new(&spec, 1, StageLoad::from_times(10.0, 0.0, 100.0, 5.0));
    expect(&[window], "a", "`batching` to adaptive");
    expect(&[window], "a", "`max_wait`");
    assert_eq!(advise(&[window, stage(&engine(), 50.0, 0.0)], CLUSTER), None);
}

#[test]
fn a_stage_that_waits_for_the_next_one_is_not_named() {
    let [a, b] = ["a", "b"].map(|name| worker(name, |_| ()));
    expect(&[stage(&a, 0.2, 900.0), stage(&b, 2.0, 50.0)], "b", "`replicas`");
}

#[test]
fn a_caller_is_named_only_if_its_callees_have_room() {
    let calling = |name, callee| {
        worker(name, |it| {
            (it.max_concurrency, it.calls) = (Some(8), [("x".into(), StageIndex(callee))].into())
        })
    };
    let (a, b, c) = (calling("a", 1), calling("b", 2), worker("c", |_| ()));
    let caller = stage(&a, 16.0, 500.0);
    expect(&[caller, stage(&c, 2.0, 14.0)], "c", "`replicas` to 4");
    expect(&[caller, stage(&c, 2.0, 0.0)], "c", "`replicas` to 3");
    expect(
        &[caller, stage(&b, 10.0, 0.0), stage(&c, 2.0, 8.0)],
        "c",
        "`replicas`",
    );
    expect(&[caller, stage(&engine(), 15.0, 0.0)], "llm", "becomes visible");
    expect(&[caller, stage(&c, 0.2, 0.0)], "a", "`max_concurrency` to 32");
}

#[test]
fn a_caller_with_the_default_is_named_if_it_starves_its_callee() {
    let [outer, inner] = [("outer", 2), ("inner", 0)].map(|(name, callee)| {
        worker(name, |it| {
            (it.max_concurrency, it.calls) = (Some(64), [("x".into(), StageIndex(callee))].into())
        })
    });
    for model in [engine(), worker("llm", |it| it.max_concurrency = Some(256))] {
        let model = stage(&model, 127.0, 0.0);
        let one = [model, stage(&inner, 128.0, 500.0)];
        let two = [model, stage(&outer, 128.0, 500.0), stage(&inner, 128.0, 0.0)];
        for stages in [&one[..], &two] {
            expect(stages, "inner", "Set `max_concurrency` to");
            let advice = advise(stages, CLUSTER).unwrap();
            assert!(advice.problem.contains("callee llm can take 512"), "{advice}");
        }
    }
}

#[test]
fn only_workers_with_spare_cpu_get_more_slots() {
    let mut spec = worker("a", |it| it.max_concurrency = Some(64));
    let check = |spec: &StageSpec, running, waiting, cpus, remedy| {
        expect(
            &[Stage {
                cpus: Some(cpus),
                ..stage(spec, running, waiting)
            }],
            &spec.name,
            remedy,
        );
    };
    check(&spec, 128.0, 100.0, 0.0, "`max_concurrency` to 128");
    check(&spec, 128.0, 100.0, 1.9, "`replicas` to 4");
    check(&spec, 32.0, 0.0, 1.9, "`replicas` to 4");
    check(&engine(), 512.0, 200.0, 0.1, "`replicas` to 3");
    spec.max_replicas = Some(8);
    check(&spec, 32.0, 0.0, 1.9, "`max_concurrency` to 8");
}

#[test]
fn replicas_need_room_and_cpus() {
    let spec = worker("a", |_| ());
    let busy = stage(&spec, 2.0, 30.0);
    for (room, cpus, idle, remedy) in [
        (0, 2.0, 8.0, "no node has room"),
        (1, 2.0, 8.0, "to 3"),
        (2, 2.0, 0.1, "Add CPUs"),
        (2, 2.0, 0.9, "to 3"),
        (2, 0.02, 0.0, "to 4"),
    ] {
        expect(
            &[Stage {
                room: Some(room),
                cpus: Some(cpus),
                idle_cpus: Some(idle),
                ..busy
            }],
            "a",
            remedy,
        );
    }
    expect(&[Stage { replicas: 4, ..busy }], "a", "starting or failing");
    expect(
        &[Stage {
            idle_cpus: Some(0.0),
            ..busy
        }],
        "a",
        "to 4 only if the stage mostly waits",
    );
}

#[test]
fn an_autoscaled_stage_needs_a_change_only_at_its_maximum() {
    for (max, remedy) in [(2, "`max_replicas` to 4"), (3, "Autoscaling adds")] {
        expect(
            &[stage(&worker("a", |it| it.max_replicas = Some(max)), 2.0, 30.0)],
            "a",
            remedy,
        );
    }
}

#[test]
fn lists_fill_batches_that_have_few_requests() {
    let (lists, plain) = (worker("a", |it| it.max_batch_size = 4), worker("b", |_| ()));
    let times = StageLoad::from_times(12.0, 1080.0, 0.0, 108.0);
    for load in [
        times,
        StageLoad {
            busy: Some(1.0),
            batch: Some(1.0),
            ..times
        },
    ] {
        expect(&[Stage::new(&lists, 1, load)], "a", "`max_batch_size` to 16");
    }
    expect(
        &[Stage::new(&lists, 1, times), stage(&plain, 2.0, 1.0)],
        "b",
        "`replicas`",
    );
}

#[test]
fn concurrency_is_mentioned_only_for_async_workers_that_wait() {
    let (plain, concurrent) = (
        worker("a", |_| ()),
        worker("a", |it| it.max_concurrency = Some(4)),
    );
    for (has_async_mark, cpus, is_mentioned) in [(true, 0.02, true), (true, 1.9, false), (false, 0.02, false)]
    {
        let stages = [Stage {
            has_async_mark,
            cpus: Some(cpus),
            ..stage(&plain, 2.0, 30.0)
        }];
        assert_eq!(
            advise(&stages, CLUSTER)
                .unwrap()
                .remedy
                .contains("`max_concurrency`"),
            is_mentioned
        );
    }
    expect(&[stage(&concurrent, 8.0, 30.0)], "a", "block the event loop");
}

#[test]
fn the_measured_event_loop_decides_the_advice_for_an_async_worker() {
    for (slots, running, waiting, blocked, cpus, remedy) in [
        (4, 8.0, 30.0, 0.0, 0.1, "Set `max_concurrency` to 16, because"),
        (1, 2.0, 30.0, 0.0, 0.1, "Set `max_concurrency` to 4, because"),
        (4, 8.0, 30.0, 0.4, 0.1, "Set `max_concurrency` to 8, because"),
        (4, 8.0, 30.0, 0.7, 0.1, "Move them"),
        (64, 8.0, 0.0, 1.0, 0.1, "Move them"),
        (4, 8.0, 30.0, 1.0, 1.9, "Set `replicas` to 4."),
        (4, 1.0, 0.0, 1.0, 0.1, "none"),
    ] {
        let spec = worker("a", |it| it.max_concurrency = Some(slots));
        let stages = [Stage {
            blocked: Some(blocked),
            cpus: Some(cpus),
            ..stage(&spec, running, waiting)
        }];
        let text = advise(&stages, CLUSTER).map_or("none".into(), |advice| advice.remedy);
        assert!(text.starts_with(remedy) && !text.contains("If "), "{text}");
    }
}

#[test]
fn the_advised_replicas_can_serve_the_requests_that_expire() {
    let spec = worker("a", |_| ());
    let mut overloaded = stage(&spec, 2.0, 30.0);
    overloaded.load.expired = 2.6 * overloaded.load.rate;
    expect(&[overloaded], "a", "`replicas` to 8");
}

#[test]
fn a_generator_is_not_told_to_take_a_list() {
    let spec = worker("a", |it| it.max_concurrency = Some(1));
    expect(&[stage(&spec, 2.0, 30.0)], "a", "as a StepWorker");
}

#[test]
fn each_limiting_stage_is_named_once() {
    let caller = worker("caller", |it| {
        (it.max_concurrency, it.calls) = (Some(8), [("x".into(), StageIndex(1))].into())
    });
    let [callee, idle, other] = ["callee", "idle", "other"].map(|name| worker(name, |_| ()));
    let stages = [
        stage(&caller, 16.0, 500.0),
        stage(&callee, 2.0, 14.0),
        stage(&idle, 0.2, 0.0),
        stage(&other, 2.0, 50.0),
    ];
    let text = advise(&stages, CLUSTER).unwrap().to_string();
    let commands = text
        .lines()
        .filter_map(|it| it.strip_prefix("    mosectl scale p "));
    assert_eq!(Vec::from_iter(commands), ["callee=4", "other=4"]);
}

#[test]
fn jobs_are_mentioned_only_if_they_occupy_the_replicas() {
    let spec = worker("a", |_| ());
    for (jobs, is_mentioned) in [(0.0, false), (0.2, false), (1.8, true)] {
        let advice = advise(
            &[Stage {
                jobs,
                ..stage(&spec, 2.0, 30.0)
            }],
            CLUSTER,
        )
        .unwrap();
        assert_eq!(advice.remedy.contains("jobs.parallel"), is_mentioned);
    }
}

#[test]
fn an_earlier_stage_is_named_if_it_leaves_a_later_one_idle() {
    let [a, b] = ["a", "b"].map(|name| worker(name, |_| ()));
    expect(&[stage(&a, 2.0, 50.0), stage(&b, 0.2, 0.0)], "a", "`replicas`");
}

/// Returns the first word in backticks of the problem.
fn named_setting(stages: &[Stage<'_>], withheld: &Withheld<'_>) -> Option<String> {
    Some(
        explain_idle(stages, withheld)?
            .problem
            .split('`')
            .nth(1)
            .unwrap()
            .into(),
    )
}

#[test]
fn a_setting_that_binds_requests_is_named_only_if_they_always_wait_beside_idle_replicas() {
    let with_engine = |settings: serde_json::Value| {
        let mut engine = serde_json::to_value(engine().engine).unwrap();
        engine
            .as_object_mut()
            .unwrap()
            .extend(settings.as_object().unwrap().clone());
        StageSpec::with_engine("llm", serde_json::from_value(engine).unwrap())
    };
    for (spec, setting) in [
        (
            worker("a", |it| it.affinity = Some(Affinity::Model)),
            Some("affinity"),
        ),
        (
            with_engine(serde_json::json!({"sessions": "cookie"})),
            Some("sessions"),
        ),
        (
            with_engine(serde_json::json!({"sticky_responses": true})),
            Some("sticky_responses"),
        ),
        (with_engine(serde_json::json!({"affinity": "prompt"})), None),
        (worker("a", |_| ()), None),
    ] {
        let named = |replicas, busy, standing| {
            let load = StageLoad {
                busy: Some(busy),
                queue: 9.0,
                ..StageLoad::default()
            };
            let stage = Stage {
                standing,
                ..Stage::new(&spec, replicas, load)
            };
            named_setting(&[stage], &Withheld::default())
        };
        assert_eq!(named(4, 0.25, 5.0).as_deref(), setting);
        assert_eq!(named(4, 0.25, 0.0), None, "bursts");
        assert_eq!(named(4, 0.1, 5.0), None, "no replica is full");
        assert_eq!(named(4, 0.9, 5.0), None, "all replicas are busy");
        assert_eq!(named(1, 0.5, 5.0), None, "one replica");
    }
}

#[test]
fn the_limit_of_jobs_is_named_only_if_it_keeps_them_from_idle_replicas() {
    let spec = worker("a", |_| ());
    for (parallel, queued, running, in_replicas, is_named) in [
        (Some(1), 9, 1, 1.0, true),
        (Some(1), 0, 1, 1.0, false),
        (Some(1), 9, 0, 0.1, false),
        (Some(1), 9, 1, 2.0, false),
        (Some(2), 9, 2, 1.0, false),
        (None, 9, 1, 1.0, false),
    ] {
        let route = RouteSpec {
            jobs: Some(JobSpec { keep: None, parallel }),
            ..serde_json::from_value(serde_json::json!({"path": "/a", "stages": [0]})).unwrap()
        };
        let withheld = Withheld {
            jobs: vec![Jobs {
                route: &route,
                queued,
                running,
            }],
            ..Withheld::default()
        };
        let named = named_setting(&[stage(&spec, in_replicas, 0.0)], &withheld);
        assert_eq!(
            named.as_deref(),
            is_named.then_some("jobs.parallel"),
            "{withheld:?}"
        );
    }
}

#[test]
fn the_limits_of_keys_are_named_only_if_they_reject_many_requests_beside_idle_replicas() {
    let spec = worker("a", |_| ());
    for (over_key_rate, over_key_parallel, served, running, setting) in [
        (50.0, 0.0, 100.0, 1.0, Some("rate")),
        (1.0, 50.0, 100.0, 1.0, Some("parallel")),
        (5.0, 0.0, 100.0, 1.0, None),
        (0.2, 0.0, 0.0, 1.0, None),
        (50.0, 0.0, 100.0, 1.9, None),
    ] {
        let withheld = Withheld {
            served,
            over_key_rate,
            over_key_parallel,
            ..Withheld::default()
        };
        let named = named_setting(&[stage(&spec, running, 0.0)], &withheld);
        assert_eq!(named.as_deref(), setting, "{withheld:?}");
    }
}

proptest! {
    /// A fixed number of clients uses a stage whose time does not depend on its load.
    #[test]
    fn following_the_advice_ends_with_a_short_queue_and_little_waste(clients in 1..2000u32, slots in 1..40u32, is_async: bool) {
        let mut spec = worker("a", |it| if is_async { it.max_concurrency = Some(slots) } else { it.max_batch_size = slots });
        let mut previous = 0;
        loop {
            let capacity = spec.replicas * spec.max_concurrency.unwrap_or(spec.max_batch_size);
            prop_assert!(capacity > previous && capacity <= slots.max(2 * clients));
            previous = capacity;
            let running = clients.min(capacity);
            let load = stage(&spec, running.into(), (clients - running).into()).load;
            let Some(advice) = advise(&[Stage::new(&spec, spec.replicas, load)], CLUSTER) else {
                prop_assert!(4 * (clients - running) <= running);
                break;
            };
            let value = advice.value.unwrap().parse().unwrap();
            match advice.setting.unwrap() {
                "replicas" => spec.replicas = value,
                "max_batch_size" => spec.max_batch_size = value,
                _ => spec.max_concurrency = Some(value),
            }
        }
    }
}

#[test]
fn prefix_affinity_is_suggested_only_if_long_prompts_miss_the_caches_of_several_replicas() {
    let suggests =
        |affinity: Option<Affinity>, replicas, (requests, input_tokens, cached_tokens), last_stage| {
            let mut spec = engine();
            spec.engine.as_mut().unwrap().affinity = affinity;
            let stages = [Stage::new(&spec, replicas, StageLoad::default()); 2];
            let routes = [0, last_stage].map(|stage| {
                let route = serde_json::json!({"path": "/v1", "stages": [stage], "models": ["m"]});
                serde_json::from_value::<RouteSpec>(route).unwrap()
            });
            let rates = mosec_types::recent::ResponseRates {
                requests,
                input_tokens,
                cached_tokens,
                ..Default::default()
            };
            advise_on_cache(&routes, &stages, &rates)
        };
    let scattered = (10.0, 20_000.0, 6_000.0);
    let advice = suggests(None, 4, scattered, 0).unwrap();
    assert!(
        advice.problem.contains("4 replicas of stage llm find only 30%"),
        "{advice}"
    );
    assert_eq!(
        (advice.setting, advice.value),
        (Some("affinity"), Some("prefix".into()))
    );
    assert!(suggests(Some(Affinity::Prompt), 2, scattered, 0).is_some());

    assert_eq!(suggests(None, 1, scattered, 0), None);
    assert_eq!(suggests(None, 4, scattered, 1), None);
    for affinity in [Affinity::Prefix, Affinity::Header("x-user".into())] {
        assert_eq!(suggests(Some(affinity), 4, scattered, 0), None);
    }
    let (warm, unique) = ((10.0, 20_000.0, 16_000.0), (10.0, 20_000.0, 100.0));
    let (short, rare) = ((10.0, 1_000.0, 300.0), (0.4, 2_000.0, 600.0));
    for rates in [warm, unique, short, rare, (0.0, 0.0, 0.0)] {
        assert_eq!(suggests(None, 4, rates, 0), None, "{rates:?}");
    }
}
