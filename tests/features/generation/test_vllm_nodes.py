"""vLLM serves the counting model with `nodes`, on hosts that share no memory. Runs only with `--vllm PROGRAM`.

Each rank has half of the vocabulary, so the answers need both.
"""

import contextlib
import json
import random
import shlex
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest
from counting_model import LAST_NUMBER, CountingModel, continuation
from kit import TIMEOUT, Cluster, Load, Network, fetch_text, is_running, read_metric

START_TIMEOUT = 900
# Two replicas, and a node that replaces the lost one.
NODES = 5
TOKENS = 8
JSON = {"content-type": "application/json"}


class Hosts(Cluster):
    """Each node is a host of the network, and has one GPU, which a rank needs but does not use."""

    def start_hosts(self, network: Network) -> None:
        self.addresses["member-1"] = f"{network.address(0)}:7000"
        self.start_member(1, "--node-grace=10s")
        for number in range(1, NODES + 1):
            address = network.address(number)
            self.addresses[f"agent-{number}"] = f"{address}:7001"
            self.admin_addresses[f"agent-{number}"] = f"{address}:7002"
            flags = ("--gpu=declared:1GiB", "--worker-env=VLLM_HOST_IP")
            self.start_agent(number, *flags, launcher=network.add_host(number), env={"VLLM_HOST_IP": address})
        self.start_gateway()
        self.wait_until_ready()

    def count(self) -> None:
        number = random.randint(1, LAST_NUMBER)
        request = {"model": "count", "prompt": f"after {number}", "max_tokens": TOKENS, "temperature": 0}
        text = fetch_text(f"{self.url}/v1/completions", json.dumps(request).encode(), JSON)
        assert json.loads(text)["choices"][0]["text"] == continuation(number, TOKENS)

    def load(self) -> Load:
        return Load(*[self.count] * 4, pause=0)

    def retries(self) -> float:
        return read_metric(self.url, "mosec_dispatch_retries_total", required=False)

    def gets_requests(self, rank: Any) -> bool:
        return read_metric(self.admin_addresses[rank["node"]], "mosec_agent_ready_workers", required=False) > 0

    def break_under_load(self, ranks: list[Any], fault: Callable[[list[Any]], None]) -> None:
        """Returns when all processes of the replica have ended, and the other replica has answered further requests."""
        ending, retries = processes(ranks), self.retries()
        with self.load() as load:
            load.wait_for_responses(5)
            assert self.gets_requests(ranks[0])
            start = time.monotonic()
            fault(ranks)
            load.wait_until(lambda: not self.gets_requests(ranks[0]), "rank 0 to leave its pool")
            print(f"{fault.__name__}: routing stops within {time.monotonic() - start:.1f} s", flush=True)
            wait_for_end(load, ending)
            load.wait_for_responses(5)
        print(
            f"{fault.__name__}: {sum(load.counts)} exact responses, {self.retries() - retries:.0f} retries", flush=True
        )

    def wait_for_replicas(self, without: list[Any]) -> list[list[Any]]:
        """Waits until two replicas serve without these ranks. Returns the ranks of each, in their order."""

        def find() -> list[list[Any]] | None:
            ranks = [rank for revision in self.status()["pipelines"] for rank in revision["replicas"]]
            old = {it["pid"] for it in without}
            if len(ranks) != 4 or any(it["state"] != "ready" or it["pid"] in old for it in ranks):
                return None
            return [ranks[:2], ranks[2:]]

        return self.wait_until(find, "two ready replicas", timeout=START_TIMEOUT, pause=2)


def manifest(program: str, model: Path, version: int) -> dict[str, Any]:
    command = shlex.join([program, "serve", str(model)]) + (
        " --served-model-name count --enforce-eager --max-model-len 256 --kv-cache-memory-bytes 16M"
        " --tensor-parallel-size 2 --nnodes 2 --node-rank {rank} --master-addr {leader} --master-port {leader_port}"
    )
    env = {"GLOO_SOCKET_IFNAME": Network.INTERFACE, "TORCHDYNAMO_DISABLE": 1, "VERSION": version}
    env |= {"OMP_NUM_THREADS": 1, "VLLM_CPU_OMP_THREADS_BIND": "nobind", "VLLM_NO_USAGE_STATS": 1, "HF_HUB_OFFLINE": 1}
    stage = {"name": "vllm", "replicas": 2, "nodes": 2, "gpus": 1, "env": env, "start_timeout": f"{START_TIMEOUT}s"}
    stage |= {"engine": f"{command} --uds {{socket}}", "other_nodes": f"{command} --headless"}
    # Requests may wait half of this time for a restart, and the clients wait all of it.
    stage["timeout"] = f"{TIMEOUT}s"
    return {"pipeline": "count", "source": model, "stages": [stage]}


def processes(ranks: list[Any]) -> list[psutil.Process]:
    return [process for it in ranks for process in psutil.Process(it["pid"]).children(recursive=True)]


def wait_for_end(load: Load, ending: list[psutil.Process]) -> None:
    load.wait_until(lambda: not any(is_running(it.pid) for it in ending), f"the end of {ending}")


def kill_worker_of_rank_1(ranks: list[Any]) -> None:
    (worker,) = (it for it in processes(ranks[1:]) if it.name().startswith("VLLM::Worker"))
    worker.kill()


def kill_server_of_rank_0(ranks: list[Any]) -> None:
    (server,) = (it for it in psutil.Process(ranks[0]["pid"]).children() if "serve" in it.cmdline())
    server.kill()


def test_no_request_fails_after_a_killed_rank_a_lost_node_and_an_update(
    host_network: Network, tmp_path: Path, pytestconfig: pytest.Config
) -> None:
    name = pytestconfig.getoption("--vllm")
    program = shutil.which(name or "")
    assert program, f"cannot find the program {name!r}: pass the path of vllm"
    program = str(Path(program).absolute())
    CountingModel().write_hugging_face(tmp_path)

    with Hosts() as hosts:
        hosts.start_hosts(host_network)
        start = time.monotonic()
        hosts.deploy(manifest(program, tmp_path, 1), timeout=4 * START_TIMEOUT)
        print(f"\ndeployed after {time.monotonic() - start:.0f} s", flush=True)

        def lose_node_of_rank_1(ranks: list[Any]) -> None:
            node = ranks[1]["node"]
            host_network.disconnect(int(node.removeprefix("agent-")))
            remains = psutil.Process(hosts.daemons[node].pid).children(recursive=True)
            hosts.kill(node)
            for process in remains:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()

        # The replicas take turns, so each has to answer all requests after its restart.
        replicas = hosts.wait_for_replicas(without=[])
        for turn, fault in enumerate((kill_worker_of_rank_1, lose_node_of_rank_1)):
            victim, other = replicas[turn], replicas[1 - turn]
            hosts.break_under_load(victim, fault)
            # vLLM spins for a while after each request, so more load would slow down the start.
            with Load(hosts.count, pause=10):
                replicas = hosts.wait_for_replicas(without=victim)
            assert [it["pid"] for it in replicas[1 - turn]] == [it["pid"] for it in other]

        old = replicas[0] + replicas[1]
        ending, start = processes(old), time.monotonic()
        with hosts.load() as load:
            hosts.deploy(manifest(program, tmp_path, 2), timeout=4 * START_TIMEOUT)
            replicas = hosts.wait_for_replicas(without=old)
            wait_for_end(load, ending)
            load.wait_for_responses(5)
        print(f"update: {sum(load.counts)} exact responses in {time.monotonic() - start:.0f} s", flush=True)

        hosts.break_under_load(replicas[0], kill_server_of_rank_0)
