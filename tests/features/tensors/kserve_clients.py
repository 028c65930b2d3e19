"""Calls a server with KServe's clients. They need their own process, because tritonclient defines the same messages."""

import asyncio
import sys
from functools import partial

import grpc
import httpx
import numpy as np
import pytest
from inference import exact, random_array
from kserve import InferenceGRPCClient, InferenceRESTClient, InferInput, InferRequest, RESTConfig
from service.signatures import DTYPES, signature


async def check_results(send):
    random = np.random.default_rng(0)
    for model, form in (("whole", "list"), ("whole", "array"), ("batched", "binary")):
        inputs, expected = [], {}
        for name, (datatype, axes) in signature(model, "x").items():
            array = random_array(random, DTYPES[datatype], (2,) * len(axes), for_json=True)
            items = [each.decode() if datatype == "BYTES" else each for each in array.ravel().tolist()]
            inputs.append(InferInput(name, list(array.shape), datatype, items if form == "list" else array))
            if form == "binary":
                inputs[-1].set_data_from_numpy(array)
            expected[f"y{name[1:]}"] = exact(array[..., ::-1])
        parameters = {"binary_data_output": True} if form == "binary" else None
        response = await send(InferRequest(model, inputs, request_id=form, parameters=parameters))
        assert (response.id, response.model_name) == (form, model)
        assert {each.name: exact(each.as_numpy()) for each in response.outputs} == expected, form

    with pytest.raises((httpx.HTTPStatusError, grpc.RpcError), match="INT64"):
        await send(InferRequest("scale", [InferInput("numbers", [1, 1], "FP32", [1.0])]))


async def check_health(client, *url):
    assert await client.is_server_live(*url)
    assert await client.is_server_ready(*url)
    is_ready = partial(client.is_model_ready, *url)
    assert (await is_ready("echo"), await is_ready("absent")) == (True, False)


async def main(address):
    async with InferenceRESTClient(RESTConfig(protocol="v2")) as client:
        await check_health(client, f"http://{address}")
        await check_results(lambda request: client.infer(f"http://{address}", request, request.model_name))
    async with InferenceGRPCClient(address) as client:
        await check_health(client)
        await check_results(client.infer)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
