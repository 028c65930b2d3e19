"""Deploys models on the GPUs of this machine, and writes a report for a bug report. `make test-gpu` runs this script.

It does not use pytest, because machines without a network may have only PyTorch. The GPUs must be idle.
"""

import argparse
import sys
import tempfile
import traceback
from collections.abc import Callable
from pathlib import Path

import gpu_checks
from gpu_machine import Machine, NotRun
from gpu_report import Report

CHECKS: dict[str, Callable[[Machine], None]] = {
    "detection": gpu_checks.detection,
    "pytorch": gpu_checks.pytorch,
    "unused-gpu": gpu_checks.unused_gpu,
    "two-gpus": gpu_checks.two_gpus,
    "preload": gpu_checks.preload,
    "isolation": gpu_checks.isolation,
    "onnx": gpu_checks.onnx,
    "conda": gpu_checks.conda,
    "vllm": gpu_checks.vllm,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=CHECKS, default=list(CHECKS), help="run only these checks")
    parser.add_argument("--offline", action="store_true", help="leave out the checks that download packages")
    parser.add_argument("--stand-in", action="store_true", help="use a stand-in for the driver, and compute on the CPU")
    parser.add_argument("--report", type=Path, default=Path("target/gpu-report.md"), help="file for the report")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        machine = Machine(Path(directory), options.stand_in, options.offline)
        report = Report(machine.describe())
        for name in options.only:
            print(f"== {name}", flush=True)
            run(name, machine, report)
    options.report.parent.mkdir(parents=True, exist_ok=True)
    options.report.write_text(report.to_markdown())
    print(f"\n{report.to_markdown()}\nThis report is in {options.report}.")
    sys.exit(report.has_failures)


def run(name: str, machine: Machine, report: Report) -> None:
    """Runs one check. A failure does not stop the others, because the owner of the GPU may not run them again."""
    machine.findings = []
    try:
        CHECKS[name](machine)
    except NotRun as reason:
        report.add(name, "not run", [*machine.findings, str(reason)])
    except Exception as error:
        report.add(name, "FAILED", machine.findings, "".join(traceback.format_exception(error)))
    else:
        report.add(name, "passed", machine.findings)


if __name__ == "__main__":
    main()
