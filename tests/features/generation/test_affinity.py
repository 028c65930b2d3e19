"""Affinity with three replicas on two agents, and two gateways."""

import os
import signal
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import mean

import pytest
from counting_model import CountingModel
from kit import Cluster, fetch_text, read_metric, wait_until
from support import APP, PIPELINE, Stream, deploy, llama_stage, ready_replicas

THREE_REPLICAS = {"replicas": 3, "spread": {"by": "node"}}
# Enough to reach each replica. The hashes are the same in each run.
SESSIONS = 32
# Share of the sessions that may move between other replicas if one is added or removed. Gateways select a node by its
# number of replicas, so about an eighth moves. Without consistent hashing, it would be at least half.
MAX_MOVED = 1 / 3


def open_stream(url: str, session: int, until: Path | None = None) -> Stream:
    return Stream(url, "app", 1, until, headers={"x-session": f"session-{session}"})


def locate_sessions(url: str) -> list[int]:
    """Sends a request for each session. Returns the process IDs of the replicas."""
    return [open_stream(url, session).finish().replica.pid for session in range(SESSIONS)]


def wait_for_agreement(cluster: Cluster, replicas: int) -> list[int]:
    """Waits until both gateways use this number of replicas in the same way. Returns the replica of each session."""

    def agreement() -> list[int] | None:
        first, second = map(locate_sessions, cluster.urls)
        return first if first == second and len(set(first)) == replicas else None

    return wait_until(agreement, f"both gateways send each session to the same one of {replicas} replicas")


def is_idle(url: str) -> bool:
    """Returns whether all slots are free. A gateway frees a slot shortly after the end of a response."""
    return read_metric(url, "mosec_dispatch_in_flight_batches") == 0


def moved_share(before: list[int], after: list[int]) -> float:
    """Returns the share of moved sessions, except for those whose replica was added or removed."""
    return mean(old != new for old, new in zip(before, after, strict=True) if old in after and new in before)


def test_conversations_stay_on_their_replica(cluster: Cluster, tmp_path: Path, is_full: bool) -> None:
    turns = 10 if is_full else 4
    model = tmp_path / "count.gguf"
    CountingModel().write_gguf(model)
    deploy(cluster, llama_stage(model) | THREE_REPLICAS | {"affinity": "prompt"})
    assert set(ready_replicas(cluster).values()) == {"agent-1", "agent-2"}

    def converse(number: int) -> Counter[int]:
        history = [{"role": "system", "content": "Count."}, {"role": "user", "content": f"I am {number}."}]
        pids: Counter[int] = Counter()
        for turn in range(turns):
            history.append({"role": "assistant", "content": f" {turn}"})
            pids[Stream(cluster.urls[turn % 2], "llama", history=history).finish().replica.pid] += 1
            history.append({"role": "user", "content": "?"})
        return pids

    with ThreadPoolExecutor(8) as threads:
        favorites = [pids.most_common(1)[0] for pids in threads.map(converse, range(SESSIONS))]
    share = sum(requests for _, requests in favorites) / (SESSIONS * turns)
    conversations = sorted(Counter(pid for pid, _ in favorites).values())
    print(f"\n{share:.1%} of the requests reached the replica of their conversation; by replica: {conversations}")
    assert share >= 0.9
    assert len(conversations) == 3


@pytest.mark.long
def test_sessions_move_if_replicas_are_full_dead_or_new(cluster: Cluster, release: Path) -> None:
    slots = 4
    deploy(cluster, APP | THREE_REPLICAS | {"affinity": "header:x-session", "max_concurrency": slots})
    before = wait_for_agreement(cluster, 3)

    # One replica is alone on its node. The requests for the others can move within their node.
    for pid in set(before):
        session = before.index(pid)
        release.unlink(missing_ok=True)
        wait_until(lambda: all(map(is_idle, cluster.urls)), "earlier requests have ended")
        streams = [open_stream(cluster.urls[index % 2], session, release) for index in range(slots)]
        assert {stream.replica.pid for stream in streams} == {pid}
        for url in cluster.urls:
            assert open_stream(url, session).finish().replica.pid != pid, "the replica is full"
        release.touch()
        for stream in streams:
            stream.finish()
    assert wait_for_agreement(cluster, 3) == before, "sessions return when their replica has capacity"

    dead = before[0]
    os.kill(dead, signal.SIGKILL)
    for url in cluster.urls:
        after = locate_sessions(url)
        assert set(before) - set(after) == {dead}
        assert moved_share(before, after) <= MAX_MOVED

    before = wait_for_agreement(cluster, 3)
    cluster.mosectl("scale", PIPELINE, "app=4")
    after = wait_for_agreement(cluster, 4)
    assert moved_share(before, after) <= MAX_MOVED


def test_a_long_request_after_quick_ones_does_not_block_another_gateway(cluster: Cluster, tmp_path: Path) -> None:
    stage = {"name": "add", "engine": "python engine.py 0 127.0.0.1 0 {port}", "env": {"RANKS": "1", "STATE": tmp_path}}
    stage |= {"replicas": 2, "spread": {"by": "node"}, "max_concurrency": 1, "affinity": "header:x-session"}
    source = Path(__file__).with_name("ranks")
    cluster.deploy({"pipeline": PIPELINE, "source": source, "stages": [stage], "routes": [{"path": "/v1"}]})

    def add(gateway: int, number: int) -> int:
        return int(fetch_text(f"{cluster.urls[gateway]}/v1/completions", b"%d" % number, {"x-session": "a"}))

    # Gateways now send requests without asking for a place.
    assert [add(number % 2, number) for number in range(100)] == list(range(1, 101))
    (hold := tmp_path / "hold").touch()
    with ThreadPoolExecutor(1) as threads:
        try:
            wait_until(lambda: all(map(is_idle, cluster.urls)), "earlier requests have ended")
            held = threads.submit(add, 0, -1)
            wait_until((tmp_path / "held").exists, "a held request")
            assert add(1, 1) == 2
        finally:
            hold.unlink()
        assert held.result() == 0
