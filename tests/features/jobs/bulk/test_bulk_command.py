"""`mosectl batch` with a script that has no keys."""

import json
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from jobs.bulk.calls import serve
from kit import Sandbox, free_address, free_port, read_metric

MAX_BYTES = 1000


@pytest.fixture
def box() -> Iterator[Sandbox]:
    with Sandbox() as box:
        yield box


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory = tmp_path_factory.mktemp("batch")
    with serve(directory, str(directory / "jobs.db"), 0, f"--max-request-size={MAX_BYTES}") as service:
        yield f"{service.url}/inference"


def write(box: Sandbox, bodies: list[Any]) -> None:
    (box.directory / "in").write_text("\n".join(map(json.dumps, bodies)))


def read(box: Sandbox) -> list[Any]:
    assert not (box.directory / "out.partial").exists()
    return [json.loads(line) for line in (box.directory / "out").read_text().splitlines()]


def test_results_and_errors_are_in_the_order_of_the_input(box: Sandbox, url: str) -> None:
    text = '\ufeff{"z": 1.10, "a": 18446744073709551617}\r\n\r\n"fail"\r\nnull\r\n"binary"\r\n{"error": 1}'
    ended = box.run("mosectl", "batch", f"{url}?a=1", "-", "out", "-ojson", input=text, status=5)
    assert json.loads(ended.stdout) == {"lines": 5, "failed": 2}
    assert "2 of 5 lines failed, first line 3" in ended.stderr and "\x1b" not in ended.stderr
    assert "already exists" in box.run("mosectl", "batch", url, "-", "out", input="1", status=1).stderr
    lines = read(box)
    assert [(line["line"], line["status"]) for line in lines] == [(1, 200), (3, 422), (4, 200), (5, None), (6, 200)]
    assert "as requested" in lines[1]["error"]["message"] and lines[4]["result"] == {"error": 1}
    assert '"result":{"z": 1.10, "a": 18446744073709551617}' in (box.directory / "out").read_text()


def test_mistakes_are_named_and_leave_no_files(box: Sandbox, url: str) -> None:
    for target, text, status, expected in [
        (url, "1\n{'a': 1}", 1, "line 2"),
        (url, "\n", 1, "empty"),
        (f"{url}s", "1", 1, '"/inferences" takes no batches'),
        (f"{free_address()}/a", "1", 3, "cannot reach"),
    ]:
        assert expected in box.run("mosectl", "batch", target, "-", "out", input=text, status=status).stderr
        assert not list(box.directory.glob("out*"))


def test_the_first_invalid_lines_are_named_with_their_total(box: Sandbox, url: str) -> None:
    error = box.run("mosectl", "batch", url, "-", "out", input='{"a": 1\n{}\n' * 25, status=1).stderr
    assert [int(line) for line in re.findall(r"starts on line (\d+)", error)] == list(range(1, 20, 2))
    assert "25 lines are invalid" in error and "and 15 more" in error


def test_a_line_above_the_size_limit_fails_alone(box: Sandbox, url: str) -> None:
    write(box, ["x" * (MAX_BYTES - 2), "x" * (MAX_BYTES - 1), 1])
    assert f"{MAX_BYTES} bytes" in box.run("mosectl", "batch", url, "in", "out", status=5).stderr
    assert [line["status"] for line in read(box)] == [200, 413, 200]


def test_it_names_the_room_that_it_needs_and_continues_with_a_larger_store(box: Sandbox, tmp_path: Path) -> None:
    port, store, bodies = free_port(), str(tmp_path / "jobs.db"), ["x" * 100_000] * 7
    write(box, bodies)
    with serve(tmp_path, store, port, "--job-store-mib=1") as service:
        command = box.start_command("mosectl", "batch", f"{service.url}/inference", "in", "out")
        command.wait_until(lambda: "needs up to 32 MiB" in command.output, "the refusal")
    with serve(tmp_path, store, port):
        command.result()
    assert [line["result"] for line in read(box)] == bodies


def test_the_name_of_the_output_cannot_control_the_terminal(box: Sandbox, url: str) -> None:
    ended = box.run("mosectl", "batch", url, "-", "\x1b[31m", input='"fail"', status=5)
    assert "\x1b" not in ended.stdout + ended.stderr


def test_a_changed_input_needs_a_cancel(box: Sandbox, url: str) -> None:
    gate, command = box.directory / "gate", ("mosectl", "batch", url, "in", "out")
    write(box, [{"gate": str(gate)}])
    # A shell lets its background jobs ignore the signal.
    first = box.start_command(*command, preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL))
    first.wait_until(gate.with_suffix(".reached").exists, "the first line")
    assert "another `mosectl batch`" in box.run(*command, status=1).stderr
    assert first.stop(signal.SIGINT) == -signal.SIGINT
    write(box, [2])
    assert "in has changed" in box.run(*command, status=1).stderr
    box.run(*command, "--cancel")
    gate.touch()
    box.run(*command)
    assert read(box) == [{"line": 1, "status": 200, "result": 2}]


@pytest.mark.parametrize("padding", [0, pytest.param(200_000, marks=pytest.mark.long, id="several parts")])
def test_it_continues_after_its_own_death_and_that_of_the_server(box: Sandbox, tmp_path: Path, padding: int) -> None:
    gate, port, store = box.directory / "gate", free_port(), str(tmp_path / "jobs.db")
    bodies = [*([n, "x" * padding] for n in range(300)), {"gate": str(gate)}]
    write(box, bodies)
    with serve(tmp_path, store, port) as service:
        command = ("mosectl", "batch", f"{service.url}/inference", "in", "out")
        with box.start_command(*command) as first:
            first.wait_until(gate.with_suffix(".reached").exists, "the last line")
        with (box.directory / "out.partial/results.jsonl").open("a") as results:
            results.write('{"half of a line')
        second = box.start_command(*command)
        second.wait_until(lambda: "continuing" in second.output, "the second start")
    second.wait_until(lambda: "trying again" in second.output, "a failed request")
    gate.touch()
    with serve(tmp_path, store, port) as service:
        second.result()
        assert read_metric(service.url, "mosec_gateway_job_attempts_total") < len(bodies)
        service.wait_until(lambda: read_metric(service.url, "mosec_gateway_job_store_bytes") < 10_000, "deleted files")
    assert [line["result"] for line in read(box)] == bodies
