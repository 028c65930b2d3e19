"""The machine under test: its GPUs, its software, and clusters on it."""

import contextlib
import csv
import importlib.metadata
import json
import os
import platform
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from kit import PROGRAMS, Cluster, fetch_text, gpu_stand_in

HERE = Path(__file__).resolve().parent
MIB = 1 << 20
#: GPU memory that each replica of the PyTorch model fills.
BALLAST = 512 * MIB
_PACKAGES = ("torch", "onnxruntime", "onnxruntime-gpu", "vllm")


class NotRun(Exception):
    """The machine lacks something that a check needs."""


class Gpu(NamedTuple):
    uuid: str
    model: str
    #: `None` if the GPU uses the memory of the host.
    memory_mib: int | None
    # Some GPUs do not report their power draw.
    has_power: bool


class Machine:
    """With `is_stand_in`, the agents load a stand-in for the driver's library, and the models compute on the CPU."""

    def __init__(self, directory: Path, is_stand_in: bool, is_offline: bool) -> None:
        self.directory = directory
        self.is_stand_in = is_stand_in
        self.is_offline = is_offline
        #: The lines of the current check for the report.
        self.findings: list[str] = []
        self._driver: dict[str, Path] = {}
        if is_stand_in:
            (directory / "driver").mkdir()
            self._driver = gpu_stand_in.install(directory / "driver", "ok ok")
            uuids = [f"GPU-{number}abcdef0-1111-2222-3333-444444444444" for number in range(2)]
            self.gpus = [Gpu(uuid, "Stand-in 80GB", 81559, True) for uuid in uuids]
            self.driver_version, self.cuda_version = "a stand-in, so no model ran on a GPU", "12.8"
        else:
            self.gpus = _list_gpus()
            self.driver_version = _run_smi("--query-gpu=driver_version", "--format=csv,noheader").split()[0]
            found = re.search(r"CUDA (?:UMD )?Version: *([\d.]+)", _run_smi())
            self.cuda_version = found[1] if found else "unknown"

    @property
    def has_host_pids(self) -> bool:
        return os.path.realpath("/proc/self/ns/pid").endswith("[4026531836]")

    def describe(self) -> dict[str, str]:
        versions = {name: version for name in _PACKAGES if (version := installed_version(name))}
        return {
            "Build": subprocess.check_output([PROGRAMS / "mosectl", "--version"], text=True).strip(),
            "System": platform.platform() + ("" if self.has_host_pids else ", in a container or under WSL"),
            "Driver": f"{self.driver_version} (CUDA {self.cuda_version})",
            "GPUs": ", ".join(gpu.model for gpu in self.gpus),
            "Python": platform.python_version(),
            "Packages": ", ".join(f"{name} {version}" for name, version in versions.items()) or "none",
        }

    @contextlib.contextmanager
    def cluster(self, isolation: str = "off") -> Iterator["GpuCluster"]:
        with GpuCluster() as cluster:
            cluster.start(agents=0)
            home = self.directory / f"home-{isolation}"
            flags = [f"--isolation={isolation}", f"--data-dir={home}/data"]
            env: dict[str, object] = {**self._driver}
            if isolation != "off":
                env["HOME"] = home
                flags += [f"--worker-write={self.directory / 'driver'}"] if self.is_stand_in else []
            if self.is_stand_in:
                cluster.stage_env = {"STAND_IN_CONTEXTS": str(self._driver["STAND_IN_CONTEXTS"])}
            cluster.start_agent(1, *flags, env=env)
            cluster.wait_until_ready()
            yield cluster

    def note(self, subject: str, found: object) -> None:
        self.findings.append(f"{subject}: {found}")
        print(f"- {subject}: {found}", flush=True)

    def expect(self, subject: str, found: object, expected: object) -> None:
        self.require(subject, found, found == expected, expected)

    def require(self, subject: str, found: object, is_correct: bool, expected: object) -> None:
        if not is_correct:
            raise AssertionError(f"{subject}: found {found}, expected {expected}")
        self.note(subject, found)


class GpuCluster(Cluster):
    """A cluster with one agent and at most one pipeline."""

    def __init__(self) -> None:
        super().__init__()
        #: Variables for all stages.
        self.stage_env: dict[str, str] = {}

    def serve(self, stages: list[dict[str, Any]], **settings: Any) -> None:
        """Deploys the stages. Each has a route with its name, unless `settings` has others."""
        env = {"BALLAST_BYTES": str(BALLAST)} | self.stage_env
        stages = [{"timeout": "2m"} | stage | {"env": env | stage.get("env", {})} for stage in stages]
        routes = [{"path": f"/{stage['name']}", "stages": [stage["name"]]} for stage in stages]
        manifest = {"pipeline": "gpu", "source": HERE, "timeout": "2m", "stages": stages, "routes": routes}
        self.deploy(manifest | settings, "--timeout=45m", timeout=None)

    def revision(self) -> Any:
        return self.status()["pipelines"][0]

    def post_all(self, path: str, values: list[Any]) -> list[str]:
        """Sends a request for each value, all at the same time."""

        def post(value: Any) -> str:
            return fetch_text(self.url + path, json.dumps(value).encode(), {"content-type": "application/json"})

        with ThreadPoolExecutor(len(values)) as threads:
            return list(threads.map(post, values))

    def gpu_metric(self, name: str) -> list[float]:
        """Returns the values of a GPU metric in the order of the GPUs."""
        text = fetch_text(f"{self.agent_url()}/metrics")
        samples = re.findall(rf'mosec_agent_gpu_{name}{{gpu="(\d+)"}} (\S+)', text)
        return [float(value) for _, value in sorted(samples, key=lambda sample: int(sample[0]))]


def installed_version(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


def _list_gpus() -> list[Gpu]:
    text = _run_smi("--query-gpu=uuid,name,memory.total,power.draw", "--format=csv,noheader,nounits")
    gpus = []
    for uuid, model, memory, power in csv.reader(text.splitlines(), skipinitialspace=True):
        gpus.append(Gpu(uuid, model, int(memory) if memory.isdecimal() else None, power[0].isdigit()))
    return gpus or sys.exit("nvidia-smi lists no GPU: run this test on a machine with an NVIDIA GPU")


def _run_smi(*arguments: str) -> str:
    try:
        return subprocess.check_output(["nvidia-smi", *arguments], text=True)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot list GPUs: {error}: run this test on a machine with an NVIDIA GPU and its driver")
