"""The parts of the report, most important first. Each has a block with its name in REPORT.md."""

from typing import NamedTuple


class Part(NamedTuple):
    # Prints Markdown. `wheel.install` explains the placeholders.
    command: str
    # Usual duration of the short form on two cores.
    seconds: int
    # Further arguments of each form.
    short: str = ""
    full: str = ""
    smoke: str = ""


_REFERENCE = "target/reference-venv/bin/python"
_RAY = "--ray target/autoscaling-venv"
_JOBS = "target/jobs-venv/bin/python bench/jobs/compare.py {wheel} --parts"
_STARTS = f"{{models}}/bin/python bench/starts/starts.py {_RAY}"
_EMBEDDINGS = "{models}/bin/python bench/embeddings.py"
_TENSORS = "target/tensors-venv/bin/python bench/tensors/compare.py {wheel} --parts"
_PYTHON = "{wheel}/bin/python"
_TOOLS = "{tools}/bin/python"
_RUN = (
    f"{_TOOLS} bench/run.py --mosec {_REFERENCE} --fastapi {_REFERENCE} --embedded {_TOOLS} "
    f"--cluster '{_TOOLS} bench/cluster.py {{script}} --port {{port}}' --services"
)
_ONCE = "--rounds 1 --seconds 1"
_FEW_MODELS = "--servers embedded --model-batch-sizes 4 --peer-batch-sizes 8"

PARTS = {
    "jobs-empty": Part(f"{_JOBS} empty", 80, "--rounds 3", smoke="--rounds 1 --scale 0.02"),
    "jobs-model": Part(f"{_JOBS} model", 340, "--rounds 5", smoke="--rounds 1 --scale 0.2"),
    "jobs-growth": Part(f"{_JOBS} growth", 140, smoke="--scale 0.002"),
    "starts": Part(_STARTS, 210, "--rounds 3", smoke="--rounds 1 --no-memory"),
    "starts-spare": Part(f"{_STARTS} --spare --no-memory", 145, "--rounds 3", smoke="--rounds 1"),
    "echo": Part(f"{_RUN} echo", 95, "--connections 1 16 --rounds 3 --seconds 2", smoke=f"--connections 1 {_ONCE}"),
    "payloads": Part(f"{_RUN} upload transfer --connections 8", 130, "--rounds 2 --seconds 2", smoke=_ONCE),
    "hosts": Part(
        f"{_PYTHON} bench/hosts/compare.py {{wheel}} --mosec target/reference-venv {_RAY}",
        320,
        full="--sizes 100B 30kB 100kB 250kB 1MiB --rounds 15",
        smoke="--sizes 100kB --rounds 1",
    ),
    "model": Part(
        f"{_EMBEDDINGS} single --litserve {{models}}/bin/python --mosec {_REFERENCE}",
        310,
        f"{_FEW_MODELS} --rounds 7",
        smoke=f"{_FEW_MODELS} --rounds 1",
    ),
    "tensors": Part(f"{_TENSORS} echo", 150, "--seconds 2", smoke=_ONCE),
    "tensors-onnx": Part(f"{_TENSORS} onnx", 125, smoke=_ONCE),
    "queries": Part(
        f"{_EMBEDDINGS} queries",
        60,
        "--servers embedded --list-size 300 --rounds 3",
        smoke="--servers embedded --list-size 20 --rounds 1",
    ),
    "autoscaling": Part(
        "{ray}/bin/python bench/autoscaling/compare.py --picture {picture}",
        155,
        "--before 15 --during 40 --after 5",
        smoke="--before 5 --during 12 --after 5",
    ),
    "calls": Part(
        f"{_PYTHON} bench/calls/compare.py {{wheel}} {_RAY}",
        210,
        "--rounds 1 --seconds 3",
        smoke=f"--patterns chain {_ONCE}",
    ),
    "fine-tunes": Part(
        "{models}/bin/python bench/fine_tunes/compare.py",
        240,
        "--rounds 2 --seconds 6",
        smoke="--clients 8 --rounds 1 --seconds 3 --warm-up 0",
    ),
    "overload": Part(
        "{models}/bin/python bench/overload/peers.py {wheel} --picture {picture}",
        720,
        full="--seconds 20 --limits 0.25 0.5 1 1.5 2 2.5 --loads 0.5 0.8 1.25 2 4 10",
        smoke="--loads 4 --limits 1 --seconds 1",
    ),
    "overload-shapes": Part(
        f"{_PYTHON} bench/overload/shapes.py {{wheel}}",
        800,
        full="--seconds 30",
        smoke="--shapes fixed keys failing --loads 10 --seconds 1",
    ),
    "sockets": Part(f"{_TOOLS} bench/sockets/compare.py", 215, "--seconds 20", smoke="--connections 20 --seconds 1"),
    "advice": Part(f"{_PYTHON} bench/advice.py", 75, smoke="--only long-window"),
    "instructions": Part(f"{_PYTHON} bench/instructions.py {_PYTHON}", 30, "--rounds 1", smoke="--rounds 1"),
    "generation": Part(f"{_TOOLS} bench/generation.py", 55, "--seconds 40", smoke="--seconds 1 --layers 1"),
    "stages": Part(f"{_RUN} stages events --quick", 55, "--rounds 3 --seconds 2", smoke=_ONCE),
    "gateways": Part(f"{_PYTHON} bench/gateways.py", 35, "--rounds 1", smoke="--only burst --bursts 1 --gateways 2"),
    "link": Part(
        f"{_PYTHON} bench/request_cost.py --mosec {_REFERENCE} {_PYTHON}",
        40,
        "--rounds 5",
        smoke="--services echo --rounds 1",
    ),
}
