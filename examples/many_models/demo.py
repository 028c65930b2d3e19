"""Starts a cluster with two declared GPUs, deploys five models, runs the client, and checks the use of the GPUs.

Other options, such as --port and --data-dir, go to `mosectl up`.
"""

import argparse
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from many_models import client
from many_models.gpu_watch import GpuWatch
from ocr.demo import COMMANDS, print_step, run, wait_for_url

MANIFESTS = sorted(Path(__file__).with_name("pipelines").glob("*.yaml"))
MOSECTL = COMMANDS / "mosectl"
GPUS = 2


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    client.add_options(parser)
    options, flags = parser.parse_known_args()
    if not shutil.which("llama-server"):
        sys.exit("llama-server is not on the PATH: install llama.cpp, or run `make demo-models`")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with start_cluster(flags) as (pid, url), GpuWatch(pid) as watch:
        for manifest in MANIFESTS:
            print_step(f"deploying {manifest.name}")
            run([MOSECTL, "deploy", manifest])
        print_step(f"using the models at {url}/v1 for {options.seconds:g} s")
        print(f"to watch: XDG_RUNTIME_DIR={os.environ['XDG_RUNTIME_DIR']} {MOSECTL} status")
        responses_are_right = client.run(url, options.seconds, options.seed)
        print_step("status of the cluster")
        run([MOSECTL, "status"])
    return 0 if check_gpus(watch) and responses_are_right else 1


@contextlib.contextmanager
def start_cluster(flags: list[str]) -> Iterator[tuple[int, str]]:
    """Yields the process ID and the URL of a new cluster. Later `mosectl` commands use only this cluster."""
    for name in ("MOSEC_CONTROL_PLANE", "MOSEC_IDENTITY", "CUDA_VISIBLE_DEVICES"):
        os.environ.pop(name, None)
    with tempfile.TemporaryDirectory(prefix="mosec-demo-") as directory:
        os.environ["XDG_RUNTIME_DIR"] = directory
        os.environ.setdefault("MOSEC_LOG_LEVEL", "warning")
        os.environ.setdefault("TQDM_DISABLE", "1")
        command = [str(MOSECTL), "up", *["--gpu=fake:24GiB"] * GPUS, *flags]
        # Ctrl-C must reach only this script, which then stops the cluster.
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as cluster:
            try:
                yield cluster.pid, wait_for_url(cluster)
            finally:
                print_step("stopping the cluster")
                cluster.terminate()
                cluster.communicate()


def check_gpus(watch: GpuWatch) -> bool:
    gpus = {gpu for replica in watch.replicas for gpu in replica.gpus}
    print(f"{len(watch.replicas)} replicas ran on {len(gpus)} GPUs; {len(watch.conflicts)} pairs shared a GPU")
    for one, other in watch.conflicts:
        print(f"at the same time: {one} and {other}")
    if len(gpus) != GPUS or len(watch.replicas) < len(MANIFESTS):
        print(f"expected at least {len(MANIFESTS)} replicas on {GPUS} GPUs")
        return False
    return not watch.conflicts


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("interrupted")
