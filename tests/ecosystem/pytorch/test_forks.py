"""Forks templates that have used PyTorch, OpenBLAS, tokenizers and the hub."""

import subprocess
import sys

import pytest
from fake_agent import Template
from kit.process import environment

from examples.conftest import require_hub, require_model  # noqa: F401 fixtures

pytestmark = pytest.mark.long

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
# Counts a GPU even if CUDA cannot start, and starts a thread.
NVML = """
#include <pthread.h>
#include <unistd.h>
static void *sleep_forever(void *unused) { while (1) pause(); }
int nvmlInit(void) { pthread_t thread; return pthread_create(&thread, 0, sleep_forever, 0); }
int nvmlDeviceGetCount_v2(unsigned *count) { *count = 1; return 0; }
"""
COMPUTE = """
import numpy, scipy.linalg, threadpoolctl, torch

def compute():
    inverse = scipy.linalg.inv(numpy.linalg.inv(numpy.eye(300) + numpy.eye(300)[::-1] / 2))
    return round(torch.from_numpy(inverse).exp().sum().item())

def threads():
    pools = [pool["num_threads"] for pool in threadpoolctl.threadpool_info() if pool["internal_api"] == "openblas"]
    return [torch.get_num_threads(), *pools]
"""


def test_forks_get_their_own_threads_and_random_numbers(tmp_path):
    with Template(tmp_path, f"{COMPUTE}\nresult, own = compute(), threads()", threads=2) as template:
        template.assert_ready()
        assert template.evaluate("compute() == result and threads() == own", threads=2)
        assert template.evaluate("compute() == result and threads()", threads=1) == [1, 1, 1]
        assert template.evaluate("torch.rand(4).tolist()") != template.evaluate("torch.rand(4).tolist()")


@pytest.mark.parametrize("count", [1, 3])
def test_forks_keep_the_settings_of_the_module(tmp_path, count):
    code = f"{COMPUTE}\ntorch.set_num_threads({count}); torch.manual_seed(7); result = compute()"
    with Template(tmp_path, code, threads=1) as template:
        template.assert_ready()
        assert template.evaluate("compute() == result and threads()", threads=2) == [count, 2, 2]
        # NNPACK uses the pool that `set_num_threads` has started.
        convolve = "torch._nnpack_spatial_convolution(torch.ones(16, 8, 8, 8), torch.ones(8, 8, 3, 3), None, [0, 0])"
        assert template.evaluate(f"not torch._nnpack_available() or {convolve}.mean().round().item() == 72", threads=1)
        assert template.evaluate("torch.rand(4).equal(torch.rand(4, generator=torch.Generator().manual_seed(7)))")


def test_gpus_are_counted_as_in_a_new_process(tmp_path):
    library = tmp_path / "libnvidia-ml.so.1"
    subprocess.run(["cc", "-shared", "-fPIC", "-pthread", "-xc", "-o", library, "-"], input=NVML.encode(), check=True)
    ask = "[torch.cuda.is_available(), torch.cuda.device_count(), compute()]"
    env = {"LD_LIBRARY_PATH": str(tmp_path)}
    expected = subprocess.check_output(
        [sys.executable, "-c", f"{COMPUTE}\nprint({ask})"], env=environment(env), text=True
    )
    with Template(tmp_path, f"{COMPUTE}\nearly = {ask}", env=env) as template:
        template.assert_ready()
        assert template.evaluate(f"str(early), str({ask})") == [expected.strip()] * 2


def test_template_can_download_and_load_a_model(tmp_path, require_hub):  # noqa: F811
    require_hub(MODEL)
    code = f"from sentence_transformers import SentenceTransformer as Load\nmodel = Load('{MODEL}', device='cpu')"
    with Template(tmp_path, code, env={"HF_HOME": tmp_path / "empty"}, several_gpus=True) as template:
        template.assert_ready()
        assert template.evaluate(f"model.encode('a').tolist() == Load('{MODEL}', device='cpu').encode('a').tolist()")


def test_only_workers_download_with_xet(tmp_path):
    code = "from huggingface_hub.utils._runtime import is_xet_available\nbefore = is_xet_available()"
    with Template(tmp_path, code, env={"HF_HUB_DISABLE_XET": None}) as template:
        template.assert_ready()
        assert template.evaluate("before, is_xet_available()") == [False, True]


def test_used_tokenizer_is_refused(tmp_path):
    code = "from tokenizers import Tokenizer, models\nTokenizer(models.BPE()).encode_batch(['a', 'b'])"
    with Template(tmp_path, code, env={"TOKENIZERS_PARALLELISM": None}) as template:
        assert "has started threads" in template.receive()["reason"]


def test_exit_of_a_fork_reports_no_leaks_but_keeps_other_messages(tmp_path):
    (tmp_path / "server.py").write_text("""
import atexit, ctypes, gc, mosec, triton

class Model(mosec.Worker):
    def __init__(self):
        atexit.register(ctypes.CDLL(None).perror, b"end of a fork" if gc.get_freeze_count() else b"no fork")

    def forward(self, data):
        return data

if __name__ == "__main__":
    server = mosec.Server()
    server.append_worker(Model, preload=True)
    server.run()
""")
    command = [sys.executable, tmp_path / "server.py", "--dry-run"]
    output = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)
    assert "end of a fork" in output
    assert "nanobind" not in output
