"""Compares the reports about a failed engine with the examples that the tests of the node agent read."""

import json
import subprocess
from pathlib import Path

import pytest

from mosec._engines import reports

EXAMPLES = json.loads((Path(__file__).parents[2] / "node-agent/src/supervisor/engine_reports.json").read_text())


def write_report(example):
    if "program" in example:
        with pytest.raises(FileNotFoundError) as error:
            subprocess.Popen([example["program"]])
        return reports.cannot_start(example["program"], error.value)
    was_ready = example["start_failure"] is None
    if "signal" in example["end"]:
        return reports.has_ended(-example["end"]["signal"], was_ready)
    return reports.has_ended(example["end"]["code"], was_ready)


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example["report"][:50])
def test_a_report_has_the_text_that_agents_read(example):
    assert write_report(example) == example["report"]
