"""Tests `--access-log` of `python server.py`, whose workers write to the same output."""

import json
from pathlib import Path

import pytest
from kit import Service, wait_until

from mosec._options import http_flags

SCRIPT = """
from mosec import Server, Worker

class Echo(Worker):
    def forward(self, data):
        print(data, end="")
        return data

if __name__ == "__main__":
    server = Server()
    server.append_worker(Echo)
    server.run()
"""


def test_lines_of_requests_and_of_unbuffered_workers_do_not_mix(tmp_path: Path) -> None:
    with Service(tmp_path, SCRIPT, "--access-log", env={"PYTHONUNBUFFERED": "1"}) as service:
        ids = [service.post("/inference", b'"first "')[1]["x-request-id"]]
        wait_until(lambda: ids[0] in service.output, "the first request is logged")
        ids.append(service.post("/inference", json.dumps("second\n").encode())[1]["x-request-id"])
        assert service.stop() == 0
    assert [line["request_id"] for line in service.log_fields("request")] == ids
    assert "first second" in service.output.splitlines()


@pytest.mark.parametrize(
    ("argv", "variable", "expected"),
    [
        ([], "", False),
        ([], "yes", True),
        (["--access-log", "--port", "1"], "", True),
        (["--access-log=false"], "1", False),
        (["--access"], "", False),
    ],
)
def test_the_flag_overrides_the_variable(
    monkeypatch: pytest.MonkeyPatch, argv: list[str], variable: str, expected: bool
) -> None:
    monkeypatch.setenv("MOSEC_ACCESS_LOG", variable)
    assert http_flags.has_access_log(argv) == expected


def test_a_flag_of_the_script_with_a_file_is_ignored_with_a_warning() -> None:
    with pytest.warns(RuntimeWarning, match="use --access-log=true"):
        assert http_flags.collect(["--access-log", "requests.log"]) == ()
