"""Tests the dry-run code that does not need the native extension. `test_service.py` tests complete dry runs."""

import json
import os
from pathlib import Path
from types import MappingProxyType
from typing import Any

import pytest
from kit import Program

from mosec import Worker
from mosec._modes import dry_run, usage


class Echo(Worker):
    def forward(self, data: Any) -> Any:
        return data


def make_worker(max_batch_size: int = 1, **attributes: Any) -> Worker:
    worker = Echo()
    worker.stage, worker.max_batch_size = "Echo_1", max_batch_size
    vars(worker).update(attributes)
    return worker


@pytest.mark.parametrize(
    ("worker", "requests"),
    [
        (make_worker(), []),
        (make_worker(example=0), [0]),
        (make_worker(example=[1, 2]), [[1, 2]]),
        (make_worker(max_batch_size=4, example=[1, 2]), [1, 2]),
        (make_worker(max_batch_size=4, example="word"), ["word"]),
        (make_worker(multi_examples=[{"a": 1}, 2]), [{"a": 1}]),
        (make_worker(max_batch_size=4, multi_examples=[[1], [2]]), [1]),
        (make_worker(example=1, multi_examples=[2]), [1]),
    ],
)
def test_example_is_converted_to_requests(worker: Worker, requests: list[Any]) -> None:
    assert list(dry_run.example_requests(worker)) == requests


@pytest.mark.parametrize(
    ("example", "described"), [({"a": 1}, {"a": 1}), (MappingProxyType({}), "mappingproxy({})"), (b"x", "b'x'")]
)
def test_worker_replaces_request_numbers_with_its_example(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, example: Any, described: Any
) -> None:
    monkeypatch.setenv("MOSEC_INTERNAL_DRY_RUN", str(tmp_path))
    assert dry_run.is_on()
    worker = make_worker(example=example)
    dry_run.use_example(worker)
    assert worker.deserialize(bytearray(b"0")) is example
    assert json.loads((tmp_path / "example_Echo_1.json").read_text()) == {"request": described, "items": 1}


def test_dry_run_uses_one_worker_per_stage_and_a_long_timeout() -> None:
    stage = {"name": "A_1", "replicas": 3, "timeout": 5, "env": [{"a": "1"}, {"a": "2"}, {"a": "3"}], "attempts": 3}
    spec = dry_run.adapt_spec({"stages": [stage], "timeout": 3000, "routes": []})
    (changed,) = spec["stages"]
    assert changed | {"timeout": 0} == {
        "name": "A_1",
        "replicas": 1,
        "timeout": 0,
        "env": [{"a": "1"}],
        "attempts": 3,
        "delivery": "at_most_once",
    }
    assert changed["timeout"] == spec["timeout"] >= 600_000
    assert stage["replicas"] == 3, "the service's specification is unchanged"


def test_resource_usage_is_read_from_the_process() -> None:
    assert usage.cpu_seconds(os.getpid()) > 0 and usage._cpu_seconds_in_ticks(os.getpid()) >= 0
    assert usage.max_rss_bytes(os.getpid()) > 1024 * 1024
    assert (usage.cpu_seconds(None), usage.max_rss_bytes(None)) == (0, 0)


SPLITTING_CALLEE = """
from mosec import Server, Worker

class Lengths(Worker):
    example = ["a", "bb"]

    def split_request(self, request):
        return request["texts"]

    def forward(self, texts):
        return [len(text.encode()) for text in texts]

    def join_results(self, request, lengths):
        return dict(zip(request["texts"], lengths))

class Caller(Worker):
    example = {"texts": ["ccc", "d"]}

    def __init__(self, lengths):
        self.lengths = lengths

    async def forward(self, data):
        assert await self.lengths(data) == {"ccc": 3, "d": 1}

if __name__ == "__main__":
    server = Server()
    server.append_worker(Caller, calls={"lengths": server.append_worker(Lengths, max_batch_size=4, route="/lengths")})
    server.run()
"""


def test_callee_splits_calls_but_not_its_example(tmp_path: Path) -> None:
    with Program(tmp_path, SPLITTING_CALLEE, "--dry-run") as program:
        assert program.result().count("dry run result") == 2
