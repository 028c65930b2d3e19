"""Tests each way in which the rows of an ONNX file can affect each other, with small graphs."""

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx_batches import MAX_ROWS, Batching, assert_same_as_alone, outputs_of, serve

from mosec import errors
from mosec._onnx.graph import read_model

HEAD = '<ir_version: 9, opset_import: ["": 17, "ai.onnx.ml": 1, "own": 1]>'
SAME = "(float[n, 3] x) => (float[n, 3] y)"
ZERO = "zero = Constant<value_int = 0>()"
HIGH = "high = Constant<value_float = 5.0>()"
# Rejects made-up rows, so that only the check of real calls is left.
PICKY = """
    all = Constant<value = float[1] {0}>()  size = Shape<start = 1>(x)  width = Constant<value_ints = [3]>()
    index = Sub(size, width)  nothing = Gather(all, index)  z = Add(x, nothing)"""
PICKY_SAME = "(float[n, m] x) => (float[n, m] y)"

DEPENDENT = {
    "softmax": SAME + "{ y = Softmax<axis = 0>(x) }",
    "mean": SAME + "{ mean = ReduceMean<axes = [0]>(x)  y = Sub(x, mean) }",
    "small share of the mean": f"""{SAME} {{
        mean = ReduceMean<axes = [0]>(x)  k = Constant<value_float = 0.0005>()
        part = Mul(mean, k)  y = Add(x, part) }}""",
    "steps first": f"(float[steps, batch] x) => (float[steps, batch] y) {{ {ZERO}  y = CumSum(x, zero) }}",
    "backwards": SAME + f"{{ {ZERO}  y = CumSum<reverse = 1>(x, zero) }}",
    "rows on the second axis": "(float[n, m] x) => (float[m, n] y) { y = Transpose(x) }",
    "all pairs": "(float[n, 3] x) => (float[n, n] y) { t = Transpose(x)  y = MatMul(x, t) }",
    "several outputs for a row": """(float[n, 3] x) => (float[m] y) {
        s = Constant<value_ints = [-1]>()  y = Reshape(x, s) }""",
    "only one row": SAME + "{ s = Constant<value_ints = [1, 3]>()  r = Reshape(x, s)  y = Add(x, r) }",
    "number of rows": SAME + "{ n = Shape<end = 1>(x)  k = Cast<to = 1>(n)  y = Div(x, k) }",
    "sorted": SAME + "{ n = Shape<end = 1>(x)  y, order = TopK<axis = 0>(x, n) }",
    "detector": f"""(float[n, 3] x) => (float[n] y) {{
        {HIGH}  hit = Greater(x, high)  at = NonZero(hit)  places = Transpose(at)  y = GatherND(x, places) }}""",
    "dynamic quantization": SAME
    + "{ q, scale, zero = DynamicQuantizeLinear(x)  y = DequantizeLinear(q, scale, zero) }",
    "threshold of the whole call": f"""{SAME} {{
        {HIGH}  top = ReduceMax(x)  is_high = Greater(top, high)
        scaled = Div(x, high)  y = Where(is_high, scaled, x) }}""",
    "threshold of each column": f"""{SAME} {{
        {HIGH}  top = ReduceMax<axes = [0]>(x)  is_high = Greater(top, high)
        less = Neg(x)  y = Where(is_high, less, x) }}""",
    "in a branch": """(float[n, 3] x) => (float[n, 3] y) {
        yes = Constant<value = bool {1}>()
        y = If(yes) <
            then_branch = a () => (float[n, 3] r) { q, s, z = DynamicQuantizeLinear(x)  r = DequantizeLinear(q, s, z) },
            else_branch = b () => (float[n, 3] t) { t = Identity(x) } > }""",
    "in a function": """(float[n, 3] x) => (float[n, 3] y) { y = own.Round(x) }
        <domain: "own", opset_import: ["": 17]>
        Round (a) => (b) { q, s, z = DynamicQuantizeLinear(a)  b = DequantizeLinear(q, s, z) }""",
    "softmax without a trial": f"{PICKY_SAME} {{ {PICKY}  y = Softmax<axis = 0>(z) }}",
    "backwards without a trial": f"{PICKY_SAME} {{ {PICKY}  {ZERO}  y = CumSum<reverse = 1>(z, zero) }}",
    "only one row without a trial": PICKY_SAME
    + "{ s = Constant<value_ints = [1, 3]>()  r = Reshape(x, s)  y = Add(x, r) }",
}
INDEPENDENT = {
    "softmax": SAME + "{ y = Softmax<axis = 1>(x) }",
    "other names": "(float[unk_1, 3] x) => (float[unk_2, 3] y) { y = Neg(x) }",
    "transposed inside": SAME + "{ t = Transpose(x)  s = Softmax<axis = 0>(t)  y = Transpose(s) }",
    "shape of the input": SAME + "{ s = Shape(x)  zeros = ConstantOfShape(s)  t = Add(x, zeros)  y = Reshape(t, s) }",
    "labels": "(float[n, 3] x) => (int64[n] y) { y = ArgMax<axis = 1, keepdims = 0>(x) }",
    "squeeze": "(float[n, 3] x) => (float[n] y) { s = ReduceMean<axes = [1]>(x)  y = Squeeze(s) }",
    "squeeze traced with one row": "(float[n, 3] x) => (float[n] y) { y = Squeeze(x) }",
    "not a number": SAME + "{ y = Log(x) }",
    "without a trial": f"{PICKY_SAME} {{ {PICKY}  y = Softmax<axis = 1>(z) }}",
}


