"""Tests the decoding, batching and encoding of `TensorMixin` with a fake channel."""

import json
import pickle
import random
import tracemalloc
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from fake_channel import BOTH, FakeChannel
from tensor_bodies import DTYPES, HEADER, Message, describe, pack, random_array, read

from mosec import ClientError, Worker, batch_key, errors
from mosec._responses.complete import unpack
from mosec._tensors.forward import TensorForward
from mosec._tensors.loop import TensorLoop
from mosec.context import RequestState
from mosec.mixin import TensorMixin

BINARY = {"binary_data_output": True}
ROW = np.float32([[1, 2]])


class Model(TensorMixin, Worker):
    def __init__(self, datatype: str = "FP32", size: int = 4, rank: int = 2, compute: Callable = dict) -> None:
        self.inputs = self.outputs = {"x": (datatype, [-1] * rank)}
        self.max_batch_size, self.compute, self.calls = size, compute, []

    def forward(self, tensors: Any, ctx: Any) -> Any:
        self.calls.append((tensors["x"], ctx))
        return self.compute(tensors)


def run(model: Model, *batches: list[Message], flags: int = BOTH) -> list[tuple[int, bytes]]:
    channel = FakeChannel([[(flags, body) for _, body in batch] for batch in batches])
    channel.request_state = lambda batch, index: RequestState(index, batches[batch - 1][index][0])
    TensorLoop(channel, model, TensorForward(model), 600).run()
    return [response for number in range(len(batches)) for response in channel.responses[number + 1]]


def message(array: np.ndarray, form: str = "binary", **fields: Any) -> Message:
    return pack(*describe({"x": array}, form, **fields))


def decode(response: tuple[int, bytes]) -> tuple[dict[str, Any], dict[str, np.ndarray]]:
    assert response[0] in (errors.OK, errors.RESPONSE), response
    _, headers, body = unpack(response[1]) if response[0] else (200, (), response[1])
    return read(body, dict(headers).get(HEADER))


def assert_result(response: tuple[int, bytes], expected: np.ndarray) -> None:
    np.testing.assert_array_equal(decode(response)[1]["x"], expected, strict=True)


def entry(datatype: str = "FP32", shape: Any = (1, 1), size: Any = None, **fields: Any) -> dict[str, Any]:
    data = {"data": [1]} if size is None else {"parameters": {"binary_data_size": size}}
    return {"inputs": [{"name": "x", "datatype": datatype, "shape": shape} | data | fields]}


@pytest.mark.parametrize("datatype", DTYPES)
def test_tensors_pass_unchanged_without_batches(datatype: str) -> None:
    rng = random.Random(datatype)
    for shape in ([], [0], [5], [2, 0, 3], [2, 3, 2], [3, 3000]):
        array = random_array(rng, datatype, shape)
        batches = [[message(array, form, parameters=p)] for form in ("binary", "flat", "nested") for p in ({}, BINARY)]
        model = Model(datatype, 1, len(shape), lambda tensors: {"x": tensors["x"].T})
        for response in run(model, *batches):
            assert_result(response, array.T)


@pytest.mark.parametrize("seed", range(26))
def test_each_request_gets_its_own_rows_id_outputs_and_encoding(seed: int) -> None:
    rng, datatype = random.Random(seed), list(DTYPES)[seed % len(DTYPES)]
    model, sent, batches = Model(datatype, rng.choice([2, 8, 32])), [], [[] for _ in range(8)]
    model.inputs = model.outputs = model.inputs | {"n": ("INT64", [-1])}
    for batch in batches:
        for _ in range(rng.randint(1, min(6, model.max_batch_size))):
            shape = [rng.choice([1, 1, 1, 3, 40]), rng.choice([2, 2, 2, 0])]
            arrays = {"x": random_array(rng, datatype, shape), "n": random_array(rng, "INT64", shape[:1])}
            arrays = dict(rng.sample(list(arrays.items()), 2))
            selected = {name: rng.random() < 0.5 for name in rng.sample(list(arrays), rng.randint(0, 2))}
            outputs = [{"name": name, "parameters": {"binary_data": value}} for name, value in selected.items()]
            fields = {"id": str(len(sent)), "outputs": outputs, "parameters": {"k": rng.choice([1, 1, 1, True])}}
            batch.append(pack(*describe(arrays, *rng.choices(["binary", "flat", "nested"], k=2), **fields)))
            sent.append((arrays, selected or {"x": False, "n": False}))
    for number, (response, (arrays, selected)) in enumerate(zip(run(model, *batches), sent, strict=True)):
        head, results = decode(response)
        assert head["id"] == str(number)
        assert [(each["name"], "data" not in each) for each in head["outputs"]] == list(selected.items())
        for name, array in results.items():
            np.testing.assert_array_equal(array, arrays[name], strict=True)
    assert sum(len(x) for x, _ in model.calls) == sum(len(arrays["x"]) for arrays, _ in sent)
    for x, ctx in model.calls:
        assert len(x) == len(ctx) <= model.max_batch_size and x.flags.carray
        assert len({repr(each.parameters["k"]) for each in ctx}) == 1


