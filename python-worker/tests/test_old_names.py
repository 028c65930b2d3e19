"""Names of earlier releases have the effect of the current ones."""

import importlib
import queue
import subprocess
import threading
from types import SimpleNamespace

import msgspec
import pytest

import mosec
from mosec import Context, Worker, _old_names, errors, runner


def test_context_takes_its_first_argument_names():
    state = SimpleNamespace(request_id=lambda: 255)
    assert Context(watch=state, names=["a"]).request_id == Context(state, ["a"]).request_id == "00000000000000ff"
    with pytest.raises(TypeError, match="other"):
        Context(other=state)


def test_errors_have_their_first_function_name():
    assert errors.describe is errors.to_response


@pytest.mark.parametrize(("old", "current"), _old_names.MODULES.items())
def test_modules_have_their_first_names(old, current):
    module = importlib.import_module(current)
    assert getattr(mosec, old.removeprefix("mosec.")) is importlib.import_module(old) is module
    assert module.__name__ == module.__spec__.name == current


def test_models_are_encoded_with_the_arguments_of_each_release():
    point = msgspec.defstruct("Point", ["x"])
    assert mosec.models.encode(point(1), 1) == b'{\n "x": 1\n}'
    assert mosec.models.encode(point(1j), str) == b'{"x":"1j"}'
    assert mosec.models.to_builtins(point(1)) == {"x": 1}


def test_daemons_are_watched_without_a_with_block():
    daemons, messages = mosec.daemons.Daemons(), queue.Queue()
    daemons.register("a", subprocess.Popen("false"))
    daemons.watch(messages.put, 0.01, threading.Event())
    assert "[a] exited" in messages.get(timeout=60)
    assert (daemons.ended(), daemons.end()) == (("a", 1), ["a"])


def test_runner_creates_warms_up_and_closes_a_worker():
    calls = []
    model = type("Model", (Worker,), {"example": 7, "forward": calls.append, "close": lambda _: calls.append("close")})
    stage = {"name": "a", "max_batch_size": 1, "timeout": 500}
    worker, forward, timeout = runner.create_worker(model, {"replica": 2, "stage": stage})
    runner.warm_up(worker, forward)
    runner.close(worker, forward)
    assert (calls, runner.label(worker), timeout) == ([7, 7, "close"], "<a|2>", 0.5)
