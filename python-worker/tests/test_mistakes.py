"""Tests that habits from other servers lead to a message with the remedy, while bodies stay those of MOSEC."""

import io
import logging
import pickle
import sys
import warnings
from collections.abc import Callable
from typing import Any

import fastapi
import pytest
import werkzeug
from PIL import Image
from starlette import responses
from test_loop import INFERENCE, make_worker, raise_in_forward, run_item

from mosec import Runtime, Server, Worker, inspect
from mosec._hints import results
from mosec._process.lifecycle import instantiate

Records = list[logging.LogRecord]


@pytest.mark.parametrize(
    ("forward", "hint"),
    [
        (raise_in_forward(fastapi.HTTPException(404)), "mosec.HTTPError(404, detail)"),
        (raise_in_forward(fastapi.HTTPException(307)), "mosec.Response("),
        (raise_in_forward(fastapi.exceptions.RequestValidationError([])), "mosec.ValidationError("),
        (lambda _: werkzeug.exceptions.abort(403), "mosec.HTTPError(403, detail)"),
        (lambda request: request.json(), "gets the decoded body"),
        (lambda _: float([0.5]), "set `max_batch_size` above 1"),
        (lambda _: pickle.loads(b"c__main__\nAbsent\n."), "a pickle needs this name"),
    ],
)
def test_exception_is_logged_with_its_remedy(forward: Callable[[Any], Any], hint: str, log_records: Records) -> None:
    assert [run_item(make_worker(forward), {}) for _ in range(2)] == [INFERENCE] * 2
    assert log_records[-1].getMessage().count(hint) == 1


@pytest.mark.parametrize(
    ("result", "hint"),
    [
        (responses.JSONResponse({}), "mosec.Response(body, status, headers)"),
        (werkzeug.Response(), "mosec.Response(body, status, headers)"),
        (responses.StreamingResponse([]), "write `yield`"),
        (responses.RedirectResponse("/a"), "status=307"),
        (responses.FileResponse("a"), "mosec.FileResponse"),
        (io.BytesIO(), "the bytes of the file"),
        (Image.new("L", (1, 1)), 'image.save(buffer, "PNG")'),
    ],
)
def test_result_is_logged_with_its_remedy(result: Any, hint: str, log_records: Records) -> None:
    assert run_item(make_worker(lambda _: result)) == (3, b"encoding error: encoding error")
    assert hint in log_records[0].getMessage()


def test_tuple_with_a_status_causes_one_warning(log_records: Records) -> None:
    results._warn_once.cache_clear()
    for result, count in [(("cat", 3), 0), ((1, 404), 0), (({}, 404), 1), (({}, 404), 1)]:
        assert (run_item(make_worker(tuple), result)[0], len(log_records)) == (0, count)


class ForgetsSetup(Worker):
    def setup(self, device: str) -> None: ...

    def forward(self, data: Any) -> None: ...


class CallsSetup(ForgetsSetup):
    def __init__(self) -> None:
        self.setup("cpu")


class Predicts(Worker):
    def predict(self, data: Any) -> None: ...


@pytest.mark.parametrize(
    ("call", "hint"),
    [
        (lambda: Server().append_worker(CallsSetup()), "pass the class `CallsSetup` instead of an instance"),
        (lambda: Server().append_worker(fastapi.FastAPI()), "with `append_engine`"),
        (lambda: Server().append_worker(print), "derive a class from `mosec.Worker`"),
        (lambda: Server().append_worker(CallsSetup, max_wait_time=0.05), 'write 50 or "50ms"'),
        (lambda: Server().append_worker(CallsSetup, timeout=None), "a number of seconds"),
        (lambda: Server().append_worker(CallsSetup, gpu_memory=0.9), "a number of bytes"),
        (lambda: Server().append_worker(CallsSetup, num_replicas=2), "instead of `num_replicas`, use `num`"),
        (lambda: Server().append_worker(CallsSetup, replicas=0), "Server(idle_timeout="),
        (lambda: Server().append_worker(CallsSetup, num=0), "Server(idle_timeout="),
        (lambda: Server().append_engine("serve {port}", replicas=0), "Server(idle_timeout="),
        (lambda: Server().append_worker(CallsSetup, size=2), "args={'size': ...}"),
        (lambda: Server(CallsSetup()), "pass worker classes to `append_worker`"),
        (lambda: Server().run(port=1), "use the flag --port"),
    ],
)
def test_wrong_argument_has_a_note_that_deployments_also_show(call: Callable[[], Any], hint: str) -> None:
    with pytest.raises((AssertionError, TypeError)) as caught:
        call()
    assert hint in inspect._summary(caught.value) and hint not in str(caught.value)


def test_memory_without_a_unit_causes_a_warning(log_records: Records) -> None:
    Runtime(CallsSetup, memory="1GiB", max_memory=512)
    (record,) = log_records
    assert record.getMessage().startswith("max_memory=512 is a number of bytes: add a unit")


@pytest.mark.parametrize(
    ("worker", "expected"),
    [(ForgetsSetup, ["the server does not call ForgetsSetup.setup: call it in `__init__`"]), (CallsSetup, [])],
)
def test_unused_hook_causes_a_warning(worker: type[Worker], expected: list[str], log_records: Records) -> None:
    instantiate(worker, {"replica": 1, "stage": {"name": "a", "max_batch_size": 1}})
    assert [record.getMessage() for record in log_records] == expected
    assert inspect.check_worker(f"{__name__}:{worker.__name__}").get("warnings", []) == expected


def test_error_names_the_method_to_rename() -> None:
    assert inspect.check_worker(f"{__name__}:Predicts")["error"]["message"].endswith("rename `predict` to `forward`")


def test_script_that_ignores_warnings_learns_that_it_has_no_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["server.py", "--key-file", "a"])
    with warnings.catch_warnings(record=True, action="ignore") as caught:
        Server()
    assert "does not turn on API keys" in str(caught[0].message) and caught[0].filename == __file__


@pytest.mark.parametrize(("path", "has_hint"), [("weights/absent", True), ("/models/absent", False)])
def test_file_outside_the_model_directory_has_a_hint(path, has_hint, monkeypatch, log_records):
    monkeypatch.setenv("MOSEC_MODEL_DIR", "/models")
    run_item(make_worker(lambda data: io.FileIO(data)), path)
    assert ("MOSEC_MODEL_DIR" in log_records[-1].getMessage()) == has_hint