@pytest.fixture
def write(tmp_path):
    def write(graph):
        onnx.save(onnx.parser.parse_model(f"{HEAD} model {graph}"), tmp_path / "model.onnx")
        return str(tmp_path / "model.onnx")

    return write


def random_batches(seed, sizes):
    """Most values are small, so that a large one changes the range of its call."""
    random = np.random.default_rng(seed)

    def request():
        x = random.normal(size=(random.choice(sizes), 3)) * random.choice([1, 1, 10])
        return {"x": x.astype(np.float32)}

    return [[request() for _ in range(random.integers(1, MAX_ROWS))] for _ in range(12)]


def check(worker, path, batches):
    session = onnxruntime.InferenceSession(path)
    responses, calls = serve(worker, *batches)
    for inputs, response in zip((each for batch in batches for each in batch), responses, strict=True):
        assert_same_as_alone(session, inputs, outputs_of(response))
    return calls


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("name", DEPENDENT)
def test_each_request_gets_the_answer_that_it_gets_alone(write, log_records, name, seed):
    path = write(DEPENDENT[name])
    sizes = [1] if name.startswith("only one row") else [1, 1, 2, 3, 2 * MAX_ROWS + 1]
    if "DynamicQuantize" in DEPENDENT[name]:
        sizes = [1, 2, MAX_ROWS]
    check(Batching(path), path, random_batches(seed, sizes))
    assert ["in its own call" in record.getMessage() for record in log_records] == [True]


@pytest.mark.parametrize("name", INDEPENDENT)
def test_independent_rows_keep_their_batches(write, log_records, name):
    path = write(INDEPENDENT[name])
    calls = check(Batching(path), path, random_batches(0, [1, 1, 2, 3, 2 * MAX_ROWS + 1]))
    assert max(calls) == MAX_ROWS
    assert not log_records


@pytest.mark.parametrize("is_varied", [False, True])
def test_checks_take_a_falling_share_of_the_work(write, is_varied):
    batch = [{"x": np.full((1, 3), row * is_varied, np.float32)} for row in range(MAX_ROWS)]
    _, calls = serve(Batching(write(INDEPENDENT["softmax"])), *[batch] * 500)
    assert calls.count(MAX_ROWS) == 500
    assert sum(calls) < 1.01 * 500 * MAX_ROWS


