"""Runs the script of `make test-gpu` with a stand-in for NVIDIA's driver, so that it works when a real GPU gets it."""

import os
import re

from kit import ROOT, Sandbox

SCRIPT = ROOT / "tests/environments/gpu/check.py"


def run(sandbox, *flags, **options):
    """Returns the report, and the result of each check."""
    file = sandbox.directory / "report.md"
    env = {"PYTHONPATH": ROOT / "tests/support"} | options.pop("env", {})
    sandbox.run("python", SCRIPT, "--stand-in", f"--report={file}", *flags, env=env, timeout=None, **options)
    report = file.read_text()
    return report, dict(re.findall(r"(?m)^\| ([a-z-]+) \| ([A-Za-z ]+) \|", report))


def test_the_checks_pass():
    is_long = "MOSEC_TEST_LONG" in os.environ
    with Sandbox() as sandbox:
        report, results = run(sandbox, *([] if is_long else ["--offline"]))
    # These depend on the machine.
    assert {results.pop("isolation"), results.pop("unused-gpu")} <= {"passed", "not run"}, report
    expected = dict.fromkeys(["detection", "pytorch", "two-gpus", "preload", "onnx"], "passed")
    assert results == expected | {"conda": "passed" if is_long else "not run", "vllm": "not run"}, report
    assert "a stand-in, so no model ran on a GPU" in report and "444444444444" not in report


def test_a_failure_is_in_the_report_and_does_not_stop_other_checks():
    with Sandbox() as sandbox:
        report, results = run(sandbox, "--only", "detection", "vllm", env={"CUDA_VISIBLE_DEVICES": "0"}, status=1)
    assert results == {"detection": "FAILED", "vllm": "not run"}
    assert "detected GPUs: found ['Stand-in 80GB'], expected" in report and "== agent-1" in report
