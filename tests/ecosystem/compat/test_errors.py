"""Compares the responses if workers raise errors."""

import json
from typing import Any

from harness import Difference, Run, case
from harness.actions import actions

ERRORS: dict[str, tuple[list[Any], str | None]] = {
    "client": (["ClientError", "x"], "400 bad request: x"),
    "client, no text": (["ClientError"], "400 bad request: bad request"),
    "decoding": (["DecodingError", "x"], "400 decoding error: x"),
    "validation": (["ValidationError", "x"], "422 request validation error: x"),
    "validation of a key": (["ValidationError", ["KeyError", "x"]], "422 request validation error: 'x'"),
    "server": (["ServerError", "s-msg\nline2"], "500 internal error: s-msg - line2"),
    "encoding": (["EncodingError", "x"], "500 encoding error: x"),
    "mosec": (["MosecError", "x"], "500 mosec error: x"),
    "two arguments": (["ClientError", "x", 1], None),
    "not ASCII": (["ClientError", "\u00e9\u4e16"], None),
    "line breaks": (["ClientError", "\na\r\nb\n\nc\n"], None),
    "own text": (["Quota", "x"], "400 quota exceeded: x"),
    "own text, no argument": (["Quota"], "400 quota exceeded: quota exceeded"),
    "own status": (["Teapot", "x"], "422 teapot: x"),
    "other error": (["KeyError", "secret"], "500 inference internal error"),
    "division by zero": (["ZeroDivisionError"], "500 inference internal error"),
    "long": (["ClientError", "x" * 5000], "400 bad request: " + "x" * 5000),
}


@case()
def test_errors_of_workers_determine_the_response(run: Run) -> None:
    """Each error class, raised while decoding, in `forward`, and while encoding."""
    with run.serve("actor.py") as service:
        for place in ("decode", "forward", "encode"):
            for key, (error, spec) in ERRORS.items():
                known = {} if spec is None else {"spec": spec}
                run.record(f"{key} in {place}", service.post(actions(**{place: error})), **known)
        run.record("service continues", service.post(b"1"), spec="200 1")


HAS_ID = "announced: responses of routes contain the request id from the log"


@case(
    differs=[
        Difference("server / has an id", False, True, HAS_ID),
        Difference("client / has an id", False, True, HAS_ID),
        Difference("good / has an id", False, True, HAS_ID),
        Difference("server / is in the log", False, True, HAS_ID),
        Difference("client / is in the log", False, True, HAS_ID),
    ]
)
def test_log_contains_the_request_id_of_errors(run: Run) -> None:
    with run.serve("actor.py") as service:
        for key, body in {"server": actions(forward=["KeyError", "x"]), "client": b"{", "good": b"1"}.items():
            request_id = service.post(body).header("x-request-id")
            run.record(f"{key} / has an id", request_id is not None)
            run.record(f"{key} / is in the log", request_id is not None and service.wait_for_log(request_id))


@case()
def test_mosec_timeout_error_results_in_status_408(run: Run) -> None:
    with run.serve("actor.py") as service:
        run.record(
            "raised", service.post(actions(forward=["MosecTimeoutError", "x"])), spec="408 mosec timeout error: x"
        )


@case()
def test_workers_get_the_same_attributes_and_data(run: Run) -> None:
    known = {
        "data": ["bytearray", 12, '{"about"'],
        "stage": "Actor_1",
        "worker_id": 1,
        "module": "__mp_main__",
        "in the main thread": True,
        "last argument": "x",
    }
    for name, options in {"one": (), "batch": ("--batch", "4")}.items():
        with run.serve("actor.py", *options, "--own-option", "x") as service:
            run.record(name, json.loads(service.post(actions(about=1)).body), spec=known)