def test_rows_fill_a_call_whatever_their_encoding_is() -> None:
    model = Model(size=8)
    reserved = BINARY | {"priority": 1, "timeout": 5, "sequence_id": 0}
    batch = [message(ROW, "flat"), message(ROW.repeat(5, 0), parameters=reserved), message(ROW.repeat(10, 0))]
    run(model, batch[:2], batch)
    assert [(len(x), ctx[-1].parameters) for x, ctx in model.calls] == [(6, {}), (8, {}), (8, {})]


def test_requests_without_time_for_all_their_slices_run_last(monkeypatch: pytest.MonkeyPatch) -> None:
    model, batch = Model(), [message(np.full((rows, 1), n, "f4")) for n, rows in enumerate([4, 12, 12])]
    channel, states = FakeChannel([[(BOTH, body) for _, body in batch]]), [RequestState(0, each[0]) for each in batch]
    channel.request_state = lambda _, index: states[index]
    states[1].expires_at, states[2].expires_at = 3.5, 5.5
    with monkeypatch.context() as patch:
        patch.setattr("time.monotonic", lambda: len(model.calls))  # each call takes a second
        TensorLoop(channel, model, TensorForward(model), 600).run()
    assert [x[0, 0] for x, _ in model.calls] == [0, 2, 2, 2, 1, 1, 1]


def test_a_key_of_the_user_also_separates_requests() -> None:
    class Keyed(Model):
        @batch_key
        def first(self, tensors: Any) -> float:
            return tensors["x"][0, 0]

    run(model := Keyed(), [message(ROW), message(ROW + 1), message(ROW), message(ROW[:, :1])])
    assert [(x.shape, ctx[0].batch_key) for x, ctx in model.calls] == [((2, 2), 1), ((1, 2), 2), ((1, 1), 1)]


def test_repeated_json_never_gets_the_id_of_another_request() -> None:
    request, binary = describe({"x": ROW})
    ids = ["a", "b", None, "", 'é"\\', "c" * 3000] * 2
    requests = [{"id": id_} | request for id_ in ids] + [request | {"id": id_} for id_ in ids] + [request]
    responses = run(Model(), *([pack(each, binary)] for each in requests))
    assert [decode(response)[0].get("id") for response in responses] == [*ids, *ids, None]


def test_forward_may_modify_and_keep_inputs_and_reuse_outputs() -> None:
    buffer = np.empty((4, 5000), np.float32)

    def compute(tensors: Any) -> Any:
        tensors["x"] += 1
        if len(model.calls) == 1:
            raise MemoryError
        return {"x": np.negative(tensors["x"], buffer[: len(tensors["x"])])}

    arrays = [np.arange(rows * 5000, dtype="f4").reshape(rows, -1) + rows for rows in (1, 2, 9, 4, 3)]
    batch, model = [message(array, parameters=BINARY) for array in arrays], Model(compute=compute)
    for response, array in zip(run(model, batch[:2], batch[2:]), arrays, strict=True):
        assert_result(response, -1 - array)
    np.testing.assert_array_equal(model.calls[1][0], arrays[0] + 1)


