"""Checks the examples of tests/README.md, and shows that the checks of the kit can fail."""

import re

import pytest

from kit import ROOT, Load, Sandbox, WaitTimeout, wait_until

EXAMPLES = dict(re.findall(r"```(\w+)\n(.*?)```", (ROOT / "tests/README.md").read_text(), re.DOTALL))


def test_rust_example_is_a_cluster_test():
    assert EXAMPLES["rust"] in (ROOT / "tests/features/cluster/example.rs").read_text()


def test_python_example_passes():
    exec(EXAMPLES["python"], names := {})
    names["test_no_request_fails_if_an_agent_dies"]()


@pytest.mark.parametrize(("client", "error"), [(lambda: False, AssertionError), (lambda: 1 / 0, ZeroDivisionError)])
def test_load_fails_if_one_client_does(client, error):
    with pytest.raises(error), Load(lambda: True, client):
        pass


def test_wait_ends_at_its_timeout_or_if_a_daemon_exits():
    with pytest.raises(WaitTimeout, match="expected: a result"):
        wait_until(lambda: 1 / 0, "a result", 0, ignore=(ZeroDivisionError,))
    with pytest.raises(AssertionError, match="exited with 3:\nreason"), Sandbox() as sandbox:
        sandbox.spawn("daemon", "sh", "-c", "echo reason; exit 3")
        sandbox.wait_until(lambda: False, "a result")
