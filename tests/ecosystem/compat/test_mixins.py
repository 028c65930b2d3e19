"""Compares the mixins for valid and invalid requests."""

import json
import re
from typing import Any

import msgpack
from harness import ANY, Difference, Run, case
from harness.fake_redis import FakeRedis
from harness.wire import Response


def decode(response: Response) -> dict[str, Any]:
    """Returns the observations of a response, with its MessagePack body decoded."""
    observed = response.observed()
    if response.header("content-type") == "application/msgpack":
        observed["body"] = repr(msgpack.unpackb(response.body))
        observed.pop("header content-length")
    return observed


@case(
    differs=[
        Difference("typed, malformed / status", 500, 400, "D13: malformed input is a client error"),
        Difference("typed, malformed / body", ANY, re.compile("decoding error: .*"), "D13: as above"),
        *(
            Difference(f"packed, {name} / {part}", ANY, ours, "announced: errors contain their cause")
            for name, text in (("truncated", "incomplete input"), ("extra data", "extra data"))
            for part, ours in (("body", re.compile(f"decoding error: .*{text}.*")), ("header content-length", ANY))
        ),
    ],
)
def test_mixins_decode_requests_and_encode_responses(run: Run) -> None:
    """MessagePack, typed MessagePack, and arrays between stages."""
    pack = msgpack.packb
    with run.serve("mixins.py") as service:
        run.record("packed", decode(service.post(pack({"a": [1, b"\0"]}), "/packed")))
        body = decode(service.post(pack([1, [2]]), "/packed"))
        run.record("arrays are tuples", body, spec={"body": "{'type': 'tuple', 'data': [1, [2]]}"})
        run.record("packed, malformed", service.post(b"\xc1", "/packed"), spec={"status": 400})
        run.record("packed, truncated", service.post(pack("abc")[:-1], "/packed"), spec={"status": 400})
        run.record("packed, extra data", service.post(pack(1) + b"\0", "/packed"), spec={"status": 400})
        run.record("packed, unsupported result", service.post(pack("object"), "/packed"), spec={"status": 500})
        for path in ("typed", "typed/batch"):
            run.record(path, decode(service.post(pack({"x": 1, "name": "n"}), f"/{path}")), spec={"status": 200})
            run.record(f"{path}, wrong type", service.post(pack({"x": "1"}), f"/{path}"), spec={"status": 422})
            run.record(f"{path}, missing", service.post(pack({"name": "n"}), f"/{path}"), spec={"status": 422})
            run.record(f"{path}, not an object", service.post(pack([1]), f"/{path}"), spec={"status": 422})
        run.record(
            "typed/list", decode(service.post(pack([{"x": 1}, {"x": 2}]), "/typed/list")), spec={"body": "[1, 2]"}
        )
        run.record("typed/list, not a list", service.post(pack({"x": 1}), "/typed/list"), spec={"status": 422})
        run.record("typed/any", decode(service.post(pack([1, {"a": 2}]), "/typed/any")), spec={"status": 200})
        run.record("typed/checked", decode(service.post(pack({"x": 1}), "/typed/checked")), spec={"status": 200})
        run.record("typed/checked, wrong", service.post(pack({"x": "1"}), "/typed/checked"), spec={"status": 422})
        response = service.post(b"\xc1", "/typed").observed()
        response.pop("header content-length")
        run.record("typed, malformed", response, spec={"status": 500})
        run.record("array", service.post(b"[1, 2.5]", "/array"))
        run.record("not an array", service.post(b"1", "/array"), spec={"status": 500})


@case(
    differs=[Difference("remaining keys", ["REDIS_SHM_IPC_KEY"], [], "announced: keys are random, without a counter")]
)
def test_payloads_in_redis_are_deleted(run: Run) -> None:
    with FakeRedis() as redis:
        with run.serve("mixins.py", "--redis", str(redis.port)) as service:
            responses = [service.post(json.dumps(n).encode()).summary() for n in range(3)]
            run.record("responses", responses)
            run.record("remaining keys", sorted(key.decode() for key in redis.data))
        env = {"MOSEC_INTERNAL_REDIS_URL": f"redis://127.0.0.1:{redis.port}/0"}
        with run.serve("mixins.py", "--redis", "0", env=env) as service:
            run.record("address in the environment", service.post(b"1").summary())
    with run.serve("mixins.py", "--redis", "0") as service:
        run.record("no address", service.post(b"1").summary(), spec="500 inference internal error")


MAY_BE_UNKNOWN = "announced: types that only the OpenAPI document needs do not prevent the start"


@case(
    differs=[
        Difference("result / response", "refused ", re.compile("200 .*"), MAY_BE_UNKNOWN),
        Difference("result / exit code", 1, 0, MAY_BE_UNKNOWN),
    ]
)
def test_unknown_result_types_do_not_prevent_the_start(run: Run) -> None:
    """Typed workers whose request or result type is only imported for type checkers."""
    for kind in ("request", "result"):
        with run.serve("mixins.py", "--unknown", kind, wait=False) as service:
            service.wait_for_start_or_exit()
            run.record(f"{kind} / response", service.post(msgpack.packb({"x": 1})).summary(), spec="refused ")
            run.record(f"{kind} / exit code", service.stop(), spec=1)
            run.record(f"{kind} / log contains the error", "name 'Missing' is not defined" in service.stderr, spec=True)