def test_zero_copy_gives_views_only_if_they_are_aligned() -> None:
    model = Model()
    model.zero_copy = True
    run(model, *([message(ROW, id="a" * length)] for length in range(4)))
    assert all(x.flags.aligned for x, _ in model.calls)
    assert sum(not x.flags.writeable for x, _ in model.calls) == 1


@pytest.mark.parametrize(("error", "code"), [(ClientError, errors.BAD_REQUEST), (ValueError, errors.INFERENCE)])
def test_a_request_that_forward_rejects_fails_alone(error: type[Exception], code: int) -> None:
    def compute(tensors: Any) -> Any:
        if (tensors["x"] < 0).any():
            raise error("negative")
        return tensors

    responses = run(Model(compute=compute), [message(ROW * sign) for sign in (1, 1, -1, 1)])
    assert [code for code, _ in responses] == [0, 0, code, 0]


def test_a_timeout_is_not_repeated_in_halves() -> None:
    def compute(_: Any) -> Any:
        raise errors.MosecTimeoutError

    run(model := Model(compute=compute), [message(ROW)] * 4)
    assert len(model.calls) == 1


def test_squeeze_gives_the_same_shape_for_any_load() -> None:
    model = Model(compute=lambda tensors: {"x": tensors["x"].squeeze()})
    for response in run(model, [message(ROW)], [message(ROW)] * 2):
        assert_result(response, ROW)


@pytest.mark.parametrize(
    "compute",
    [
        lambda x: x - x.mean(0),
        lambda x: x[::-1],
        lambda x: x[x[:, 0] > 0.5],
        lambda x: x[:, : 1 + int(x.max() > 0.9)],
    ],
    ids=["mean", "order", "filter", "padding"],
)
def test_check_rows_gives_each_request_the_answer_that_it_gets_alone(compute: Callable, log_records: list) -> None:
    model = Model(compute=lambda tensors: {"x": compute(tensors["x"])})
    model.check_rows = True
    arrays = [np.float32([[value, 0]] * rows) for value, rows in ((1, 1), (0, 1), (0.7, 9), (0.2, 2))]
    responses = run(model, [message(x) for x in arrays[:2]], [message(x) for x in arrays[2:]])
    for response, array in zip(responses, arrays, strict=True):
        assert_result(response, compute(array))
    assert ["in its own call" in record.getMessage() for record in log_records] == [True]


def test_check_rows_allows_for_rounding_and_reused_outputs() -> None:
    buffer = np.empty((4, 2), np.float32)
    model = Model(compute=lambda t: {"x": np.multiply(t["x"], 1 + len(t["x"]) * 1e-6, buffer[: len(t["x"])])})
    model.check_rows = True
    responses = run(model, *[[message(ROW * n) for n in (1, 2, 3)]] * 2)
    assert [round(decode(response)[1]["x"][0, 0]) for response in responses] == [1, 2, 3] * 2
    assert [len(x) for x, _ in model.calls] == [3, 1, 1] * 2


def test_check_rows_repeats_nothing_with_at_most_once() -> None:
    model, (lines, body) = Model(), message(ROW)
    model.check_rows = True
    channel = FakeChannel([[(BOTH, body)] * 2])
    channel.request_state = lambda _, index: RequestState(index, lines)
    TensorLoop(channel, model, TensorForward(model), 600, may_repeat=False).run()
    assert [len(x) for x, _ in model.calls] == [2]


@pytest.mark.parametrize(
    ("nesting", "shape", "has_warning"),
    [
        ([4, 3], [3, 4], True),
        ([1, 2, 2, 3], [1, 3, 2, 2], True),
        ([2, 6], [3, 4], True),
        ([3, 4], [3, 4], False),
        ([12], [3, 4], False),
        ([1, 12], [3, 4], False),
        ([3, 4], [1, 3, 4], False),
        ([3, 4], [3, 2, 2], False),
        ([3, 2, 2], [3, 4], False),
    ],
)
def test_lists_that_contradict_the_shape_get_a_warning(
    nesting: list[int], shape: list[int], has_warning: bool, log_records: list
) -> None:
    request = pack(entry(shape=shape, data=np.arange(12).reshape(nesting).tolist()))
    for response in run(Model(size=2, rank=len(shape)), [request], [request]):
        assert_result(response, np.arange(12, dtype="f4").reshape(shape))
        warning = decode(response)[0].get("parameters", {}).get("warning", "")
        assert (f"input 'x' is nested as {nesting}" in warning) == has_warning
    assert len(log_records) == has_warning


