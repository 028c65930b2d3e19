"""`--dry-run`: sends the first stage's example through one worker per stage and logs a report.

This module runs both in the service's process and in the workers. An example may consist of several requests. The
service sends only their numbers, and the first stage's worker replaces each number with the request. Everything else
works as for normal requests: batching, codecs between stages, time limits and errors.
"""

import json
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from mosec import _native, _old_names, errors
from mosec._modes import usage
from mosec._responses.complete import WEBSOCKET, unpack
from mosec.log import internal_logger
from mosec.worker import Worker, splits

# Environment variable with the directory for descriptions of the examples. Set only in workers of a dry run.
_DIRECTORY_VARIABLE = "MOSEC_INTERNAL_DRY_RUN"
# Timeout in milliseconds: one hour, because the first start may download a model.
_TIMEOUT = 60 * 60 * 1000


class DryRunError(Exception):
    """A worker did not start, or a request failed."""


def adapt_spec(spec: dict[str, Any]) -> dict[str, Any]:
    """Returns a copy of the specification with one worker per stage, a long timeout and no retries."""
    changes = {"replicas": 1, "timeout": _TIMEOUT, "delivery": "at_most_once"}
    stages = [stage | changes | {"env": stage["env"][:1]} for stage in spec["stages"]]
    return spec | {"stages": stages, "timeout": _TIMEOUT}


def run(spec: dict[str, Any], gateway: dict[str, Any], directory: str) -> None:
    """Runs the service that `spec` describes. Workers write descriptions of their examples to `directory`.

    Raises `DryRunError` if a worker does not start or a request fails.
    """
    logger = internal_logger()
    for route in spec["routes"]:
        names = [spec["stages"][stage]["name"] for stage in route["stages"]]
        logger.info("init dry run for endpoint %s with %s", route["path"], names)
    os.environ[_DIRECTORY_VARIABLE] = directory
    try:
        service = _native.DryRun(json.dumps({"spec": adapt_spec(spec), "gateway": gateway}))
    except RuntimeError as error:
        raise DryRunError(str(error)) from error
    finally:
        del os.environ[_DIRECTORY_VARIABLE]
    try:
        logger.info("dry run init successful")
        for number, route in enumerate(spec["routes"]):
            first = spec["stages"][route["stages"][0]]
            if "engine" not in first and first["mime"] != WEBSOCKET:
                _run_route(service, spec, number, directory)
    finally:
        service.stop()
    logger.info("dry run exit")


def is_on() -> bool:
    """Returns whether this process is a worker of a dry run."""
    return _DIRECTORY_VARIABLE in os.environ


def use_example(worker: Worker, gets_batches: bool = True, is_called: bool = False) -> None:
    """Makes a worker use its example instead of decoding requests, and writes a description of the example."""
    requests = example_requests(worker, gets_batches)
    description = {"request": _to_json_value(_example(worker)) if requests else None, "items": len(requests)}
    _description_path(os.environ[_DIRECTORY_VARIABLE], worker.stage).write_text(json.dumps(description))
    vars(worker)["deserialize"] = lambda data: requests[int(bytes(data))]
    # The example of a worker that splits requests contains items. Its callers still send whole requests.
    if splits(worker) and is_called:
        _split_only_calls(worker, requests)
    elif splits(worker):
        worker.split_request = None  # type: ignore[attr-defined]


class _ExampleItems(list[Any]):
    """A request that is already split."""


def _split_only_calls(worker: Any, items: Sequence[Any]) -> None:
    split, join = worker.split_request, worker.join_results
    vars(worker).update(
        deserialize=lambda data: _ExampleItems([items[int(bytes(data))]]),
        split_request=lambda request: request if type(request) is _ExampleItems else split(request),
        join_results=lambda request, results: results[0] if type(request) is _ExampleItems else join(request, results),
    )


def example_requests(worker: Worker, gets_batches: bool = True) -> Sequence[Any]:
    """Returns the worker's example as a list of requests. For a batching stage, the example is a batch."""
    example = _example(worker)
    if example is None:
        return []
    return example if gets_batches and worker.max_batch_size > 1 and isinstance(example, list | tuple) else [example]


def _example(worker: Worker) -> Any:
    """Returns `example`, or the first of `multi_examples`, or `None`."""
    if worker.example is not None:
        return worker.example
    return worker.multi_examples[0] if len(worker.multi_examples) > 0 else None


def _to_json_value(example: Any) -> Any:
    """Returns the example unchanged if JSON can represent it, otherwise as text."""
    try:
        json.dumps(example)
        return example
    except (TypeError, ValueError):
        return repr(example)


def _description_path(directory: str, stage: str) -> Path:
    # Names of stages may contain slashes, but no tabs.
    return Path(directory) / f"example_{stage}.json".replace("/", "\t")


def _run_route(service: _native.DryRun, spec: dict[str, Any], route: int, directory: str) -> None:
    logger = internal_logger()
    stages = list(spec["routes"][route]["stages"])
    example = json.loads(_description_path(directory, spec["stages"][stages[0]]["name"]).read_text())
    if example["items"] == 0:
        logger.info("cannot find the example in the 1st stage worker, skip warmup")
        return
    has_connections = bool(spec["stages"][stages[-1]].get("max_concurrency"))
    for stage in stages:  # the list grows
        stages += sorted(set(spec["stages"][stage].get("calls", {}).values()).difference(stages))
    pids = service.pids()
    cpu_before = {stage: usage.cpu_seconds(pids[stage]) for stage in stages}
    start = time.perf_counter()
    responses = service.send(route, [str(number).encode() for number in range(example["items"])])
    duration = time.perf_counter() - start
    for code, payload in responses:
        error = _http_error(payload) if has_connections and code == errors.OK else _error(code, payload)
        if error is not None:
            raise DryRunError(f"endpoint {spec['routes'][route]['path']}: {error.decode('utf-8', 'replace')}")
    metrics = [
        {
            "stage": spec["stages"][stage]["name"],
            "cpu_time_seconds": usage.cpu_seconds(pids[stage]) - cpu_before[stage],
            "max_rss_bytes": usage.max_rss_bytes(pids[stage]),
        }
        | usage.gpu_memory(pids[stage])
        for stage in stages
    ]
    report = {
        "request": example["request"],
        "result_size": sum(len(payload) for _, payload in responses),
        "warmup_duration": duration,
        "stage_metrics": metrics,
    }
    logger.info("dry run result: %s", json.dumps(report))


def _error(code: int, payload: bytes) -> bytes | None:
    """Returns the text of a response if it is an error."""
    if code == errors.RESPONSE:
        status, _, body = unpack(payload)
        return None if status < 400 else b"status %d: %b" % (status, body)
    return None if code == errors.OK else payload


def _http_error(response: bytes) -> bytes | None:
    """Same as `_error`, for the output of a `ResponseEncoder`."""
    head, _, body = response.partition(b"\r\n\r\n")
    if (status := int(head.split()[1])) >= 400:
        return body if b"\r\nmosec-error:" in head else b"status %d: %b" % (status, body)
    if b"\r\ntransfer-encoding:" in head and not response.endswith(b"\r\n0\r\n\r\n"):
        return b"the stream failed after it had begun: see the worker's error above"
    return None


_old_names.add_to(__name__)
