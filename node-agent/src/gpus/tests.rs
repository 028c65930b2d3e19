//! Tests of the decisions. `tests/environments/hosts/gpus` tests the calls of the driver's library.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mosec_telemetry::{MetricsRegistry, render};

use super::driver::{GpuReading, ListedGpu};
use super::health::GpuHistory;
use super::*;

/// Returns the list of a driver, with a letter for each GPU. The UUID of the GPU at position 2 is `GPU-c2`.
///
/// `h` is healthy, `s` healthy and of another model, `l` lost, `?` unreadable, `f` forbidden, `m` in MIG mode, and `-`
/// missing from the list.
fn host(letters: &str) -> Vec<ListedGpu> {
    let found = |(index, letter): (usize, char)| {
        let gpu = match letter {
            'l' => Err(Fault::Lost("lost")),
            '?' => Err(Fault::Unreadable("unknown".into())),
            'f' => Err(Fault::Forbidden),
            'm' => Err(Fault::Mig),
            model => Ok(Gpu {
                model: model.into(),
                memory: 1,
            }),
        };
        ListedGpu {
            uuid: "hsm".contains(letter).then(|| format!("GPU-c{index}")),
            reading: GpuReading {
                power_watts: gpu.is_ok().then_some(index as f64),
                ..GpuReading::default()
            },
            gpu,
        }
    };
    letters
        .chars()
        .enumerate()
        .filter(|(_, letter)| *letter != '-')
        .map(found)
        .collect()
}

fn select(letters: &str, cuda: Option<&str>, container: Option<&str>) -> (Vec<Device>, Vec<String>) {
    let (cuda, container) = (cuda.map(str::to_owned), container.map(str::to_owned));
    visible::select(
        &host(letters),
        &VisibilityVariables {
            cuda,
            container,
            has_bus_order: false,
        },
    )
}

fn offered(devices: &[Device]) -> String {
    let capacity = with_gpus(&Capacity::default(), devices);
    capacity
        .offered_gpus()
        .map(|(number, _)| number.to_string())
        .collect()
}

#[test]
fn a_node_offers_the_visible_gpus_that_work_under_the_numbers_of_the_driver() {
    for (letters, list, expected, warns) in [
        ("hlfmh?", None, "04", false),
        ("hhhh", Some("3, 2"), "23", false),
        ("hhhh", Some(""), "", false),
        ("hhhh", Some("0,2,-1,1"), "02", false),
        ("hhhh", Some("1,4,2"), "1", true),
        ("hhhh", Some("1,1,2"), "1", true),
        ("hhhh", Some("NoDevFiles"), "", true),
        ("hhhh", Some("GPU-c3,0"), "03", false),
        ("hhhh", Some("GPU-c,0"), "", true),
        ("h", Some("GPU-c"), "0", false),
        ("hhhh", Some("GPU-d,0"), "", true),
        ("mh", Some("MIG-1"), "", true),
        ("hhlh", Some("2,3"), "3", false),
        ("hhlh", Some("GPU-c2,GPU-c3"), "3", false),
        ("ffhh", Some("0"), "2", false),
        ("sh", Some("1"), "1", true),
        ("sh", Some("GPU-c1"), "1", false),
    ] {
        let (devices, warnings) = select(letters, list, None);
        let found = (offered(&devices), !warnings.is_empty());
        assert_eq!(found, (expected.into(), warns), "{letters} {list:?}");
    }
}

#[test]
fn the_list_of_a_container_only_counts_if_its_runtime_has_not_applied_it() {
    for (letters, list, expected) in [
        ("hh", "2,3", "01"),
        ("hh", "all", "01"),
        ("hh", "void", "01"),
        ("hhhh", "2,3", "23"),
        ("hhhh", "GPU-c1", "1"),
    ] {
        let (devices, _) = select(letters, None, Some(list));
        assert_eq!(offered(&devices), expected, "{letters} {list}");
        let limit = devices_of_worker(&devices, &[], false).map(|limit| limit.len());
        assert_eq!(limit, (letters.len() > expected.len()).then_some(expected.len()));
    }
}

#[test]
fn only_the_own_gpus_of_a_node_are_reported_as_unusable() {
    let capacity = with_gpus(&Capacity::default(), &select("lhlhl", Some("1,2"), None).0);
    let gaps: Vec<_> = capacity.gpus.iter().map(Gpu::is_gap).collect();
    assert_eq!(gaps, [true, false, true]);
    assert_eq!(
        capacity.unusable_gpus,
        [UnusableGpu {
            number: 2,
            reason: "lost".into()
        }]
    );
}