@pytest.mark.parametrize(
    ("constants", "operator"),
    [
        ("", "other = ReduceMax<axes = [0]>(z)"),
        ("", "other = Softmax<axis = 0>(z)"),
        ("", "axes = Constant<value_ints = [1, 0]>()  other = ReduceSum(z, axes)"),
        ("", "axes = Constant<value = int64[1] {0}>()  other = ReduceSum(z, axes)"),
        ("<int32 axis = {0}>", "other = CumSum(z, axis)"),
    ],
)
def test_an_effect_that_needs_a_rare_value_is_found_at_the_start(write, constants, operator):
    missing = "missing = Constant<value_float = -999.0>()  is_missing = Equal(x, missing)  z = Relu(x)"
    worker = Batching(write(f"{SAME} {constants} {{ {missing}  {operator}  y = Where(is_missing, other, x) }}"))
    assert "combines the values of all rows" in worker._mosec_dependence


def test_equal_requests_do_not_use_up_the_checks(write):
    path = write(f"{PICKY_SAME} {{ {PICKY}  mean = ReduceMean<axes = [0]>(z)  y = Sub(z, mean) }}")
    ones, twos = ({"x": np.full((1, 3), value, np.float32)} for value in (1, 2))
    check(Batching(path), path, [[ones, ones]] * 20 + [[ones, twos]])


def test_a_long_request_is_the_first_to_show_a_dependence(write):
    path = write(DEPENDENT["backwards without a trial"])
    check(Batching(path), path, [[{"x": np.ones((2 * MAX_ROWS + 1, 3), np.float32)}]])


@pytest.mark.parametrize(
    ("operators", "shapes"),
    [
        ("t = Transpose(other)  y = MatMul(x, t)", [(1, 1), (1, 1), (2, 2), (1, 5), (20, 2)]),
        ("y = Add(x, other)", [(1, 1), (2, 1), (2, 1), (2, 2), (20, 1)]),
    ],
)
def test_an_input_need_not_have_rows(write, operators, shapes):
    path = write(f"(float[n, 3] x, float[m, 3] other) => (float[n, k] y) {{ {operators} }}")
    random = np.random.default_rng(0).random
    batch = [{"x": random((rows, 3), np.float32), "other": random((others, 3), np.float32)} for rows, others in shapes]
    check(Batching(path), path, [batch])


def test_a_text_is_not_padded_for_another_request(tmp_path):
    text = "model (string[n] x) => (string[n, m] y) { y, count = StringSplit(x) }"
    onnx.save(onnx.parser.parse_model(f'<ir_version: 9, opset_import: ["": 20]> {text}'), tmp_path / "model.onnx")
    path = str(tmp_path / "model.onnx")
    short, other, long = ({"x": np.array([text], object)} for text in (b"a", b"b", b"a b c"))
    check(Batching(path), path, [[short, other]] * 20 + [[short, long]])


def test_squeeze_keeps_the_axis_of_rows_for_any_load(write):
    one = {"x": np.ones((1, 3), np.float32)}
    responses, _ = serve(Batching(write(INDEPENDENT["squeeze"])), [one], [one, one])
    assert [outputs_of(response)["y"].tolist() for response in responses] == [[1]] * 3


def test_squeeze_passes_unchanged_without_batches(write):
    path = write(INDEPENDENT["squeeze"])
    worker = Batching(path)
    worker.max_batch_size = 1
    check(worker, path, [[{"x": np.ones((rows, 3), np.float32)}] for rows in (1, 2)])


def test_an_unknown_category_fails_alone(write, log_records):
    encoder = 'ai.onnx.ml.OneHotEncoder<cats_strings = ["a", "b"], zeros = 0>'
    worker = Batching(write(f"(string[n] x) => (float[n, 2] y) {{ y = {encoder}(x) }}"))
    batch = [{"x": np.array([text], object)} for text in (b"a", b"b", b"c", b"a")]
    responses, calls = serve(worker, batch, batch[:2] * 4)
    assert responses.pop(2)[0] == errors.BAD_REQUEST
    assert [outputs_of(response)["y"].argmax() for response in responses] == [0, 1, 0] + [0, 1] * 4
    assert MAX_ROWS in calls


def test_a_subclass_may_arrange_the_rows_itself(write):
    class Transposing(Batching):
        check_rows = True

        def forward(self, data):
            return {"y": super().forward({"x": data["x"].T})["y"].T}

    worker = Transposing(write(DEPENDENT["steps first"]))
    responses, calls = serve(worker, [{"x": np.float32([[1, 2, 3]])}, {"x": np.float32([[4, 5, 6]])}])
    assert [outputs_of(response)["y"].tolist() for response in responses] == [[[1, 3, 6]], [[4, 9, 15]]]
    assert worker._mosec_dependence is None and len(calls) == 3


