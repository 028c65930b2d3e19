"""Tests that the values which models return are encoded, and that a batch has one result for each item."""

import array
import collections
import dataclasses
import datetime
import decimal
import enum
import json
import logging
import pathlib
import types
import uuid
from typing import Any

import msgpack
import msgspec
import numpy
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays
from test_loop import make_worker, run_batch, run_item

from mosec import EncodingError, Response, Worker
from mosec._responses.encoder import ResponseEncoder
from mosec._results import plain, to_json
from mosec._results.batch import batch_results
from mosec.mixin import MsgpackMixin, TypedMsgPackMixin


class Echo(Worker):
    def forward(self, data: Any) -> Any:
        return data


class Packed(MsgpackMixin, Echo):
    pass


class Typed(TypedMsgPackMixin, Echo):
    pass


class Streams(Worker):
    def forward(self, data: Any) -> Any:
        yield data


class Color(enum.Enum):
    RED = "red"
    DAY = datetime.date(2024, 2, 29)


@dataclasses.dataclass(slots=True)
class Box:
    corners: Any


class Struct(msgspec.Struct):
    value: Any


class Model(pydantic.BaseModel):
    value: Any


ID = "12345678-1234-5678-1234-567812345678"
Pair = collections.namedtuple("Pair", "left right")
# Values and their JSON. Those with a text or number as JSON are also valid as keys.
VALUES = [
    (numpy.array([[0.5, 1], [2, 3]], "f4").T, [[0.5, 2.0], [1.0, 3.0]]),
    (numpy.array(2), 2),
    (numpy.zeros((2, 0)), [[], []]),
    (numpy.array(["a", "é"]), ["a", "é"]),
    (numpy.array([numpy.ones(1), None], object), [[1.0], None]),
    (numpy.array([(1, 0.5)], "i4,f2"), [[1, 0.5]]),
    (numpy.ma.array([1, 2], mask=[0, 1]), [1, None]),
    (numpy.ones(1, numpy.longdouble), [1.0]),
    (numpy.longdouble(0.5), 0.5),
    (numpy.float64(0.1), 0.1),
    (numpy.float16(0.5), 0.5),
    (numpy.uint64(2**63), 2**63),
    (numpy.bool_(True), True),
    (numpy.str_("a"), "a"),
    (numpy.datetime64("2024-02-29T01:02:03", "ns"), "2024-02-29T01:02:03"),
    (numpy.timedelta64(1_500_000_000, "ns"), "PT1.5S"),
    (Box(numpy.arange(2)), {"corners": [0, 1]}),
    (Struct(numpy.arange(2)), {"value": [0, 1]}),
    (Model(value=[numpy.float32(0.5)]), {"value": [0.5]}),
    (types.SimpleNamespace(a=Color.RED), {"a": "red"}),
    (types.MappingProxyType({"a": 1}), {"a": 1}),
    (Pair(numpy.int8(1), 2), [1, 2]),
    (Color.DAY, "2024-02-29"),
    (datetime.datetime(2024, 2, 29, 1, 2, 3), "2024-02-29T01:02:03"),
    (datetime.time(1, 2), "01:02:00"),
    (uuid.UUID(ID), ID),
    (decimal.Decimal("0.10"), "0.10"),
    (pathlib.PurePosixPath("a/b"), "a/b"),
    (frozenset({3}), [3]),
    (collections.deque([1]), [1]),
    (range(2), [0, 1]),
    ({"a": 1}.values(), [1]),
    (array.array("i", [1]), [1]),
]


def read_part(value: Any) -> Any:
    return json.loads(ResponseEncoder(Streams()).add(value).partition(b"data: ")[2].partition(b"\n")[0])


def read_response(value: Any) -> Any:
    return json.loads(run_item(make_worker(lambda _: Response(value)))[1].partition(b"\n\n")[2])


@pytest.mark.parametrize(("value", "expected"), VALUES, ids=lambda value: type(value).__name__)
def test_value_is_encoded_by_each_codec(value: Any, expected: Any) -> None:
    assert Echo().serialize(value) == json.dumps(expected, indent=2).encode()
    nested, expected = {"a": [value, 1]}, {"a": [expected, 1]}
    assert Echo().serialize(nested) == json.dumps(expected, indent=2).encode()
    assert read_part(nested) == read_response(nested) == expected
    assert msgpack.unpackb(Packed().serialize(nested)) == msgpack.unpackb(Typed().serialize(nested)) == expected


@pytest.mark.parametrize(("key", "expected"), [pair for pair in VALUES[2:] if not isinstance(pair[1], (list, dict))])
def test_value_can_be_a_key(key: Any, expected: Any) -> None:
    assert Echo().serialize({key: 1}) == json.dumps({expected: 1}, indent=2).encode()
    assert read_part({key: 1}) == json.loads(json.dumps({expected: 1}))
    for worker in (Packed(), Typed()):
        assert msgpack.unpackb(worker.serialize({key: 1}), strict_map_key=False) == {expected: 1}


