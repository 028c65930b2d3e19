"""Compares batches: effects of an invalid item, waiting times, order and types of results."""

import json
import re
import time

from harness import ABSENT, Difference, Run, case
from harness.actions import actions, wait_for_workers
from harness.service import Service

BATCH = ("--batch", "32", "--window", "3000", "--timeout", "9000")
# For each invalid request, the response that the reference sends to all requests of the batch.
EXPECTED_ERRORS = {
    "decode": "400 decoding error: decoding error",
    "decode, own error": "400 bad request: x",
    "validation": "422 request validation error: x",
    "decode, any other error": "500 inference internal error",
    "encode": "500 encoding error: x",
    "encode, any other error": "500 inference internal error",
    "not for JSON": "500 encoding error: encoding error",
}
INVALID_REQUESTS: dict[str, bytes] = {
    "decode": b"{",
    "decode, own error": b'{"decode": ["ClientError", "x"]}',
    "validation": b'{"decode": ["ValidationError", "x"]}',
    "decode, any other error": b'{"decode": ["KeyError", "x"]}',
    "encode": b'{"encode": ["EncodingError", "x"]}',
    "encode, any other error": b'{"encode": ["KeyError", "x"]}',
    "not for JSON": b'{"object": 1}',
}
ONLY_INVALID = "D7: only the invalid item fails"


def post_one_invalid(service: Service, body: bytes) -> tuple[str, dict[str, int]]:
    """Sends 31 valid requests and an invalid one. Returns the response to the invalid one, and counts the others."""
    bodies = [json.dumps(n).encode() for n in range(31)]
    bodies.insert(17, body)
    responses = [response.summary() for response in service.post_all(bodies)]
    invalid_response = responses.pop(17)
    valid_responses: dict[str, int] = {}
    for number, response in enumerate(responses):
        kind = "correct" if response == f"200 {number}" else response
        valid_responses[kind] = valid_responses.get(kind, 0) + 1
    return invalid_response, valid_responses


def only_invalid_fails(*keys: str) -> list[Difference]:
    return [
        difference
        for key in keys
        for difference in (
            Difference(f"{key} / others / correct", lambda value: value != 31, 31, ONLY_INVALID),
            Difference(f"{key} / others / {EXPECTED_ERRORS[key]}", 31, lambda value: value != 31, ONLY_INVALID),
        )
    ]


@case(
    differs=[
        *only_invalid_fails(*EXPECTED_ERRORS),
        Difference(
            "decode / invalid one",
            EXPECTED_ERRORS["decode"],
            re.compile("400 decoding error: Expecting property name.*"),
            "announced: the error says what is wrong with the body",
        ),
        Difference("batches / sizes", ["32"], ["31", "32"], "D7: `forward` gets only the valid items"),
    ]
)
def test_invalid_item_does_not_fail_its_batch(run: Run) -> None:
    """Errors while one item of a batch is decoded, validated or encoded."""
    with run.serve("actor.py", *BATCH) as service:
        for key, body in INVALID_REQUESTS.items():
            invalid_response, valid_responses = post_one_invalid(service, body)
            error = EXPECTED_ERRORS[key]
            spec = {"invalid one": error, "others": {error: 31}}
            run.record(key, {"invalid one": invalid_response, "others": valid_responses}, spec=spec)
        run.record("batches / sizes", sorted(set(service.read_notes("batches").split())), spec=["32"])


EXCEPTION_AS_RESULT = "announced: an exception as a result is the error of that item"
ENCODING = "500 encoding error: encoding error"


