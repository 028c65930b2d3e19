"""The parts of the report, most important first. Each has a block with its name in REPORT.md."""

from typing import NamedTuple


class Part(NamedTuple):
    # Prints Markdown. `wheel.install` explains the placeholders.
    command: str
    # Estimated duration of the full form on two cores.
    seconds: int
    # Further arguments of each form.
    full: str = ""
    smoke: str = ""


_REFERENCE = "target/reference-venv/bin/python"
_RAY = "--ray target/autoscaling-venv"
_JOBS = "target/jobs-venv/bin/python bench/jobs/compare.py {wheel} --parts"
_EMBEDDINGS = "{models}/bin/python bench/inference/embeddings.py"
_TENSORS = "target/tensors-venv/bin/python bench/tensors/compare.py {wheel} --parts"
_PYTHON = "{wheel}/bin/python"
_TOOLS = "{tools}/bin/python"
_RUN = (
    f"{_TOOLS} bench/support/run.py --mosec {_REFERENCE} --fastapi {_REFERENCE} --embedded {_TOOLS} "
    f"--cluster '{_TOOLS} bench/support/cluster.py {{script}} --port {{port}}' --services"
)
_ONCE = "--rounds 1 --seconds 1"
_THRICE = "--rounds 3 --seconds 3"
# All shapes would take too long. `few-tenants` also needs more than two slow cores for its load of 10.
_SHAPES = (
    "fixed batches slow-batches many-tenants stages loop generator engine engine-unlimited impatient impatient-stages "
    "keys keys-tenants spike spike-queue-timeout failing"
)

PARTS = {
    # Single rounds vary by a quarter.
    "model": Part(
        f"{_EMBEDDINGS} single --litserve {{models}}/bin/python --mosec {_REFERENCE} "
        "--model-batch-sizes 4 --peer-batch-sizes 1",
        1000,
        "--rounds 5",
        "--servers embedded --rounds 1",
    ),
    "overload": Part(
        "{models}/bin/python bench/overload/peers.py {wheel} --picture {picture}",
        1400,
        "--rounds 3 --seconds 5 --loads 0.8 2 10",
        f"--loads 2 --limits 1 {_ONCE}",
    ),
    "fleet": Part(
        f"{_PYTHON} bench/fleet/compare.py {{tools}} {_RAY}",
        1300,
        "--rounds 3 --seconds 30",
        f"--shapes chain engine websockets jobs --ray-forms capacity-queue {_ONCE}",
    ),
    "prefixes": Part(
        "target/prefixes-venv/bin/python bench/prefixes/compare.py {wheel}",
        400,
        "--rounds 3 --workloads chats many-prompts llama",
        "--rounds 1 --workloads chats --routers prefix smg",
    ),
    "hosts": Part(
        f"{_PYTHON} bench/hosts/compare.py {{wheel}} --mosec target/reference-venv {_RAY}",
        370,
        "--sizes 100B 30kB 100kB 250kB 1MiB --rounds 5",
        "--sizes 100kB --rounds 1",
    ),
    "echo": Part(f"{_RUN} echo", 120, f"--connections 1 16 {_THRICE}", f"--connections 1 {_ONCE}"),
    "jobs-empty": Part(f"{_JOBS} empty", 110, "--rounds 3", "--rounds 1 --scale 0.02"),
    "starts": Part(f"{{models}}/bin/python bench/starts/starts.py {_RAY} --spare", 570, "--rounds 3", "--rounds 1"),
    "payloads": Part(f"{_RUN} transfer --connections 8", 115, _THRICE, _ONCE),
    "jobs-model": Part(f"{_JOBS} model", 220, "--rounds 3", "--rounds 1 --scale 0.2"),
    "jobs-growth": Part(f"{_JOBS} growth", 120, "--rounds 3 --scale 0.2", "--rounds 1 --scale 0.002"),
    "tensors": Part(f"{_TENSORS} echo", 100, "--rounds 3 --seconds 2", _ONCE),
    # The cost of the server is smaller than the variation between rounds, so this needs many of them.
    "tensors-onnx": Part(f"{_TENSORS} onnx", 270, "--rounds 15 --seconds 3", _ONCE),
    "queries": Part(f"{_EMBEDDINGS} queries --servers embedded", 110, "--rounds 3", "--list-size 20 --rounds 1"),
    "autoscaling": Part(
        "{ray}/bin/python bench/autoscaling/compare.py --picture {picture}",
        315,
        "--rounds 3 --before 10 --during 20 --after 5",
        "--before 5 --during 12 --after 5",
    ),
    "calls": Part(
        f"{_PYTHON} bench/calls/compare.py {{wheel}} {_RAY} --ray-forms gRPC", 380, _THRICE, f"--patterns chain {_ONCE}"
    ),
    "fine-tunes": Part(
        "{models}/bin/python bench/fine_tunes/compare.py",
        540,
        "--rounds 3 --seconds 15",  # longer than the slowest answers
        "--clients 8 --rounds 1 --seconds 3 --warm-up 0",
    ),
    "overload-shapes": Part(
        f"{_PYTHON} bench/overload/shapes.py {{wheel}}",
        1300,
        f"--rounds 3 --loads 1.25 2 10 --shapes {_SHAPES}",
        "--shapes fixed keys failing --loads 10 --seconds 1",
    ),
    "overload-ideal": Part(f"{_PYTHON} bench/overload/ideal_engine.py", 10, "--rounds 3", _ONCE),
    "sockets": Part(
        f"{_TOOLS} bench/sockets/compare.py {{wheel}}", 370, "--rounds 3 --seconds 4", "--connections 20 --seconds 1"
    ),
    "advice": Part(f"{_PYTHON} bench/monitoring/advice.py", 115, smoke="--only long-window"),
    "instructions": Part(f"{_PYTHON} bench/overhead/instructions.py {_PYTHON}", 90, "--rounds 3", "--rounds 1"),
    "generation": Part(f"{_TOOLS} bench/inference/generation.py", 70, "--seconds 40", "--seconds 1 --layers 1"),
    "stages": Part(f"{_RUN} stages events --quick", 55, "--rounds 3 --seconds 2", _ONCE),
    "gateways": Part(f"{_PYTHON} bench/overhead/gateways.py", 65, _THRICE, "--only burst --bursts 1 --gateways 2"),
    "idle": Part(f"{_PYTHON} bench/overhead/idle.py {{wheel}}", 140, smoke=f"--setups up {_ONCE}"),
    "link": Part(
        f"{_PYTHON} bench/overhead/request_cost.py --mosec {_REFERENCE} {_PYTHON}",
        30,
        "--rounds 3",
        "--services echo --rounds 1",
    ),
}
