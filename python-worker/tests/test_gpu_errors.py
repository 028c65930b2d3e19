"""Tests that a worker is replaced after an error that leaves its GPU unusable, and that no other request fails."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from kit import TIMEOUT, Program
from streams import StreamService, error_part, events

from mosec import HTTPError, ServerError, ValidationError
from mosec._process.gpu_errors import find_fatal

SCRIPT = Path(__file__).with_name("gpu_service.py")
ASSERT = "CUDA error: device-side assert triggered"
ILLEGAL = "an illegal memory access was encountered"
CUBLAS = "CUDA error: CUBLAS_STATUS_EXECUTION_FAILED when calling `cublasSgemm( handle, opa, opb)`"
RESTARTS, RETRIES = "mosec_agent_worker_restarts_total", "mosec_agent_retries_total"


def error_of(module: str, text: str, base: type[Exception] = Exception) -> Exception:
    return type("Error", (base,), {"__module__": module})(text)


def caused(error: BaseException, **links: BaseException) -> BaseException:
    for name, cause in links.items():
        setattr(error, f"__{name}__", cause)
    return error


@pytest.mark.parametrize(
    "error",
    [
        error_of("torch", f"{ASSERT}\nCUDA kernel errors might be asynchronously reported", RuntimeError),
        RuntimeError("CUDA error: misaligned address"),
        RuntimeError("CUDA error: uncorrectable ECC error encountered"),
        RuntimeError("CUDA error: the launch timed out and was terminated"),
        RuntimeError(f"CUDA driver error: {ILLEGAL}"),
        RuntimeError("HIP error: unspecified launch failure"),
        RuntimeError(f"Triton Error [CUDA]: {ILLEGAL}"),
        RuntimeError(f"CUDA failed with error {ILLEGAL}"),
        RuntimeError("transform: failed to synchronize: cudaErrorAssert: device-side assert triggered"),
        RuntimeError(f"The following operation failed in the TorchScript interpreter.\nRuntimeError: {ASSERT}"),
        RuntimeError(f"Caught RuntimeError in replica 0 on device 0.\nOriginal Traceback\nRuntimeError: {ASSERT}"),
        RuntimeError(CUBLAS),
        RuntimeError("cuDNN error: CUDNN_STATUS_MAPPING_ERROR"),
        RuntimeError("NCCL Error 1: unhandled cuda error"),
        error_of("onnxruntime.capi.state", f"[ONNXRuntimeError] : 1 : FAIL : CUDA failure 700: {ILLEGAL} ; GPU=0"),
        error_of("cupy_backends.cuda.api.runtime", f"cudaErrorIllegalAddress: {ILLEGAL}", RuntimeError),
        error_of("jaxlib.xla_extension", "INTERNAL: Failed to launch CUDA kernel: CUDA_ERROR_ILLEGAL_ADDRESS"),
        caused(ValidationError("bad input"), context=RuntimeError(ASSERT)),
        caused(KeyError(), cause=caused(OSError(), context=RuntimeError(ASSERT))),
        ExceptionGroup("tasks", [ValueError(), RuntimeError(ASSERT)]),
        ValueError(RuntimeError(ASSERT)),
        ServerError(ASSERT),
        HTTPError(503, ASSERT),
    ],
    ids=lambda error: repr(error)[:60],
)
def test_fatal_errors_are_recognized(error: BaseException) -> None:
    assert find_fatal(error)


class Unprintable(RuntimeError):
    def __str__(self) -> str:
        raise ValueError


def cycle() -> BaseException:
    first = RuntimeError()
    return caused(first, context=caused(RuntimeError(), cause=first))


@pytest.mark.parametrize(
    "error",
    [
        error_of("torch", "CUDA out of memory. Tried to allocate 700.00 MiB", RuntimeError),
        RuntimeError("CUDA error: out of memory"),
        RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"),
        RuntimeError("CUDA error: invalid configuration argument"),
        RuntimeError("CUDA error: too many resources requested for launch"),
        RuntimeError("cuDNN error: CUDNN_STATUS_NOT_SUPPORTED"),
        # Texts of clients and of other servers.
        *(kind(ASSERT) for kind in (ValueError, KeyError, ValidationError)),
        HTTPError(404, ASSERT),
        RuntimeError(f"cannot translate {ASSERT}"),
        type("StatusError", (Exception,), {"response": None})(ASSERT),
        Unprintable(),
        cycle(),
    ],
    ids=lambda error: repr(error)[:60],
)
def test_other_errors_keep_the_worker(error: BaseException) -> None:
    assert find_fatal(error) is None


def test_state_of_the_gpu_decides_unclear_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    errors: list[str] = []

    def default_stream(device: int) -> Any:
        assert device == 1, ASSERT
        if errors:
            raise RuntimeError(errors[-1])
        return SimpleNamespace(query=lambda: True)

    cuda = SimpleNamespace(
        is_initialized=lambda: True,
        device_count=lambda: 2,
        memory_reserved=[0, 1].__getitem__,
        default_stream=default_stream,
    )
    monkeypatch.setitem(sys.modules, "torch.cuda", cuda)
    assert find_fatal(RuntimeError(CUBLAS)) is None
    errors.append("CUDA error: operation not permitted when stream is capturing")
    assert find_fatal(RuntimeError(CUBLAS)) is None
    errors.append(ASSERT)
    assert find_fatal(ServerError("the model has failed")) == ASSERT


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StreamService]:
    batch = {"max_batch_size": 3, "max_wait_time": TIMEOUT * 1000}
    stages: dict[str, Any] = {name: {} for name in ("Plain", "Async", "Yields")}
    stages |= {"Batch": batch, "Groups": batch, "Steps": {"max_batch_size": 4}}
    stages |= {name: {"max_concurrency": 4} for name in ("Concurrent", "AsyncYields")}
    with StreamService(tmp_path_factory.mktemp("gpu"), script=SCRIPT, **stages) as service:
        yield service
        assert service.stop() == 0, service.output


def status(response: Any) -> int:
    response.begin()
    return response.status


@pytest.mark.parametrize(
    ("worker", "place"),
    [
        *(("Plain", place) for place in ("forward", "deserialize", "serialize", "wrapped", "returned")),
        ("Async", "forward"),
        ("Concurrent", "returned"),
        ("Concurrent", "deserialize"),
        ("Yields", "forward"),
        ("Steps", "start"),
        ("Steps", "forward"),
    ],
)
def test_only_the_bad_request_fails(service: StreamService, worker: str, place: str) -> None:
    gate, restarts, seen = f"{worker} {place}", service.metric(RESTARTS), len(service.log_fields(f"{place} waits"))
    bad = service.send(worker, bad=place, gate=gate)
    service.wait_for_log(f"{place} waits", seen + 1)
    waiting = [service.send(worker) for _ in range(6)]
    service.open_gate(gate)
    assert status(bad) == 500
    assert [status(response) for response in waiting] == [200] * 6
    assert service.metric(RESTARTS) == restarts + 1
    assert f"the process can no longer use its GPU: {ASSERT}" in service.output


def test_waiting_requests_lose_no_attempt(service: StreamService) -> None:
    """Each request in the ring, or with a connection, would otherwise count as a retry."""
    for worker in ("Plain", "Steps"):
        for _ in range(20):  # a worker gets several batches at a time when it is known to be fast
            assert service.call(worker)[0] == 200
        retries, seen = service.metric(RETRIES), len(service.log_fields("forward waits"))
        bad = service.send(worker, bad="forward", gate=f"{worker} attempt")
        service.wait_for_log("forward waits", seen + 1)
        waiting = [service.send(worker) for _ in range(3)]
        service.open_gate(f"{worker} attempt")
        assert [status(response) for response in (bad, *waiting)] == [500, 200, 200, 200]
        # The agent also counts the bad request if the gateway has not read from its connection yet.
        assert service.metric(RETRIES) <= retries + (worker == "Steps")


def post_batch(service: StreamService, worker: str, *items: Any) -> list[int]:
    return [response[0] for response in service.post_all(f"/{worker}", [json.dumps(item).encode() for item in items])]


def test_whole_call_fails_but_not_the_other_groups(service: StreamService) -> None:
    assert post_batch(service, "Batch", {}, {"bad": "forward"}, {}) == [500] * 3
    assert post_batch(service, "Batch", {}, {}, {}) == [200] * 3
    for costs in ((1, 1, 2), (2, 1, 1)):
        first, *others = ({"cost": cost} for cost in costs)
        expected = [500, 500 if costs[0] == 1 else 200, 200]
        assert post_batch(service, "Groups", {**first, "bad": "forward"}, *others) == expected


def test_error_of_a_decoder_does_not_fail_its_batch(service: StreamService) -> None:
    assert post_batch(service, "Batch", {}, {"bad": "deserialize"}, {}) == [200, 500, 200]


def test_concurrent_request_runs_again_if_its_response_has_not_begun(service: StreamService) -> None:
    other = service.send("Concurrent", waits="other")
    service.wait_for_log("other has started", 1)
    assert service.call("Concurrent", bad="forward")[0] == 500
    service.wait_for_log("other has started", 2)
    service.open_gate("other")
    assert status(other) == 200


@pytest.mark.parametrize(("worker", "place"), [("AsyncYields", "forward"), ("Steps", "start"), ("Steps", "end")])
def test_streams_that_have_begun_end_with_an_error(service: StreamService, worker: str, place: str) -> None:
    stream = service.open(worker, waits="never")
    assert service.call(worker, bad=place)[0] == (200 if place == "end" else 500)
    assert events(stream)[-1] == error_part("inference internal error", 500)
    assert service.call(worker)[0] == 200


def test_error_in_a_stream_replaces_the_worker(service: StreamService) -> None:
    first, error = events(service.open("Yields", bad="stream"))
    assert error == error_part("inference internal error", 500)
    assert events(service.open("Yields"))[0]["pid"] != first["pid"]


def test_error_in_the_warm_up_fails_the_start(tmp_path: Path) -> None:
    env = {"STAGES": json.dumps({"BadExample": {}}), "GATES": str(tmp_path)}
    with Program(tmp_path, SCRIPT, "--address", "127.0.0.1", "--port", "0", env=env) as program:
        assert program.process.wait(TIMEOUT) == 1
        assert "cannot start" in program.output and ASSERT in program.output
