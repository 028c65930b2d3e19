"""Loads the code of a stage, checks that a fork is safe, and turns each fork into a worker."""

import atexit
import gc
import multiprocessing
import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

from mosec._hints import exceptions
from mosec._modes import debug
from mosec._preload import checks, gpu_count, init_imports, libraries
from mosec._preload.fork_server import ForkServer
from mosec._preload.gpus import GpuCheck
from mosec._preload.seeds import Seeds
from mosec._preload.thread_pools import ThreadPools
from mosec._process import ending
from mosec._spec import WorkerSpec
from mosec.worker import Worker


@dataclass(frozen=True)
class Fork:
    """The state that a worker inherits from its template."""

    worker_class: type[Worker]
    seeds: Seeds
    pools: ThreadPools
    #: Descriptor of the socket for calls.
    calls: int | None

    def become_replica(self, spec: WorkerSpec) -> type[Worker]:
        """Applies the configuration of this worker, and returns its class."""
        multiprocessing.current_process().name = f"SpawnProcess-{spec['replica']}"
        self.seeds.renew()
        self.pools.resize(spec.get("threads"))
        return self.worker_class


def run(load: Callable[[WorkerSpec], type[Worker]]) -> Fork:
    """Runs the template. Returns only in its forks. `load`: returns the class for the configuration of a worker."""
    server, pid = ForkServer(), os.getpid()
    spec = cast(WorkerSpec, server.receive_spec())
    if debug.is_on():
        server.end(type="refused", reason="--debug gives the terminal only to new processes: use --log-level debug")
    if spec["stage"].get("private_directory"):
        server.end(type="refused", reason="with `private_directory`, each process must import its own copy of the code")
    atexit.register(libraries.hide_leak_reports)  # runs after the functions that user code registers
    try:
        own_files = checks.open_files()
        seeds, pools = Seeds(), ThreadPools(spec.get("threads"))
        with libraries.prepared_for_forks(), gpu_count.counted_in_child(), GpuCheck(spec) as gpus:
            worker_class = load(spec)
            init_imports.run(worker_class)
        if reason := gpus.refusal() or checks.refusal(own_files, pools.replaceable):
            server.end(type="refused", reason=reason)
        seeds.save()
    except BaseException as error:
        if os.getpid() != pid:  # a process that user code has forked
            raise
        server.end(type="failed", traceback=exceptions.describe_failed_start(error))
    gc.freeze()  # a collection in a worker would write to all objects, and so copy their pages
    calls = server.serve(libraries.detach_directories())
    ending.adopt_fork()
    return Fork(worker_class, seeds, pools, calls)
