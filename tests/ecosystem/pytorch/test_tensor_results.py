"""Tests the results of PyTorch, transformers, pandas and SciPy: as responses, in batches, and between stages."""

import ctypes
import dataclasses
import json
import pickle
import re
from pathlib import Path
from typing import Any

import numpy
import pandas
import pytest
import scipy.sparse
import torch
from kit import TIMEOUT, Service
from torchvision import tv_tensors
from transformers import BatchEncoding
from transformers.modeling_outputs import SequenceClassifierOutput

from mosec import EncodingError, Worker
from mosec._process import gpu_errors
from mosec._results.batch import batch_results
from mosec._results.pickling import pickle_in_pieces


class Echo(Worker):
    def forward(self, data: Any) -> Any:
        return data


@dataclasses.dataclass
class Hidden:
    state: Any


ROWS = torch.tensor([[0.5, 1.0], [2.0, 3.0]])
TABLE = pandas.DataFrame({"label": ["a", "b"], "count": pandas.array([1, None], "Int64")})


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (ROWS.T, [[0.5, 2.0], [1.0, 3.0]]),
        (torch.ones(1, requires_grad=True) * 2, [2.0]),
        (torch.nn.Parameter(ROWS[0]), [0.5, 1.0]),
        (ROWS[0].bfloat16(), [0.5, 1.0]),
        (ROWS[0].to(torch.float8_e4m3fn), [0.5, 1.0]),
        (ROWS.argmax(), 3),
        (ROWS[0] > 0.5, [False, True]),
        (ROWS.shape, [2, 2]),
        (ROWS[0].topk(1), [[1.0], [1]]),
        ({ROWS.argmax(): ROWS.max()}, {"3": 3.0}),
        (SequenceClassifierOutput(logits=ROWS[0]), {"logits": [0.5, 1.0]}),
        (BatchEncoding({"input_ids": torch.tensor([1])}), {"input_ids": [1]}),
        (TABLE, [{"label": "a", "count": 1}, {"label": "b", "count": None}]),
        (TABLE[1:], [{"label": "b", "count": None}]),
        (TABLE[:1].groupby("label").sum(), [{"label": "a", "count": 1}]),
        (TABLE[:1].set_index("label", drop=False), [{"label": "a", "count": 1}]),
        (TABLE["label"], ["a", "b"]),
        (TABLE.iloc[0], {"label": "a", "count": 1}),
        (TABLE["label"].value_counts(), {"a": 1, "b": 1}),
        (TABLE.groupby(["label", "count"]).size(), [{"label": "a", "count": 1, "value": 1}]),
        (TABLE.columns, ["label", "count"]),
        (pandas.Series(pandas.to_datetime(["2024-02-29", None])), ["2024-02-29T00:00:00", None]),
        (pandas.Timedelta(seconds=90), "PT90S"),
        (pandas.Categorical(["a"]), ["a"]),
    ],
    ids=lambda value: type(value).__name__,
)
def test_result_is_json(value: Any, expected: Any) -> None:
    assert Echo().serialize({"a": value}) == json.dumps({"a": expected}, indent=2).encode()


@pytest.mark.parametrize(
    "value",
    [ROWS.to_sparse(), ROWS.to("meta"), torch.float32, scipy.sparse.csr_matrix(ROWS.numpy()), torch.nn.ReLU()],
    ids=lambda value: type(value).__name__,
)
def test_error_has_the_type_and_the_place(value: Any) -> None:
    with pytest.raises(EncodingError) as caught:
        Echo().serialize({"a": value})
    assert f"{type(value).__name__} at `$.a`" in str(caught.value.__cause__)


def test_tensors_and_series_are_split_by_rows() -> None:
    assert [row.tolist() for row in batch_results(ROWS, 2)] == ROWS.tolist()
    assert batch_results(pandas.Series([5, 6], index=[1, 0]), 2) == [5, 6]


@pytest.mark.parametrize(
    "results",
    [
        SequenceClassifierOutput(loss=ROWS, logits=ROWS),
        BatchEncoding({"input_ids": ROWS, "attention_mask": ROWS}),
        ROWS.max(dim=1),
        ROWS.sum(),
        TABLE,
        scipy.sparse.csr_matrix(ROWS.numpy()),
    ],
    ids=lambda value: type(value).__name__,
)
def test_columns_are_not_taken_for_results(results: Any) -> None:
    with pytest.raises(TypeError, match=f"{type(results).__name__}, expected a list"):
        batch_results(results, 2)


BATCH = torch.arange(40_000.0).reshape(4, 100, 100)