@case(
    differs=[
        Difference("ClientError / invalid one", ENCODING, "400 bad request: x", EXCEPTION_AS_RESULT),
        Difference("ClientError / others / correct", ABSENT, 31, EXCEPTION_AS_RESULT),
        Difference(f"ClientError / others / {ENCODING}", 31, ABSENT, EXCEPTION_AS_RESULT),
        Difference("KeyError / invalid one", ENCODING, "500 inference internal error", EXCEPTION_AS_RESULT),
        Difference("KeyError / others / correct", ABSENT, 31, EXCEPTION_AS_RESULT),
        Difference(f"KeyError / others / {ENCODING}", 31, ABSENT, EXCEPTION_AS_RESULT),
    ]
)
def test_returned_exception_fails_only_its_item(run: Run) -> None:
    """`forward` returns an exception as one item's result."""
    with run.serve("actor.py", *BATCH) as service:
        for error in ("ClientError", "KeyError"):
            request = json.dumps({"return error": [error, "x"]}).encode()
            invalid_response, valid_responses = post_one_invalid(service, request)
            run.record(error, {"invalid one": invalid_response, "others": valid_responses})


@case()
def test_batch_results_must_match_the_requests(run: Run) -> None:
    """Types and lengths of the value that `forward` returns for a batch."""
    failed = ["500 inference internal error"] * 4
    with run.serve("actor.py", "--batch", "4", "--window", "9000", "--timeout", "15000") as service:
        for kind in ("short", "long", "generator", "none"):
            bodies = [json.dumps({"result": kind, "n": n}).encode() for n in range(4)]
            run.record(kind, [response.summary() for response in service.post_all(bodies)], spec=failed)
        for kind in ("tuple", "values"):
            bodies = [json.dumps({"result": kind, "n": n}).encode() for n in range(4)]
            numbers = [json.loads(response.body)["n"] for response in service.post_all(bodies)]
            run.record(kind, numbers, spec=[0, 1, 2, 3])
        bodies = [json.dumps({"result": "array"}).encode() for _ in range(4)]
        responses = sorted(response.summary() for response in service.post_all(bodies))
        run.record("array", responses, spec=["200 0", "200 1", "200 2", "200 3"])
        errors = [json.dumps({"forward": ["ClientError", "x"]} if n == 2 else n).encode() for n in range(4)]
        responses = [response.summary() for response in service.post_all(errors)]
        run.record("forward raises", responses, spec=["400 bad request: x"] * 4)


@case(differs=[Difference("columns", [200] * 2, [500] * 2, "announced: the keys of a dictionary are not results")])
def test_results_of_models(run: Run) -> None:
    """Subclasses of built-in types, which the module `json` encodes, and one dictionary for a whole batch."""
    with run.serve("actor.py", "--batch", "2", "--window", "9000", "--timeout", "15000") as service:
        response, _ = service.post_all([b'{"subclasses": 1}'] * 2)
        run.record("subclasses", response, spec={"status": 200})
        run.record("columns", [response.status for response in service.post_all([b'{"result": "columns"}'] * 2)])


@case()
def test_batch_starts_when_it_is_full_or_after_its_window(run: Run) -> None:
    with run.serve("actor.py", "--batch", "4", "--window", "2000", "--timeout", "9000") as service:
        single = service.post(b"1")
        run.record("a single request waits", single.seconds >= 1.9, spec=True)
        service.post_all([b"1"] * 4)
        run.record("after a full batch", service.wait_for_notes("batches", 2), spec=["1", "4"])
        service.post_all([b"1"] * 3)
        run.record("after three", service.wait_for_notes("batches", 3), spec=["1", "4", "3"])
        service.post_all([b"1"] * 6)
        run.record("after six", sorted(service.wait_for_notes("batches", 5)[3:]), spec=["2", "4"])
    with run.serve("actor.py", "--batch", "4", "--window", "60000", "--timeout", "9000") as service:
        responses = {response.summary() for response in service.post_all([b"1"] * 4)}
        run.record("a full batch does not wait", responses, spec={"200 1"})
    with run.serve("actor.py", "--batch", "4", "--wait", "600", "--timeout", "5000") as service:
        run.record("window from the command line", service.post(b"1").seconds >= 0.55, spec=True)


