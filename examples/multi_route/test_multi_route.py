"""Tests two routes that share a stage, on one machine and on a cluster."""

from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

pytest.importorskip("msgpack", reason="examples/multi_route/requirements.txt is not installed")
ALL_BYTES = bytes(range(256))


def test_each_route_has_its_own_codec(service: Any, client: ModuleType, post: Callable[..., Any]) -> None:
    assert client.post_msgpack(service.url, "all", ALL_BYTES) == {"name": "all", "entropy": 8.0}
    assert post(f"{service.url}/raw", ALL_BYTES) == (200, "text/plain", b"8.000\n")
    assert post(f"{service.url}/msgpack", b"\xc1") == (400, None, b"decoding error: decoding error")
    assert post(f"{service.url}/msgpack", b"\x01")[0::2] == (
        422,
        b'request validation error: expected {"name": text, "data": bytes}',
    )


def test_requests_of_both_routes_in_a_batch_get_their_own_responses(
    service: Any, client: ModuleType, map_concurrently: Callable[..., list[Any]]
) -> None:
    def infer(number: int) -> Any:
        data = ALL_BYTES[: 2 ** (number % 8)]
        return client.post_raw(service.url, data) if number % 2 else client.post_msgpack(service.url, str(number), data)

    for number, response in enumerate(map_concurrently(infer, range(32))):
        bits = number % 8
        assert response == (f"{bits:.3f}\n" if number % 2 else {"name": str(number), "entropy": float(bits)})


def test_client_prints_the_entropy_of_a_file(service: Any, run_client: Callable[..., str], tmp_path: Path) -> None:
    (tmp_path / "all.bin").write_bytes(ALL_BYTES)
    assert run_client(service.url, tmp_path / "all.bin") == "all.bin: 8.000 bits per byte, 8.000 by /raw\n"


def test_batches_do_not_change_answers(service: Any, check_batches: Callable[..., None]) -> None:
    import msgpack

    samples = [ALL_BYTES, b"aab", b"hello"]
    check_batches(f"{service.url}/raw", samples)
    check_batches(f"{service.url}/msgpack", [msgpack.packb({"name": "a", "data": data}) for data in samples])
