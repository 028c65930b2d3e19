"""Tests payload views in shared memory and request headers, with a service run by `python server.py`."""

import http.client
import json
from collections.abc import Iterator, Sequence

import pytest
from kit import TIMEOUT, Service, read_metric, wait_until

SCRIPT = """
import pickle
import numpy
from mosec import Runtime, Server, Worker

class Sum(Worker):
    zero_copy = True
    kept = []  # views that are still used after their response

    def deserialize(self, data):
        assert type(data) is memoryview and data.readonly
        return data

    def forward(self, data):
        kind, *_ = data[:1]
        if kind == ord("k"):
            self.kept.append(data[1:])
        if kind == ord("c"):
            self.kept.clear()
        return {"sum": sum(data[-100:]), "kept": [bytes(view[-3:]).decode() for view in self.kept]}

class Double(Worker):
    zero_copy = True

    def deserialize(self, data):
        return data

    def forward(self, data):
        return [bytes(item) * 2 for item in data]

    def serialize_ipc(self, data):
        return data

class Length(Worker):
    zero_copy = True

    def deserialize_ipc(self, data):
        assert type(data) is memoryview
        return data

    def forward(self, data):
        return [{"bytes": len(item), "last": item[-1]} for item in data]

class Create(Worker):
    def forward(self, data):
        numbers = numpy.full((2, data // 2), 7, numpy.uint8)
        return {"numbers": numbers, "columns": numbers.T, "text": "x" * data}

class Change(Worker):
    def forward(self, data):
        for name in ("numbers", "columns"):
            data[name] += 1
        return [len(data["text"]), int(data["numbers"].sum()), int(data["columns"].sum())]

class ChangeWithOwnCodec(Change):
    def deserialize_ipc(self, data):
        assert type(data) is bytearray
        return pickle.loads(data)

class Crop(Worker):
    zero_copy = True

    def deserialize(self, data):
        return numpy.frombuffer(data, numpy.uint8)

    def forward(self, data):
        return data[2:]

class Total(Worker):
    def forward(self, data):
        return int(data.sum())

class Headers(Worker):
    request_headers = ["X-User", "accept-language"]

    def forward(self, data, ctx):
        return dict(ctx.headers)

class SecondHeaders(Worker):
    request_headers = ["x-second"]

    def forward(self, data, ctx):
        return [{"first": first, "second": dict(context.headers)} for first, context in zip(data, ctx)]

if __name__ == "__main__":
    server = Server()
    create = Runtime(Create)
    server.register_runtime({
        "/sum": [Runtime(Sum)],
        "/double": [Runtime(Double, 1, 4, 5), Runtime(Length, 1, 4, 5)],
        "/change": [create, Runtime(Change)],
        "/change/own": [create, Runtime(ChangeWithOwnCodec)],
        "/crop": [Runtime(Crop), Runtime(Total)],
        "/headers": [Runtime(Headers), Runtime(SecondHeaders, 1, 2, 5)],
    })
    server.run()
"""
# Large enough for a view of shared memory.
LARGE = 1 << 20
# With this number of large payloads, a worker exceeds its limit for views of shared memory.
MANY = 80


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    directory = tmp_path_factory.mktemp("views")
    with Service(directory, SCRIPT, "--timeout", "20000") as service:
        yield service


def memory_in_use(service: Service) -> float:
    return read_metric(service.url, "mosec_agent_arena_used_bytes")


def post(service: Service, path: str, body: bytes, headers: Sequence[tuple[str, str]] = ()) -> tuple[int, object]:
    connection = http.client.HTTPConnection("127.0.0.1", service.port, timeout=TIMEOUT)
    try:
        connection.putrequest("POST", path)
        for name, value in headers:
            connection.putheader(name, value)
        connection.putheader("content-length", str(len(body)))
        connection.endheaders(body)
        response = connection.getresponse()
        return response.status, json.loads(response.read())
    finally:
        connection.close()


def test_small_and_large_payloads_are_passed_as_views(service: Service) -> None:
    for size in (1, 100, 64 * 1024, LARGE):
        assert post(service, "/sum", b"\x01" * size) == (200, {"sum": min(size, 100), "kept": []})


def test_kept_views_do_not_change(service: Service) -> None:
    expected = []
    for number in range(MANY):
        body = b"k" + b"." * LARGE + f"{number:03}".encode()
        status, response = post(service, "/sum", body)
        expected.append(f"{number:03}")
        assert status == 200 and isinstance(response, dict)
        assert response["kept"] == expected, "neither views of shared memory nor copies have changed"
    wait_until(lambda: memory_in_use(service) > 4 * LARGE, "kept views use shared memory")
    assert post(service, "/sum", b"c" * LARGE)[0] == 200
    assert post(service, "/sum", b"x")[1] == {"sum": ord("x"), "kept": []}
    wait_until(lambda: memory_in_use(service) < 4 * LARGE, "the shared memory is free again")


def test_views_are_passed_between_stages(service: Service) -> None:
    assert post(service, "/double", b"\x07" * LARGE) == (200, {"bytes": 2 * LARGE, "last": 7})


@pytest.mark.parametrize("path", ["/change", "/change/own"])
def test_next_stage_can_modify_arrays(service: Service, path: str) -> None:
    for size in (100, LARGE, 2 * LARGE, 100, LARGE):
        assert post(service, path, str(size).encode()) == (200, [size, 8 * size, 8 * size])


def test_views_can_be_part_of_a_result(service: Service) -> None:
    for _ in range(3):
        assert post(service, "/crop", b"\x01" * 8 * LARGE) == (200, 8 * LARGE - 2)
    wait_until(lambda: memory_in_use(service) < 4 * LARGE, "the shared memory is free again")


def test_each_stage_gets_only_its_requested_headers(service: Service) -> None:
    languages = [("Accept-Language", "de"), ("accept-language", "en")]
    headers = [("x-user", "a"), ("X-Other", "no"), *languages, ("X-SECOND", "b")]
    status, body = post(service, "/headers", b"{}", headers)
    assert (status, body) == (
        200,
        {"first": {"x-user": "a", "accept-language": "de, en"}, "second": {"x-second": "b"}},
    )
    assert post(service, "/headers", b"{}") == (200, {"first": {}, "second": {}})
