"""Tests the parts of the API that services rely on: names, numbers, codecs and log lines."""

import contextlib
import json
import logging
import os
import subprocess
import sys
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import msgpack
import msgspec
import pytest
from processes import run_python

import mosec
from mosec import ClientError, DecodingError, EncodingError, ServerError, ValidationError, Worker, log
from mosec.coordinator import State
from mosec.errors import MosecError, MosecTimeoutError
from mosec.mixin import MsgpackMixin, TypedMsgPackMixin
from mosec.protocol import HTTPStatusCode
from mosec.worker import EGRESS, INGRESS

if TYPE_CHECKING:
    from nowhere import Missing


class Echo(Worker):
    def forward(self, data: Any) -> Any:
        return data


def test_error_classes_have_the_bases_of_mosec() -> None:
    assert DecodingError.__bases__ == (ClientError,) and EncodingError.__bases__ == (ServerError,)
    for error in (ClientError, ValidationError, ServerError):
        assert error.__bases__ == (MosecError,)
    assert not issubclass(MosecTimeoutError, Exception)


def test_status_codes_have_the_values_of_mosec() -> None:
    assert {code.name: code.value for code in HTTPStatusCode} == {
        "OK": 1,
        "BAD_REQUEST": 2,
        "VALIDATION_ERROR": 4,
        "INTERNAL_ERROR": 8,
        "TIMEOUT_ERROR": 16,
        "STREAM_EVENT": 32768,
    }


def test_state_flags_have_the_values_of_mosec() -> None:
    assert {flag.name: flag.value for flag in State} == {"INGRESS": 1, "EGRESS": 2}
    assert (INGRESS, EGRESS) == (State.INGRESS, State.EGRESS)


def test_exported_names_exist() -> None:
    assert all(hasattr(mosec, name) for name in mosec.__all__)


def test_json_format_matches_mosec() -> None:
    worker = Echo()
    assert worker.deserialize(b"") == {}
    assert worker.deserialize(bytearray(b'{"a": NaN}'))["a"] != 0
    assert worker.serialize([1, {"é": float("nan")}]) == b'[\n  1,\n  {\n    "\\u00e9": NaN\n  }\n]'
    for body, cause in {
        b"{": "line 1 column 2",
        b"\xff\xfe\xfd": "codec",
        b"[" * 100_000: "recursion|Stack overflow",
    }.items():
        with pytest.raises(DecodingError, match=cause):
            worker.deserialize(body)
    with pytest.raises(EncodingError, match="^$"):
        worker.serialize(object())


def test_values_do_not_change_between_stages() -> None:
    worker = Echo()
    value = {"a": (1, b"x"), "b": {2, 3}}
    assert worker.deserialize_ipc(bytearray(worker.serialize_ipc(value))) == value


def test_worker_without_forward_cannot_be_created() -> None:
    with pytest.raises(TypeError):
        Worker()  # type: ignore[abstract]


def test_import_ignores_arguments_and_environment() -> None:
    done = run_python(
        "-c",
        "import mosec; print('imported')",
        "--help",
        "--port",
        "abc",
        env={"PYTHONPATH": mosec.__path__[0].removesuffix("/mosec"), "MOSEC_LOG_LEVEL": "foo"},
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "imported\n", "")


def test_msgpack_arrays_are_decoded_as_tuples() -> None:
    worker = type("Packed", (MsgpackMixin, Echo), {})()
    assert worker.deserialize(bytearray(msgpack.packb({"a": [1, 2]}))) == {"a": (1, 2)}
    assert msgpack.unpackb(worker.serialize({"a": [1]})) == {"a": [1]}
    assert type(worker).resp_mime_type == "application/msgpack"
    with pytest.raises(DecodingError):
        worker.deserialize(b"\xc1")
    with pytest.raises(EncodingError):
        worker.serialize(object())


class Point(msgspec.Struct):
    a: int


class Typed(TypedMsgPackMixin):
    def forward(self, data: Point) -> int:
        return data.a


