"""Names of earlier releases have the effect of the current ones."""

import importlib
from types import SimpleNamespace

import pytest

import mosec
from mosec import Context, _old_names, errors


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
