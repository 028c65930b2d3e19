"""Uses the clients of Triton and KServe with their defaults."""

import asyncio
import importlib
import sys
from pathlib import Path

import numpy as np
import pytest
import tritonclient.grpc
from inference import exact, head, infer, make_input
from kit import Sandbox, wait_until
from kit.triton import perf_analyzer

X = np.arange(6, dtype=np.float32).reshape(2, 3)


@pytest.fixture
def aio(api):
    return importlib.import_module(f"{api.__name__}.aio")


def test_tritonclient(address, api):
    with api.InferenceServerClient(address) as client:
        assert client.is_server_live() and client.is_server_ready() and client.is_model_ready("echo")
        assert "binary_tensor_data" in str(client.get_server_metadata())
        for options in ({}, {"model_version": "1"}, {"priority": 1, "timeout": 100_000_000}):
            assert exact(client.infer("echo", [make_input(api, "x", X)], **options).as_numpy("y")) == exact(X)


def test_tritonclient_with_asyncio(address, aio):
    async def check():
        async with aio.InferenceServerClient(address) as client:
            assert await client.is_server_live() and await client.is_server_ready()
            assert await client.is_model_ready("echo")
            assert "FP32" in str(await client.get_model_metadata("echo"))
            assert "TYPE_FP32" in str(await client.get_model_config("echo"))
            assert exact((await client.infer("echo", [make_input(aio, "x", X)])).as_numpy("y")) == exact(X)

    asyncio.run(check())


def test_kserve(address):
    with Sandbox(env={"no_proxy": "*"}) as sandbox:
        sandbox.run(sys.executable, Path(__file__).with_name("kserve_clients.py"), address)


@pytest.mark.parametrize("protocol", ["http", "grpc"])
@pytest.mark.parametrize("flags", [(), ("-b", 4, "--async", "--concurrency-range", 4)], ids=["default", "batches"])
def test_perf_analyzer(needs_triton, address, protocol, flags):
    # The default needs a machine whose speed is stable. With `--request-count`, it sometimes hangs, also with Triton.
    windows = ("--measurement-mode=count_windows", "--measurement-request-count=10", "--stability-percentage=99999")
    assert perf_analyzer(address, "echo", "-i", protocol, "--shape", "x:16", *windows, *flags).requests >= 10


def test_an_ensemble_calls_another_model(address, api):
    texts = np.array([f"{number} 100" for number in range(20)], object)
    assert infer(api, address, "ensemble", {"texts": texts}).as_numpy("total").tolist() == list(range(100, 120))
    with api.InferenceServerClient(address) as client:
        assert "TYPE_STRING" in str(client.get_model_config("ensemble"))


def test_a_message_may_exceed_the_usual_4_mb_of_grpc(address, api):
    large = np.arange(1_200_000, dtype=np.float32).reshape(40, -1)
    assert np.array_equal(infer(api, address, "echo", {"x": large}).as_numpy("y"), large)


def test_a_gateway_with_compression_accepts_gzip(cluster, api):
    options = {"request_compression_algorithm": "gzip", "response_compression_algorithm": "gzip"}
    if api is tritonclient.grpc:
        options = {"compression_algorithm": "gzip"}
    x = np.tile(X, 1000)
    assert exact(infer(api, cluster.addresses["gateway-2"], "echo", {"x": x}, **options).as_numpy("y")) == exact(x)


def test_64_clients_get_only_their_own_results(address):
    async def ask(number):
        """Returns whether the request has shared a call of `forward`."""
        random = np.random.default_rng(number)
        protocol = random.choice(["http", "grpc"])
        aio = importlib.import_module(f"tritonclient.{protocol}.aio")
        encoding = {"binary_data": bool(random.integers(2))} if protocol == "http" else {}
        numbers = random.integers(2**60, size=(random.choice([1, 1, 2, 3, 5, 40]), random.integers(1, 4)))
        factor = int(random.integers(2, 4))
        expected = {"scaled": numbers * factor, "total": numbers.sum(axis=1)}
        expected.pop(random.choice(["scaled", "total", "none"]), None)
        async with aio.InferenceServerClient(address) as client:
            result = await client.infer(
                "scale",
                [make_input(aio, "numbers", numbers, **encoding)],
                outputs=[aio.InferRequestedOutput(name, **encoding) for name in (*expected, "call")],
                request_id=str(number),
                parameters={"factor": factor},
            )
        assert head(result)["id"] == str(number)
        is_json = {each["name"]: "data" in each for each in head(result)["outputs"]}
        assert is_json == dict.fromkeys((*expected, "call"), not encoding.get("binary_data", True))
        for name, array in expected.items():
            assert exact(result.as_numpy(name)) == exact(array), f"client {number}, {name}"
        assert result.as_numpy("call").max() <= 16
        return result.as_numpy("call").max() > len(numbers)

    async def ask_all():
        return await asyncio.gather(*map(ask, range(64)))

    wait_until(lambda: sum(asyncio.run(ask_all())) >= 8, "requests that share a batch")
