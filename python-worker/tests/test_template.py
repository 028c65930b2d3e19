"""Tests when a template refuses to fork, and the state of its forks.

tests/ecosystem/pytorch repeats this with real libraries.
"""

import signal
import subprocess

import pytest
from fake_agent import Template
from kit import TIMEOUT, is_running, wait_until

NO_GRACE = "sys.modules['mosec._preload.checks']._THREAD_GRACE = 0\n"
GPUS = "CUDA_VISIBLE_DEVICES"
# Like the real driver, it returns CUDA_ERROR_NOT_INITIALIZED before `cuInit`.
DRIVER = """
static int status = 3;
int cuInit(unsigned flags) { return status = 0; }
int cuDeviceGetCount(int *count) { *count = 1; return status; }
"""
COUNT_LIKE_TORCH = f"exec(\"os.getenv('{GPUS}')\", dict(os=os, __name__='torch.cuda'))"
REFUSALS = {
    "started a process": "import subprocess; child = subprocess.Popen(['sleep', '600'])",
    "threads (poll)": f"{NO_GRACE}from threading import *; Thread(target=Event().wait, name='poll').start()",
    "threads (python": f"{NO_GRACE}import _thread, time; _thread.start_new_thread(time.sleep, (600,))",
    "a socket": "import socket; client = socket.socket()",
    "a pipe": "os.pipe()",
    "an event loop": "import asyncio; loop = asyncio.new_event_loop()",
    "model.py'": "file = open(__file__)",
    "a lock of": "import multiprocessing; lock = multiprocessing.Lock()",
    "shared memory": "import mmap; memory = mmap.mmap(-1, 1)",
    "a file lock for 'a'": "import filelock; lock = filelock.FileLock('a')",
    "a file lock for 'b'": "import filelock; locks = [type('Own', (filelock.SoftFileLock,), {})('b')]",
    "a timer": "import signal; signal.alarm(600)",
    f"model.py:3 uses {GPUS}": f"os.getenv('{GPUS}')",
    f"model.py:4 uses {GPUS}": f"\nos.environ['{GPUS}'] = '0'",
}


@pytest.mark.parametrize("reason", REFUSALS)
def test_refusal_names_the_cause_and_the_fix(tmp_path, reason):
    with Template(tmp_path, REFUSALS[reason], several_gpus=True) as template:
        message = template.receive()
    assert message["type"] == "refused" and reason in message["reason"] and "`__init__`" in message["reason"]


def test_debugger_gets_a_new_process(tmp_path):
    with Template(tmp_path, "breakpoint()", env={"MOSEC_INTERNAL_DEBUGGER": 1}) as template:
        assert "--debug" in template.receive()["reason"]


def test_cuda_may_be_loaded_but_not_initialized(tmp_path):
    library = tmp_path / "libcuda.so.580.1"
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-o", library, "-"], input=DRIVER.encode(), check=True)
    code = f"import ctypes; driver = ctypes.CDLL('{library}')"
    with Template(tmp_path, code) as template:
        template.assert_ready()
    with Template(tmp_path, f"{code}; driver.cuInit(0)") as template:
        assert "initialized CUDA" in template.receive()["reason"]


@pytest.mark.parametrize(
    ("code", "values", "expected"),
    [
        (f"os.getenv('{GPUS}')", "00", "ready"),
        (COUNT_LIKE_TORCH, "01", "ready"),
        (COUNT_LIKE_TORCH, ["0", ""], "refused"),
    ],
)
def test_module_may_read_what_is_equal_for_all_workers(tmp_path, code, values, expected):
    with Template(tmp_path, code, stage={"env": [{GPUS: value} for value in values]}) as template:
        assert template.receive()["type"] == expected


# Like PyTorch with a driver that is too old for it: NVML counts a GPU, and CUDA does not. Each starts a thread.
TORCH = {
    "__init__.py": "from torch import _C, cuda",
    "_C.py": "import _thread, time\ndef _cuda_getDeviceCount(): return _thread.start_new_thread(time.sleep, (99,)) * 0",
    "cuda.py": """
import os
from torch import _C
from torch._C import _cuda_getDeviceCount as start_thread
def _device_count_nvml(): return start_thread() + 1
def device_count(): return _device_count_nvml()
def is_available():
    return (device_count if os.getenv("PYTORCH_NVML_BASED_CUDA_CHECK") else _C._cuda_getDeviceCount)() > 0
""",
}


@pytest.mark.parametrize("by_nvml", [None, "1"])
def test_gpus_are_counted_as_in_a_new_process(tmp_path, by_nvml):
    (tmp_path / "torch").mkdir()
    for name, code in TORCH.items():
        (tmp_path / "torch" / name).write_text(code)
    ask = "[torch.cuda.is_available(), torch.cuda.device_count()]"
    code, env = f"import torch; early = {ask}", {"PYTORCH_NVML_BASED_CUDA_CHECK": by_nvml}
    with Template(tmp_path, code, env=env, several_gpus=True) as template:
        template.assert_ready()
        assert template.evaluate(f"early, {ask}") == [[bool(by_nvml), 1]] * 2
    with Template(tmp_path, code, env=env, stage={"env": [{GPUS: "0"}, {GPUS: ""}]}) as template:
        assert f"uses {GPUS}" in template.receive()["reason"]