@pytest.mark.parametrize(
    ("bad", "text"),
    [
        ((b"", b""), "invalid JSON"),
        ((b"", b"[" * 5000), "invalid JSON"),
        ((b"", message(ROW)[1]), HEADER),
        *(((f"{HEADER}:{n}\n".encode(), b"{}"), HEADER) for n in ("", "0", "-1", "3", "2, 2", "9" * 5000)),
        (pack([]), "expected an object"),
        (pack({"inputs": []}), "input 'x' is missing: expected FP32"),
        (pack({"inputs": entry()["inputs"] * 2}), "twice"),
        (pack(entry(name="z")), "one of ['x'] as the name of an input, found 'z'"),
        (pack(entry() | {"outputs": [{"name": "z"}]}), "an output, found 'z'"),
        (pack(entry() | {"id": 1}), "a string as `id`"),
        (pack(entry("FP64")), "expected FP32"),
        (pack(entry(shape=[1])), "[-1, -1] for input 'x', found [1]: add the axis of rows"),
        *((pack(entry(shape=[1, n])), "`shape` of input 'x'") for n in (-1, 1.0, True, None, 2**64)),
        (pack(entry(shape=[0, 1], data=[])), "1 to 8192 rows"),
        (pack(entry(shape=[8193, 0], data=[])), "1 to 8192 rows"),
        (pack(entry(shape=[2, 2], data=[[1], [2, 3, 4]])), "equal lengths"),
        (pack(entry(data=[1, 2])), "expected 1 values"),
        ((b"", pack(entry(data=[7]))[1].replace(b"7", b"1e999")), "fit FP32"),
        (pack(entry(size=3), b"123"), "expected 4 bytes for input 'x'"),
        (pack(entry(size=4), b"12345"), "['x'], found 5"),
        (pack(entry(size=4, data=[1]), b"1234"), "found both"),
        (pack(entry(parameters={"shared_memory_region": "a"})), "`shared_memory_region`"),
        (pack(entry() | {"parameters": {"sequence_id": 1}}), "`sequence_id`"),
        (pack(entry() | {"outputs": [{"name": "x", "parameters": {"classification": 2}}]}), "`classification`"),
        (message(ROW * np.nan), "ask for binary data"),
    ],
)
def test_an_invalid_request_fails_alone(bad: Message, text: str) -> None:
    (code, payload), good = run(Model(), [bad, message(ROW)])
    assert code == errors.BAD_REQUEST and text in payload.decode()
    assert_result(good, ROW)


@pytest.mark.parametrize(
    ("datatype", "values"),
    [
        ("BOOL", [1, "true"]),
        ("INT8", [128, -129, 1.0, True, "1"]),
        ("UINT64", [-1, 2**64]),
        ("INT64", [2**63, 1.5, float("nan")]),
        ("FP16", [70_000]),
        ("FP32", [1e39, 10**400, True, "1", None, {}]),
        ("BYTES", [1, "\ud800"]),
    ],
)
def test_values_are_never_cast(datatype: str, values: list[Any]) -> None:
    for code, payload in run(Model(datatype), *([pack(entry(datatype, data=[value]))] for value in values)):
        assert code == errors.BAD_REQUEST and f"fit {datatype} for input 'x'" in payload.decode()


def test_binary_outputs_hold_all_values() -> None:
    numbers, texts = np.float32([[np.nan, -np.inf]]), np.array([[b"\xff\0"]], object)
    assert_result(*run(Model(), [message(numbers, "flat", parameters=BINARY)]), numbers)
    binary, text = run(Model("BYTES"), [message(texts, parameters=BINARY), message(texts)])
    assert_result(binary, texts)
    assert b"not UTF-8" in text[1] and b"ask for binary data" in text[1]


