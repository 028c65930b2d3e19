"""vLLM serves the counting model on a cluster. Runs only with `--vllm PROGRAM`."""

import shlex
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import openai
import psutil
import pytest
from counting_model import CountingModel
from kit import Cluster, wait_until
from support import PIPELINE, Stream, client, deploy, ready_replicas, wait_for_exit

START_TIMEOUT = 900
SHARED_MEMORY = Path("/dev/shm")


class Resources:
    """The processes and temporary files of the running engine."""

    def __init__(self, cluster: Cluster, program: str) -> None:
        (pid,) = ready_replicas(cluster)
        replica = psutil.Process(pid)
        self.processes = [replica, *replica.children(recursive=True)]
        self.main = next(process for process in self.processes if program in process.cmdline()[:2])
        mapped = {Path(region.path) for process in self.processes for region in process.memory_maps()}
        self.shared_memory = [path for path in mapped if path.parent == SHARED_MEMORY and path.exists()]
        self.directory = Path(self.main.environ()["TMPDIR"])
        self.files = list(self.directory.iterdir())

    def wait_for_release(self) -> None:
        wait_for_exit(self.processes)
        for path in self.shared_memory + self.files:
            wait_until(lambda path=path: not path.exists(), f"{path} is deleted")
        print(
            f"released: {len(self.processes)} processes, {len(self.shared_memory)} files in {SHARED_MEMORY}, "
            f"{len(self.files)} temporary files"
        )


def check_streams(cluster: Cluster) -> None:
    requests, streams, tokens = 64, 16, 100
    with ThreadPoolExecutor(streams) as threads:
        lengths = threads.map(lambda url: Stream(url, "vllm", tokens).finish().tokens, cluster.urls * (requests // 2))
        assert list(lengths) == [tokens] * requests
    print(f"{requests} streams of {tokens} tokens, {streams} at a time, were exact")


def test_vllm_serves_and_leaves_nothing_behind(cluster: Cluster, tmp_path: Path, pytestconfig: pytest.Config) -> None:
    name = pytestconfig.getoption("--vllm")
    program = shutil.which(name or "")
    assert program, f"cannot find the program {name!r}: pass the path of vllm"
    program = str(Path(program).absolute())
    CountingModel().write_hugging_face(tmp_path)
    stage = {
        "name": "vllm",
        "engine": shlex.join([program, "serve", str(tmp_path)])
        + " --uds {socket} --served-model-name count --enforce-eager",
        "env": {"VLLM_CPU_KVCACHE_SPACE": 1, "OMP_NUM_THREADS": 1, "VLLM_NO_USAGE_STATS": 1, "HF_HUB_OFFLINE": 1},
    }
    start = time.monotonic()
    deploy(cluster, stage, step_timeout=START_TIMEOUT)
    print(f"\nready after {time.monotonic() - start:.0f} s")

    vllm = client(cluster.url, "vllm")
    assert [model.id for model in vllm.models.list()] == ["count"]
    assert vllm.completions.create(model="count", prompt="after 41", max_tokens=3).choices[0].text == " 42 43 44"
    with pytest.raises(openai.NotFoundError, match="other"):
        vllm.completions.create(model="other", prompt="after 41")
    check_streams(cluster)
    assert "/v1/chat/completions" in cluster.mosectl("logs", PIPELINE, "--tail=all")

    resources = Resources(cluster, program)
    stream = Stream(cluster.url, "vllm", 4000)
    stream.read()
    resources.main.kill()
    with pytest.raises(openai.APIError) as error:
        stream.finish()
    print(f"SIGKILL of the main process: the open stream raised {error.typename}")
    resources.wait_for_release()

    killed = resources.processes[0].pid
    wait_until(lambda: ready_replicas(cluster).keys() - {killed}, "vLLM has restarted", START_TIMEOUT)
    check_streams(cluster)

    resources = Resources(cluster, program)
    cluster.mosectl("delete", PIPELINE)
    print("deleted the pipeline")
    resources.wait_for_release()