HARMLESS = """
import concurrent.futures, filelock, multiprocessing, signal, subprocess, tempfile
with filelock.FileLock(__file__ + ".lock"): pass
subprocess.run(["true"], env=dict(os.environ) | os.environ.copy())
concurrent.futures.ThreadPoolExecutor().submit(int).result()
multiprocessing.get_context("spawn").Lock()
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
null, copy, directory = open(os.devnull), os.dup(2), tempfile.TemporaryDirectory(dir=".")
print("module ran", end="")
"""


def test_forks_have_their_own_state(tmp_path):
    with Template(tmp_path, HARMLESS, env={GPUS: 0}, several_gpus=True) as template:
        template.assert_ready()
        assert template.evaluate(f"os.getenv('{GPUS}')", env={GPUS: "1"}) == "1"
        assert template.evaluate(f"os.getenv('{GPUS}')", env={GPUS: None}) is None
        assert template.evaluate("os.getpgrp() == os.getpid() and signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN")
        assert template.evaluate("multiprocessing.current_process().name", replica=3) == "SpawnProcess-3"
        sockets = "[n for n in range(99) if 'socket:' in os.path.realpath(f'/proc/self/fd/{n}')]"
        assert template.evaluate(sockets) == [0]
        template.evaluate("os.kill(os.getpid(), 9)", status=9)
        with open(tmp_path / "own", "w") as own:
            template.evaluate("os.write(2, b'a'), os.write(copy, b'b')", fds={"stderr": own.fileno()})
        assert template.evaluate("os.path.isdir(directory.name)")
        assert ((tmp_path / "own").read_text(), template.output) == ("ab", "module ran")


@pytest.mark.parametrize(
    ("code", "is_seeded"),
    [
        ("random.random(), np.rand()", False),
        ("random.seed(0), np.seed(seed=0), random.random(), np.rand()", True),
        ("a = random.getstate(); random.seed(1); random.setstate(a); np.seed(1); np.seed()", False),
    ],
)
def test_random_numbers_differ_unless_the_module_sets_a_seed(tmp_path, code, is_seeded):
    with Template(tmp_path, f"import random, numpy.random as np\n{code}") as template:
        template.assert_ready()
        first, second = (template.evaluate("random.random(), np.rand()") for _ in range(2))
    if is_seeded:
        assert first == second == [0.7579544029403025, 0.7151893663724195]
    else:
        assert len({*first, *second}) == 4


def two_of_eight_processors(directory, code=""):
    (directory / "sitecustomize.py").write_text("import os; os.cpu_count = lambda: 8")
    return Template(directory, f"NAME = 'OMP_NUM_THREADS'\n{code}", env={"PYTHONPATH": directory}, threads=2)


@pytest.mark.parametrize(("code", "expected"), [("", ["1", "2", None]), ("os.environ[NAME] = '2'", ["2"] * 3)])
def test_fork_gets_its_own_default_for_threads(tmp_path, code, expected):
    with two_of_eight_processors(tmp_path, code) as template:
        template.assert_ready()
        assert [template.evaluate("os.getenv(NAME)", threads=count) for count in (1, 2, 8)] == expected


def test_only_the_first_imports_of_init_are_preloaded(tmp_path):
    members = "    def __init__(self): 'Text.'; super().__init__(); import wave; os.abort(); import colorsys"
    with Template(tmp_path, "", members) as template:
        template.assert_ready()
        assert template.evaluate("'wave' in sys.modules and 'colorsys' not in sys.modules and 'wave' not in globals()")


def test_error_of_the_module_is_a_failed_start(tmp_path):
    with Template(tmp_path, "sys.exit('no model')") as template:
        assert template.receive()["traceback"].endswith("SystemExit: no model\n")


def test_template_that_still_loads_ends_with_its_agent(tmp_path):
    code = "import subprocess; child = subprocess.Popen(['sleep', '600']); print(child.pid); child.wait()"
    with Template(tmp_path, code) as template:
        child = int(template.wait_until(lambda: template.output, "the child"))
        template.socket.close()
        assert template.process.wait(TIMEOUT) == -signal.SIGKILL
        wait_until(lambda: not is_running(child), "the end of the child")


@pytest.mark.parametrize(("count", "expected"), [(2, "2"), (8, None)])
def test_late_import_restores_only_a_default_that_still_applies(tmp_path, count, expected):
    with two_of_eight_processors(tmp_path) as template:
        template.assert_ready()
        code = "(os.environ.pop(NAME, None), __import__('numpy')) and os.getenv(NAME)"
        assert template.evaluate(code, threads=count) == expected
