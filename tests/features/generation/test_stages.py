"""A generator behind a stage that batches requests on another node."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import openai
import pytest
from kit import TIMEOUT, Cluster, call, read_metric
from support import GENERATOR, Stream, deploy

PATH = "/generator/v1/chat/completions"
PREPARE = {
    "name": "prepare",
    "worker": "workers:Prepare",
    "max_batch_size": 8,
    "node_selector": {"node": "agent-2"},
    "max_wait": "200ms",
    "timeout": f"{TIMEOUT}s",
}


@pytest.fixture(scope="module")
def cluster(shared_cluster: Cluster) -> Cluster:
    generator = GENERATOR | {"replicas": 2, "node_selector": {"node": "agent-1"}}
    deploy(shared_cluster, PREPARE, generator, routes=[{"path": PATH}])
    return shared_cluster


def test_requests_of_a_batch_get_their_own_streams(cluster: Cluster) -> None:
    lengths = range(1, 33)
    with ThreadPoolExecutor(len(lengths)) as threads:
        streams = threads.map(lambda tokens: Stream(cluster.urls[tokens % 2], "generator", tokens).finish(), lengths)
        assert [stream.tokens for stream in streams] == [2 * tokens for tokens in lengths]
    agent = cluster.agent_url(2)
    assert read_metric(agent, "mosec_service_batch_size_sum") > read_metric(agent, "mosec_service_batch_size_count")


def test_single_response(cluster: Cluster) -> None:
    request = {"messages": [{"content": "after 41"}], "max_tokens": 1, "stream": False}
    chunks = call(cluster.url + PATH, request)
    assert [chunk["choices"][0]["delta"]["content"] for chunk in chunks] == [" 42", " 43"]


def test_error_of_the_earlier_stage(cluster: Cluster) -> None:
    with pytest.raises(openai.UnprocessableEntityError) as error:
        Stream(cluster.url, "generator", 0)
    assert "max_tokens must be positive" in error.value.body["message"]


def test_killed_generator_interrupts_only_open_streams(cluster: Cluster, release: Path) -> None:
    stream = Stream(cluster.url, "generator", until=release)
    os.kill(stream.replica.pid, signal.SIGKILL)
    with pytest.raises(openai.APIError):
        stream.finish()
    assert Stream(cluster.url, "generator").finish().replica != stream.replica