@case()
def test_requests_that_wait_for_a_worker_form_a_batch(run: Run) -> None:
    """The batch has the order in which the requests arrived."""
    with run.serve("actor.py", "--batch", "8", "--window", "50", "--timeout", "8000") as service:
        first = service.in_background(service.post, b'{"wait for": "go", "note": "first"}')
        service.wait_for_notes("started", 1)
        rest = []
        for n in range(10):
            rest.append(service.in_background(service.post, json.dumps({"note": str(n)}).encode()))
            service.wait_for_in_progress(n + 2)
        service.release("go")
        run.record("responses", [first.result().status, *(call.result().status for call in rest)], spec=[200] * 11)
        run.record("batches", service.read_notes("batches").split(), spec=["1", "8", "2"])
        run.record("order", service.read_notes("started").split(), spec=["first", *map(str, range(10))])


@case()
def test_waiting_requests_go_to_the_first_idle_worker(run: Run) -> None:
    with run.serve("actor.py", "--workers", "2", "--timeout", "15000") as service:
        wait_for_workers(service)
        first, second = (
            service.in_background(service.post, actions(wait_for=name, note=name)) for name in ("one", "two")
        )
        service.wait_for_notes("started", 2)
        waiting = [service.in_background(service.post, b"1") for _ in range(2)]
        service.wait_for_in_progress(4)
        service.release("one")
        run.record("first", first.result().status, spec=200)
        have_finished = service.wait_until(lambda: all(call.done() for call in waiting), timeout=5)
        run.record("waiting requests have finished", have_finished, spec=True)
        service.release("two")
        run.record("responses", [call.result().status for call in (second, *waiting)], spec=[200] * 3)


@case()
def test_each_worker_runs_one_forward_at_a_time(run: Run) -> None:
    for workers in (1, 2):
        with run.serve("actor.py", "--workers", str(workers), "--timeout", "5000") as service:
            wait_for_workers(service, workers)
            calls = [service.in_background(service.post, b'{"wait for": "go", "note": "x"}') for _ in range(3)]
            service.wait_for_in_progress(3)
            run.record(f"{workers} workers", len(service.wait_for_notes("started", workers)), spec=workers)
            service.release("go")
            run.record(f"{workers} workers / responses", [call.result().status for call in calls], spec=[200] * 3)


@case(
    differs=[
        Difference("waits for another window", True, False, "D26: the window starts when the oldest request arrives"),
    ]
)
def test_batch_window_starts_with_the_oldest_request(run: Run) -> None:
    """Additional waiting time of a request that has already waited longer than its batch window."""
    with run.serve("actor.py", "--batch", "4", "--window", "3000", "--timeout", "15000") as service:
        service.post_all([b"1"] * 4)
        busy = [service.in_background(service.post, body) for body in (actions(wait_for="go", note="x"), *[b"1"] * 3)]
        service.wait_for_notes("started", 1)
        waiting = service.in_background(service.post, b"1")
        service.wait_for_in_progress(5)
        time.sleep(3.1)
        service.release("go")
        start = time.monotonic()
        run.record("busy", [call.result().status for call in busy], spec=[200] * 4)
        run.record("waiting", waiting.result().summary(), spec="200 1")
        run.record("waits for another window", time.monotonic() - start > 2.5, spec=True)


@case()
def test_registered_runtime_uses_limits_of_the_command_line(run: Run) -> None:
    with run.serve("actor.py", "--registered", "--batch", "4", "--wait", "600", "--timeout", "9000") as service:
        run.record("window", service.post(b"1").seconds >= 0.55, spec=True)
        run.record("more than three seconds", service.post(actions(sleep=3.2)).status, spec=200)
    with run.serve("actor.py", "--registered", "--timeout", "700") as service:
        run.record("limit", service.post(actions(sleep=1.5)).status, spec=408)
    with run.serve("actor.py", "--batch", "4", "--wait", "0") as service:
        run.record("no window", service.post(b"1").summary(), spec="200 1")