@pytest.mark.parametrize("graph", [INDEPENDENT["softmax"], DEPENDENT["steps first"]])
def test_a_subclass_gets_each_row_once_and_keeps_clients_apart(write, graph):
    class Counting(Batching):
        rows = 0

        def forward(self, data):
            self.rows += len(data["x"])
            return super().forward(data)

    path, batches = write(graph), random_batches(0, [1, 2])
    worker = Counting(path)
    check(worker, path, batches)
    assert worker.rows == sum(len(request["x"]) for batch in batches for request in batch)


def test_outputs_that_a_subclass_omits_are_not_checked(write, log_records):
    class Selecting(Batching):
        outputs = {"y": ("FP32", [-1, 3])}

    worker = Selecting(write("(float[n, 3] x) => (float[n, 3] y, float[3, n] h) { y = Neg(x)  h = Transpose(x) }"))
    _, calls = serve(worker, [{"x": np.ones((1, 3), np.float32)}] * 3)
    assert calls[0] == 3 and not log_records


def test_a_long_request_to_a_quantized_file_is_still_cut(write):
    long, short = ({"x": np.ones((rows, 3), np.float32)} for rows in (2 * MAX_ROWS + 1, 1))
    responses, calls = serve(Batching(write(DEPENDENT["dynamic quantization"])), [long, short])
    assert sorted(calls) == [1, 1, MAX_ROWS, MAX_ROWS]
    assert sorted(len(outputs_of(response)["y"]) for response in responses) == [1, 2 * MAX_ROWS + 1]


def test_inputs_whose_axes_have_one_name_need_the_same_rows(write):
    worker = Batching(write("(float[n, 3] x, float[n, 3] mask) => (float[n, 3] y) { y = Mul(x, mask) }"))
    (response,), _ = serve(worker, [{"x": np.ones((2, 3), np.float32), "mask": np.ones((1, 3), np.float32)}])
    assert response[0] == errors.BAD_REQUEST


@pytest.mark.parametrize("ties", [1, 2])
def test_one_other_class_counts_as_rounding(write, log_records, ties):
    worker = Batching(write(INDEPENDENT["labels"]))
    run, left = worker._session.run, [True] * ties

    def round_differently(names, inputs):
        (labels,) = run(names, inputs)
        return [labels + 1 if len(labels) > 1 and left and left.pop() else labels]

    worker._session.run = round_differently
    responses, _ = serve(worker, *[[{"x": np.float32([[1, 0, 0]])}, {"x": np.float32([[0, 1, 0]])}]] * 3)
    assert [outputs_of(response)["y"].item() for response in responses] == [0, 1] * 3
    assert len(log_records) == ties - 1


def test_the_check_can_be_turned_off(write, log_records):
    path = write(DEPENDENT["dynamic quantization"])
    _, calls = serve(Batching(path, check_rows=False), [{"x": np.ones((1, 3), np.float32)}] * 3)
    assert calls == [3] and not log_records
    with pytest.raises(TypeError, match="true or false as `check_rows`, found 'no'"):
        Batching(path, check_rows="no")


def test_a_file_in_the_format_of_onnx_runtime_is_checked_in_its_calls(write, tmp_path):
    options = onnxruntime.SessionOptions()
    options.optimized_model_filepath = path = str(tmp_path / "model.ort")
    onnxruntime.InferenceSession(write(DEPENDENT["softmax"]), options)
    check(Batching(path), path, random_batches(0, [1, 2]))


@pytest.mark.parametrize("name", DEPENDENT)
def test_the_reader_agrees_with_the_package_onnx(write, name):
    path = write(DEPENDENT[name])
    expected = [(each.op_type, list(each.input), list(each.output)) for each in onnx.load(path).graph.node]
    assert [(each.operator, each.inputs, each.outputs) for each in read_model(path).graph.nodes] == expected
