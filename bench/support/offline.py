"""Keeps Ray from the network, because it looks for cloud metadata and other hosts by default."""

import contextlib
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path

# Names the namespace that `leave_network` has created.
VARIABLE = "BENCH_NETWORK"
NAMESPACE = "/proc/self/ns/net"
RAY_HOME = Path(__file__).resolve().parents[2] / "target/ray-home"


def has_left_network() -> bool:
    return os.environ.get(VARIABLE) == os.readlink(NAMESPACE)


def leave_network() -> None:
    """Starts this program again in a new network namespace with only loopback. Returns only there."""
    if not has_left_network():
        script = f'export {VARIABLE}="$(readlink {NAMESPACE})" && exec "$@"'
        os.execvp("unshare", ["unshare", "--net", "--map-root-user", "sh", "-c", script, "sh", *sys.orig_argv])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def leave_network_with_model(name: str) -> None:
    """Same as `leave_network`, but first downloads a model from Hugging Face."""
    if not has_left_network():
        from huggingface_hub import snapshot_download

        snapshot_download(name, allow_patterns=["*.json", "*.txt", "*.safetensors"])
    leave_network()


def prepare_for_ray() -> None:
    """Sets variables that Ray reads during its import. Exits if this process could reach other hosts."""
    if not has_left_network():
        sys.exit("Ray must run in a network namespace with only loopback: start the benchmark with its make target")
    # The second makes it use loopback, also on Linux.
    os.environ.update(RAY_USAGE_STATS_ENABLED="0", RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0")
    # Even without statistics, Ray asks the metadata services of three clouds, unless its home has this file.
    RAY_HOME.mkdir(parents=True, exist_ok=True)
    (RAY_HOME / "ray_bootstrap_config.yaml").write_text("{}\n")
    os.environ.setdefault("XDG_CACHE_HOME", str(Path.home() / ".cache"))  # has the downloaded models
    os.environ["HOME"] = str(RAY_HOME)


def serve_with_ray(application: Callable[[], object], port: int, replicas: int) -> None:
    """Serves until SIGTERM, with the settings that the manual of Ray Serve gives for high throughput."""
    prepare_for_ray()
    os.environ.update(
        RAY_SERVE_THROUGHPUT_OPTIMIZED="1",
        RAY_SERVE_ENABLE_HA_PROXY="1",
        RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S="60",  # for the start on a small machine
        RAY_task_events_report_interval_ms="0",  # only the dashboard needs these events
    )
    import ray
    from ray import serve

    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as logs, contextlib.ExitStack() as cleanup:
        cleanup.callback(ray.shutdown)
        # Each replica reserves one processor.
        ray.init("local", num_cpus=replicas, include_dashboard=False, log_to_driver=False, _temp_dir=logs)
        serve.start(http_options={"host": "127.0.0.1", "port": port})
        serve.run(application())
        threading.Event().wait()  # Ray turns SIGTERM into SystemExit


def keep_idle_processes(count: int, modules: str) -> int:
    """Makes Ray start processes for `count` replicas in advance, which import `modules`. Returns its `num_cpus`."""
    # Ray begins with an idle process for each CPU, and does not replace those that actors take. The controller and the
    # proxy each take one, and one more is a reserve.
    cpus = count + 3
    os.environ.update(
        RAY_preload_python_modules=modules,
        RAY_num_workers_soft_limit=str(cpus),
        RAY_worker_maximum_startup_concurrency=str(cpus),  # otherwise, it starts only one for each real CPU
        RAY_worker_register_timeout_seconds="300",  # all import at the same time
    )
    return cpus