@settings(deadline=None, derandomize=True)
@given(arrays.arrays(arrays.floating_dtypes() | arrays.integer_dtypes(), arrays.array_shapes(min_dims=0, min_side=0)))
def test_array_has_the_bytes_of_its_list(value: Any) -> None:
    assert Echo().serialize({"a": value}) == json.dumps({"a": value.tolist()}, indent=2).encode()


@settings(deadline=None, derandomize=True)
@given(st.timedeltas())
def test_duration_has_the_format_of_the_openapi_document(duration: datetime.timedelta) -> None:
    assert msgspec.json.decode(Echo().serialize(duration), type=datetime.timedelta) == duration


def test_sets_are_sorted_if_possible() -> None:
    assert plain.convert(set("model")) == list("delmo")
    assert set(plain.convert({1, "a"})) == {1, "a"}


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (object(), "a value of type object at `$`: convert it"),
        ({"a": [0, {"b c": Box(1j)}]}, 'a value of type complex at `$.a[1]["b c"].corners`'),
        ([numpy.array([1j])], "a value of type complex at `$[0][0]`"),
        ({"a": Struct([Echo])}, "a value of type abc.ABCMeta at `$.a.value[0]`"),
        (Model(value={"a": object()}), "a value of type object at `$.value.a`"),
        ({"a": map(str, [])}, "a value of type map at `$.a`: convert it to a list"),
        ({"a\n" * 99: object()}, 'at `$["' + "a\\n" * 30 + '"]`'),
    ],
    ids=range(7),
)
def test_error_has_the_type_and_the_place(value: Any, text: str, log_records: list[logging.LogRecord]) -> None:
    assert run_item(make_worker(lambda _: value)) == (3, b"encoding error: encoding error"), "as in MOSEC"
    assert text in log_records[-1].getMessage()
    for encode in (read_part, Packed().serialize, Typed().serialize):
        with pytest.raises((EncodingError, TypeError)) as caught:
            encode(value)
        assert text in f"{caught.value} {caught.value.__cause__}"


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ([{(1, 2): 3}], r"a key of type tuple at `\$\[0\]`"),
        ({Color.RED: 1, "red": 2}, "several of its keys are equal"),
        ({"image": b"PNG"}, r"bytes at `\$.image`: convert it to Base64"),
    ],
)
def test_json_rejects_what_it_cannot_represent(value: Any, text: str) -> None:
    with pytest.raises(TypeError, match=text):
        to_json.encode_indented(value)


@pytest.mark.parametrize("encode", [Echo().serialize, read_part])
@pytest.mark.parametrize("scores", [[0.5, float("nan")], numpy.array([0.5, "nan"], "f4")], ids=["list", "array"])
def test_nan_is_sent_and_logged_once(
    encode: Any,
    scores: Any,
    log_records: list[logging.LogRecord],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(to_json, "_has_warned", False)
    encode({"text": "NaN"})
    assert not log_records
    for _ in range(2):
        assert "nan" in str(encode({"scores": scores})).lower()
    (record,) = log_records
    assert record.levelno == logging.WARNING and "NaN at `$.scores[1]`" in record.getMessage()


@pytest.mark.parametrize(
    "results",
    [(0, 1), numpy.arange(2), range(2), collections.deque([0, 1]), {"a": 0, "b": 1}.values(), {0: "a", 1: "b"}.keys()],
)
def test_ordered_results_are_split(results: Any) -> None:
    assert run_batch(make_worker(lambda _: results, 2), 1, 2) == [(0, b"0"), (0, b"1")]


@pytest.mark.parametrize(
    ("results", "text"),
    [
        ({"labels": [1, 2], "scores": [3, 4]}, "returned dict, .*: return one of its fields"),
        (collections.UserDict(a=1, b=2), "one of its fields"),
        (Pair([1, 2], [3, 4]), "one of its fields"),
        ("ab", "put it into a list"),
        (b"ab", "put it into a list"),
        ({1, 2}, "no order"),
        (None, "returned NoneType, .*: add a `return`"),
        (iter([1, 2]), "pass it to `list`"),
        (numpy.array(1), "dimension of the batch"),
        (ValueError("x"), "raise the error"),
        (Response("ab"), "use a list"),
        (numpy.ones((3, 2)), "returned 3 results for a batch of 2"),
    ],
)
def test_other_results_fail_the_batch(results: Any, text: str) -> None:
    assert run_batch(make_worker(lambda _: results, 2), 1, 2) == [(4, b"inference internal error")] * 2
    with pytest.raises((TypeError, ValueError), match=text):
        batch_results(results, 2)


def test_an_iterator_with_a_length_gives_its_results():
    """A pipeline of transformers returns such an object for a data set."""

    class Rows(enumerate):
        column_names = ("index", "text")

        def __len__(self):
            return 2

    assert batch_results(Rows("ab"), 2) == [(0, "a"), (1, "b")]