@pytest.mark.parametrize("size", [1, 4])
@pytest.mark.parametrize("datatype", ["FP32", "BYTES"])
def test_huge_shapes_allocate_nothing(datatype: str, size: int) -> None:
    shapes = [[1, 10**6, 10**6], [10**12, 0, 1], [0, 10**6, 10**6], [1, 0, 10**12], [1, 2**32, 2**32]]
    batches = [[pack(entry(datatype, shape, n), bytes(n % 7))] for shape in shapes for n in (0, 4, 4 * 10**12)]
    batches += [[pack(entry(datatype, shape, data=[]))] for shape in shapes]
    tracemalloc.start()
    try:
        assert {code for code, _ in run(Model(datatype, size, 3), *batches)} == {errors.BAD_REQUEST}
        assert tracemalloc.get_traced_memory()[1] < 10 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("datatype", DTYPES)
def test_damaged_requests_cause_no_server_error(datatype: str) -> None:
    rng, batches = random.Random(datatype), []
    for _ in range(200):
        form = rng.choice(["binary", "flat", "nested"])
        lines, body = message(random_array(rng, datatype, [2, 2]), form, id="a", outputs=[{"name": "x"}])
        at, new = rng.randrange(len(body)), rng.choice([b"", b"0", b"-", b"[]", b"null", b"9" * 30, rng.randbytes(1)])
        batches.append([(lines, body[:at] + new + body[at + rng.choice([1, 1, 3]) :])])
    assert {code for code, _ in run(Model(datatype), *batches)} == {errors.OK, errors.BAD_REQUEST}


@pytest.mark.parametrize(
    ("result", "text"),
    [
        (None, "expected a dict"),
        ({}, "output 'x' is missing"),
        ({"x": np.ones((2, 2))}, "expected FP32 for output 'x', found float64"),
        ({"x": ROW[0]}, "expected the shape"),
        ({"x": ROW}, "expected 2 rows"),
        ({"x": ROW.repeat(5, 0)}, "expected 2 rows"),
    ],
)
def test_a_wrong_result_fails_only_the_request_that_causes_it(result: Any, text: str) -> None:
    model = Model(compute=lambda tensors: result if (tensors["x"] < 0).any() else tensors)
    (code, payload), other = run(model, [message(-ROW.repeat(2, 0)), message(ROW)])
    assert code == errors.WORKER and text in payload.decode()
    assert_result(other, ROW)


@pytest.mark.parametrize(("size", "reported", "dims"), [(1, 0, [-1, -1]), (4, 4, [-1])])
def test_only_the_configuration_omits_the_axis_of_rows(size: int, reported: int, dims: list[int]) -> None:
    responses = run(Model("BYTES", size), [(b"@method:GET\n", b"")], [(b"@method:GET\nmosec-model-config:1\n", b"")])
    metadata, config = (json.loads(payload) for _, payload in responses)
    assert metadata["inputs"] == [{"name": "x", "datatype": "BYTES", "shape": [-1, -1]}]
    assert config["max_batch_size"] == reported
    assert config["output"] == [{"name": "x", "data_type": "TYPE_STRING", "dims": dims}]


def test_callers_and_examples_have_arrays() -> None:
    model, texts = Model("BYTES"), {"x": [["a\0"]] * 5}
    TensorForward(model).warm_up(texts)
    assert [len(x) for x, _ in model.calls] == [4, 1]
    good, bad = run(model, [(b"", pickle.dumps(each)) for each in (texts, {"x": np.ones((1, 1))})], flags=0)
    assert pickle.loads(good[1])["x"].tolist() == [[b"a\0"]] * 5
    assert bad[0] == errors.BAD_REQUEST


@pytest.mark.parametrize("inputs", [{}, ["x"], {"x": "FP32"}, {"x": ("float", [-1])}, {"x": ("FP32", [-1, None])}])
def test_an_invalid_signature_fails_the_start(inputs: Any) -> None:
    model = Model()
    model.inputs = inputs
    with pytest.raises(TypeError, match=r"Model\.inputs, found"):
        TensorForward(model)