#[test]
fn gpus_are_declared_by_model_and_memory() {
    let gpu = |model: &str, memory| Gpu {
        model: model.into(),
        memory,
    };
    assert_eq!(parse_gpu("H100:80GiB"), Ok(gpu("H100", 80 << 30)));
    assert_eq!(parse_gpu("a:b:1KiB"), Ok(gpu("a:b", 1024)));
    for wrong in ["", "H100", ":80GiB", "H100:much"] {
        assert!(
            parse_gpu(wrong).is_err_and(|error| error.contains("expected")),
            "{wrong}"
        );
    }
    for (list, expected) in [
        (None, "0,1"),
        (Some("5,MIG-a,6"), "5,MIG-a"),
        (Some("3,-1,2"), "3"),
    ] {
        let devices = visible::declare(vec![gpu("a", 1), gpu("b", 2)], list);
        let usable: Vec<_> = devices.iter().filter(|device| device.is_usable()).collect();
        assert_eq!(
            worker_variables(&usable, true, None),
            [(VISIBLE_DEVICES, expected.into())]
        );
    }
}

#[test]
fn engines_get_numbers_only_if_cuda_counts_like_the_driver() {
    for (letters, is_engine, env, expected) in [
        ("hhh", false, None, "GPU-c1 PCI_BUS_ID"),
        ("hhl", true, None, "1 PCI_BUS_ID"),
        ("lhh", true, None, "GPU-c1 PCI_BUS_ID"),
        ("fhh", true, None, "GPU-c1 PCI_BUS_ID"),
        ("hhm", true, None, "GPU-c1 PCI_BUS_ID"),
        ("hhh", true, Some(("MOSEC_GPU_IDS", "uuid")), "GPU-c1 PCI_BUS_ID"),
        ("hhh", false, Some(("MOSEC_GPU_IDS", "number")), "1 PCI_BUS_ID"),
        (
            "hhh",
            true,
            Some(("CUDA_DEVICE_ORDER", "FASTEST_FIRST")),
            "GPU-c1",
        ),
        ("hhh", true, Some(("CUDA_VISIBLE_DEVICES", "2")), ""),
    ] {
        let (devices, _) = select(letters, None, None);
        let env: BTreeMap<_, _> = env
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into_iter()
            .collect();
        let assigned = devices_of_worker(&devices, &[1], false).unwrap();
        let variables = worker_variables(&assigned, is_engine, Some(&env));
        let values: Vec<_> = variables.into_iter().map(|(_, value)| value).collect();
        assert_eq!(values.join(" "), expected, "{letters} {env:?}");
    }
}

#[test]
fn a_clear_loss_counts_at_once_and_other_changes_must_last() {
    let (mut devices, _) = select("hhhh", Some("0,1,2"), None);
    let mut healths = vec![GpuHistory::default(); devices.len()];
    let start = Instant::now();
    for (second, letters, expected) in [
        (0, "h?hh", "012"),
        (4, "hhhh", "012"),
        (5, "h?fh", "012"),
        (9, "h?fh", "012"),
        (10, "h?fh", "0"),
        (11, "hhhh", "0"),
        (20, "hlhh", "0"),
        (21, "hhhh", "02"),
        (31, "hhhh", "012"),
        (32, "hlhh", "02"),
        // The driver now lists the others under new indices.
        (33, "-lhh", "2"),
        (50, "--hh", "2"),
    ] {
        for (device, health) in devices.iter_mut().zip(&mut healths) {
            health.update(device, &Ok(host(letters)), start + Duration::from_secs(second));
        }
        assert_eq!(offered(&devices), expected, "at {second} s");
    }
    let name = |is_engine| worker_variables(&[&devices[2]], is_engine, None).remove(0).1;
    assert_eq!((name(false), name(true)), ("GPU-c2".into(), "0".into()));
}

#[test]
fn metrics_show_losses_and_the_current_values_of_own_gpus() {
    let registry = MetricsRegistry::default();
    let metrics = GpuMetrics::new(&registry).unwrap();
    let lines = || {
        let text = render(&[&registry]);
        let lines = text
            .lines()
            .filter_map(|line| line.strip_prefix("mosec_agent_gpu_"));
        lines.collect::<Vec<_>>().join(", ").replace('"', "")
    };
    assert!(start_monitor(tokio::sync::watch::Sender::new(Vec::new()), metrics.clone()).is_none());
    let now = Instant::now();
    let update = |letters| metrics.update(&select(letters, Some("1,2"), None).0, &host(letters), now);
    update("hhh");
    assert_eq!(
        lines(),
        "lost{gpu=1} 0, lost{gpu=2} 0, power_watts{gpu=1} 1, power_watts{gpu=2} 2"
    );
    update("hlh");
    metrics.remove_stale(now + Duration::from_secs(5));
    assert_eq!(lines(), "lost{gpu=1} 1, lost{gpu=2} 0, power_watts{gpu=2} 2");
    // The driver hangs.
    metrics.remove_stale(now + Duration::from_secs(20));
    assert_eq!(lines(), "lost{gpu=1} 1, lost{gpu=2} 0");
}
