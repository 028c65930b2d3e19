"""Exports models with PyTorch, skl2onnx and the quantizers of ONNX Runtime, or downloads them.

Each function writes a file, and returns a function that makes random inputs with a given number of rows.
"""

import shutil

import numpy as np
import pandas as pd
import torch
import torchvision
from huggingface_hub import hf_hub_download
from onnxruntime import quantization
from skl2onnx import to_onnx
from skl2onnx.common.data_types import StringTensorType
from sklearn.compose import make_column_transformer
from sklearn.ensemble import RandomForestClassifier
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.neighbors import KNeighborsRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from torch import nn

CITIES = ["Lima", "Oslo", "Rome"]
WORDS = ["good", "bad", "film", "book", "very", "long"]


def floats(*shape):
    """Requests have different ranges, which changes the scale of dynamic quantization."""

    def make(random, rows):
        return {"x": random.normal(0, random.choice([1, 4]), (rows, *shape)).astype(np.float32)}

    return make


def export(path, model, make, first_axis="batch"):
    example = {name: torch.from_numpy(array) for name, array in make(np.random.default_rng(0), 3).items()}
    rows = torch.export.Dim(first_axis)
    shapes = [{0: rows} for _ in example]
    arguments = tuple(example.values())
    torch.onnx.export(model.eval(), arguments, path, input_names=list(example), dynamic_shapes=shapes, verbose=False)
    return make


def classifier(path):
    return export(path, torchvision.models.resnet18(num_classes=10), floats(3, 32, 32))


class Detector(nn.Module):
    def __init__(self):
        super().__init__()
        self.head = nn.Conv2d(3, 5, 4, stride=4)

    def forward(self, x):
        cells = self.head(x).permute(0, 2, 3, 1).reshape(-1, 5)
        cells = cells[cells[:, 4] > 1]
        boxes = torch.cat([cells[:, :2], cells[:, :2] + cells[:, 2:4].exp()], 1)
        return boxes[torchvision.ops.nms(boxes, cells[:, 4], 0.5)]


def detector(path):
    return trace(path, Detector(), floats(3, 8, 8), "batch", "boxes")


class Recurrent(nn.Module):
    def __init__(self, batch_first):
        super().__init__()
        self.lstm = nn.LSTM(4, 6, batch_first=batch_first)

    def forward(self, x):
        return self.lstm(x)[0]


def trace(path, model, make, input_axis, output_axis):
    """Uses the older exporter of PyTorch, from which most published files come."""
    example = torch.from_numpy(make(np.random.default_rng(0), 3)["x"])
    axes = {"x": {0: input_axis}, "y": {0: output_axis}}
    torch.onnx.export(
        model.eval(), example, path, input_names=["x"], output_names=["y"], dynamic_axes=axes, dynamo=False
    )
    return make


def lstm_with_steps_first(path):
    return trace(path, Recurrent(False), floats(1, 4), "steps", "steps")


def lstm_with_rows_first(path):
    return trace(path, Recurrent(True), floats(5, 4), "batch", "batch")


class Ranker(nn.Module):
    def __init__(self):
        super().__init__()
        self.items = nn.Embedding(50, 4)
        self.score = nn.Linear(7, 1)

    def forward(self, items, features):
        return self.score(torch.cat([self.items(items).mean(1), features], 1))


def two_kinds_of_input(path):
    def make(random, rows):
        return {"items": random.integers(0, 50, (rows, 6)), "features": random.random((rows, 3), np.float32)}

    return export(path, Ranker(), make)


class Regressor(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 1))

    def forward(self, x):
        return super().forward(x).squeeze()


def squeezed(path):
    return trace(path, Regressor(), floats(8), "batch", "batch")


def dynamically_quantized(path):
    make = trace(path, nn.Sequential(*Regressor()), floats(8), "batch", "batch")
    quantization.quantize_dynamic(path, path)
    return make


class Samples(quantization.CalibrationDataReader):
    def __init__(self, samples):
        self.samples = iter(samples)

    def get_next(self):
        return next(self.samples, None)


def statically_quantized(path):
    make = trace(path, nn.Sequential(*Regressor()), floats(8), "batch", "batch")
    quantization.quantize_static(path, path, Samples([make(np.random.default_rng(0), 64)]))
    return make


def forest_with_categories(path):
    def make(random, rows):
        cities = np.array([city.encode() for city in CITIES], object)
        return {"city": random.choice(cities, (rows, 1)), "age": random.normal(40, 9, (rows, 1)).astype(np.float32)}

    table = pd.DataFrame({"city": CITIES * 20, "age": np.arange(10, 70, dtype=np.float32)})
    columns = make_column_transformer((OneHotEncoder(), ["city"]), (StandardScaler(), ["age"]))
    model = make_pipeline(columns, RandomForestClassifier(10, random_state=0))
    model.fit(table, (table.age > 40) ^ (table.city == "Oslo"))
    path.write_bytes(to_onnx(model, table[:1], options={"zipmap": False}).SerializeToString())
    return make


def text_classifier(path):
    def make(random, rows):
        texts = [" ".join(random.choice(WORDS, random.integers(1, 6))).encode() for _ in range(rows)]
        return {"text": np.array(texts, object)}

    # With `lowercase`, the file needs a locale that not every machine has.
    model = make_pipeline(TfidfVectorizer(lowercase=False), LogisticRegression())
    model.fit(["very good film", "good book", "bad film", "very long bad book"], ["yes", "yes", "no", "no"])
    file = to_onnx(model, initial_types=[("text", StringTensorType([None]))], options={"zipmap": False})
    path.write_bytes(file.SerializeToString())
    return make


def nearest_neighbors(path):
    samples = floats(4)(np.random.default_rng(0), 30)["x"]
    model = make_pipeline(StandardScaler(), KNeighborsRegressor()).fit(samples, samples.sum(1))
    path.write_bytes(to_onnx(model, samples[:1]).SerializeToString())
    return lambda random, rows: {"X": floats(4)(random, rows)["x"]}


def minilm(path, file="onnx/model.onnx"):
    def make(random, rows):
        ids = random.integers(1000, 30000, (rows, 8))
        return {"input_ids": ids, "attention_mask": np.minimum(ids % 7, 1), "token_type_ids": ids % 2}

    shutil.copy(hf_hub_download("Xenova/all-MiniLM-L6-v2", file), path)
    return make


def quantized_minilm(path):
    return minilm(path, "onnx/model_quantized.onnx")


INDEPENDENT = [
    classifier,
    lstm_with_rows_first,
    two_kinds_of_input,
    squeezed,
    statically_quantized,
    forest_with_categories,
    text_classifier,
    nearest_neighbors,
    minilm,
]
DEPENDENT = [detector, lstm_with_steps_first, dynamically_quantized, quantized_minilm]