class TypedList(TypedMsgPackMixin):
    def forward(self, data: list[Point]) -> list[int]:
        return [point.a for point in data]


def test_typed_requests_are_validated() -> None:
    worker = Typed()
    assert worker.deserialize(msgpack.packb({"a": 1})) == Point(1)
    with pytest.raises(ValidationError, match=r"^Expected `int`, got `str` - at `\$.a`$"):
        worker.deserialize(msgpack.packb({"a": "x"}))
    with pytest.raises(DecodingError):
        worker.deserialize(b"\xc1")
    assert worker.serialize(5) == b"\x05"


@pytest.mark.parametrize(("size", "body"), [(1, [{"a": 1}]), (4, {"a": 1})])
def test_list_annotation_is_unwrapped_for_batching_stages(size: int, body: Any) -> None:
    worker = TypedList()
    worker.max_batch_size = size
    assert worker.deserialize(msgpack.packb(body)) == ([Point(1)] if size == 1 else Point(1))


class PartlyUnresolvable(TypedMsgPackMixin):
    def forward(self, data: "Point", more: "Missing" = None) -> "Missing":
        return data


def test_unresolvable_annotation_does_not_affect_other_annotations() -> None:
    assert PartlyUnresolvable().deserialize(msgpack.packb({"a": 1})) == Point(1)


LOGGING = """
import mosec
logger = mosec.get_logger()
def work():
    logger.info("hello %s", "you")
    logger.debug("details")
    try: 1 / 0
    except ZeroDivisionError: logger.exception("failed")
    logger.warning("of a request", extra={"request_id": 7})
work()
"""


def test_log_lines_are_json(tmp_path: Any, python_path: str) -> None:
    script = tmp_path / "script.py"
    script.write_text(LOGGING)
    done = run_python(script, env={"PYTHONPATH": python_path})
    first, second, third = map(json.loads, done.stderr.splitlines())
    assert first.pop("timestamp").endswith("Z")
    assert first == {"level": "INFO", "fields": {"message": "hello you"}, "target": "user::script.py:work"}
    assert second["level"] == "ERROR"
    assert second["fields"]["exc_info"].splitlines()[-1] == "ZeroDivisionError: division by zero"
    assert third["fields"] == {"message": "of a request", "request_id": "7"}


def test_timestamp_of_a_json_log_line_is_valid_iso_8601() -> None:
    record = logging.LogRecord("name", logging.INFO, "script.py", 1, "message", None, None)
    line = json.loads(log._JsonFormatter("user").format(record))
    assert datetime.fromisoformat(line["timestamp"]) == datetime.fromtimestamp(record.created, UTC)


def test_log_lines_on_a_terminal_are_text(tmp_path: Any, python_path: str) -> None:
    script = tmp_path / "script.py"
    script.write_text(LOGGING)
    terminal, output = os.openpty()
    process = subprocess.Popen([sys.executable, script], env={"PYTHONPATH": python_path}, stderr=output, stdout=output)
    os.close(output)
    text = b""
    # On macOS, the process cannot end before its output is read. Linux reports the end as an error.
    with contextlib.suppress(OSError):
        while part := os.read(terminal, 4096):
            text += part
    assert process.wait() == 0
    lines = text.decode().splitlines()
    os.close(terminal)
    assert lines[0].endswith(": hello you") and lines[1].endswith(": failed")
    assert (lines[2], lines[-2]) == ("Traceback (most recent call last):", "ZeroDivisionError: division by zero")
    assert lines[-1].endswith(": of a request request_id=7")


def test_log_lines_at_level_debug_are_text(tmp_path: Any, python_path: str) -> None:
    script = tmp_path / "script.py"
    script.write_text(LOGGING)
    done = run_python(script, "--log-level", "debug", env={"PYTHONPATH": python_path})
    assert "DEBUG" in done.stderr and "details" in done.stderr and "Traceback" in done.stderr