def in_pieces(value: Any) -> bytes:
    payload = pickle_in_pieces(value)
    return payload if isinstance(payload, bytes) else b"".join(payload)


@pytest.mark.parametrize("encode", [Echo().serialize_ipc, in_pieces])
@pytest.mark.parametrize(
    "view",
    [
        pytest.param(BATCH[0], id="first row"),
        pytest.param(BATCH[2].T, id="transposed"),
        pytest.param(BATCH[:, 0], id="column"),
        pytest.param(BATCH[1, 2, 3], id="number"),
        pytest.param(BATCH[1, :0], id="empty"),
        pytest.param(BATCH[1].expand(4, 100, 100), id="as large as the batch"),
        pytest.param(BATCH.bfloat16()[1], id="bfloat16"),
        pytest.param((BATCH * torch.ones(1, requires_grad=True))[1], id="requires_grad"),
        pytest.param(torch.inference_mode()(lambda: BATCH * 2)()[1], id="inference mode"),
        pytest.param(torch.nn.Parameter(BATCH[1]), id="Parameter"),
        pytest.param(tv_tensors.Mask(BATCH[1]), id="subclass"),
        pytest.param(tv_tensors.BoundingBoxes(BATCH[1, :, :4], format="XYXY", canvas_size=(1, 2)), id="attributes"),
        pytest.param(torch.from_numpy(BATCH.numpy())[1], id="memory of NumPy"),
    ],
)
def test_view_carries_only_its_own_values(encode: Any, view: torch.Tensor) -> None:
    payload = encode({"outputs": [Hidden(view)]})
    assert len(payload) < BATCH[0].nbytes + 2000
    received = pickle.loads(payload)["outputs"][0].state
    assert torch.equal(received, view) and received.untyped_storage().nbytes() <= view.nbytes
    assert (type(received), received.requires_grad, vars(received)) == (type(view), view.requires_grad, vars(view))


def test_other_values_are_pickled_as_usual() -> None:
    for value in (numpy.arange(3), {"a": (1, "b")}, BATCH.numpy()[1]):
        assert Echo().serialize_ipc(value) == pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
    row = BATCH[0]
    first, second, sparse, whole = pickle.loads(Echo().serialize_ipc([row, row, ROWS.to_sparse(), BATCH]))
    assert first is second and torch.equal(sparse.to_dense(), ROWS) and torch.equal(whole, BATCH)


SCRIPT = """
from mosec import Server, Worker

class Encode(Worker):
    def __init__(self):
        import torch
        self.embedding = torch.nn.Embedding.from_pretrained(torch.arange(12.0).reshape(4, 3), freeze=False)

    def forward(self, data):
        import torch
        return self.embedding(torch.tensor(data)).bfloat16()

class Head(Worker):
    def forward(self, row):
        yield {"row": row, "best": row.max(), "bytes": row.untyped_storage().nbytes()}

if __name__ == "__main__":
    server = Server()
    server.append_worker(Encode, max_batch_size=4, max_wait_time=%d)
    server.append_worker(Head)
    server.run()
"""


def test_rows_of_a_model_reach_their_clients(tmp_path: Path) -> None:
    script = tmp_path / "server.py"
    script.write_text(SCRIPT % (TIMEOUT * 500))
    with Service(tmp_path, script) as service:
        responses = service.post_all("/inference", [b"%d" % number for number in range(4)])
    parts = [json.loads(body.partition(b"data: ")[2]) for _, _, body in responses]
    assert parts == [{"row": [n, n + 1, n + 2], "best": n + 2, "bytes": 6} for n in range(0, 12, 3)]


def test_fatal_errors_are_those_of_cuda() -> None:
    """Compares the table with the header and the library that PyTorch installs. Neither needs a GPU."""
    nvidia = Path(torch.__file__).parent.with_name("nvidia")
    header = next(nvidia.rglob("driver_types.h")).read_text()
    runtime = ctypes.CDLL(str(next(nvidia.rglob("libcudart.so*"))))
    runtime.cudaGetErrorString.restype = ctypes.c_char_p
    documented, recognized = set(), set()
    for comment, number in re.findall(r"/\*\*((?:(?!\*/).)*)\*/\s*cudaError\w+\s*=\s*(\d+)", header, re.S):
        if re.search(r"relaunched|uncorrectable", comment):
            documented.add(number)
        if gpu_errors.find_fatal(torch.AcceleratorError(runtime.cudaGetErrorString(int(number)).decode())):
            recognized.add(number)
    # Error 53 is a deprecated form of 719, and has almost the same text.
    assert recognized - {"53"} == documented and "710" in documented
