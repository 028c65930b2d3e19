"""An isolated replica has the caches, temporary directories and sockets that libraries need."""

import shutil
import socket
import tempfile
from pathlib import Path

import pytest
from hosts.isolation.test_isolation import HERE, LANDLOCK
from kit import TIMEOUT, Cluster, call, wait_until

# Ray's socket below its temporary directory, with the largest id of a process.
RAY_SOCKET = "/ray/session_2026-01-01_00-00-00_000000_4194304/sockets/plasma_store"
ENGINE = f"""
import http.server, os, socket, socketserver, sys
path = os.environ["TMPDIR"] + {RAY_SOCKET!r}
os.makedirs(os.path.dirname(path))
socket.socket(socket.AF_UNIX).bind(path)
os.makedirs(os.environ["XDG_CACHE_HOME"] + "/vllm", exist_ok=True)

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(200)
        self.end_headers()

socketserver.UnixStreamServer(sys.argv[1], Handler).serve_forever()
"""

pytestmark = pytest.mark.skipif(LANDLOCK < 2, reason="needs Landlock")


@pytest.fixture(scope="module")
def root():
    # The path is short enough for sockets.
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        root = Path(directory)
        for name in ("hf/hub/ref", "hf/token", "hf/shared/file", "run/file", "volume/file", "home/.cache/clip/model"):
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text("old")
        (root / "volume").chmod(0o555)
        shutil.copytree(HERE / "service", root / "service")
        (root / "service/engine.py").write_text(ENGINE)
        yield root


def start_agent(cluster, root):
    flags = [f"--data-dir={root}/data", f"--worker-write={root}/hf/shared", f"--worker-hide={root}/hf/token"]
    dirs = {
        "HOME": "home",
        "HF_HOME": "hf",
        "XDG_CACHE_HOME": "missing/cache",
        "XDG_RUNTIME_DIR": "run",
        "TORCH_HOME": "hf/shared/torch",
        "LLAMA_CACHE": "volume",
    }
    env = {name: root / path for name, path in dirs.items()} | {"TMPDIR": "/tmp", "TORCHINDUCTOR_CACHE_DIR": None}
    cluster.start_agent(1, "--isolation=required", *flags, env=env)


@pytest.fixture(scope="module")
def cluster(root):
    with Cluster() as cluster:
        cluster.start(agents=0)
        start_agent(cluster, root)
        cluster.wait_until_ready()
        stage = {"worker": "probe:Probe", "timeout": f"{TIMEOUT}s"}
        deploy(cluster, root, "first", stage)
        env = dict.fromkeys(["HOME", "TMPDIR", "NUMBA_CACHE_DIR"], "/tmp")
        env["TRITON_CACHE_DIR"] = str(cluster.identity("agent", "agent-1"))
        (root / "nltk").mkdir()
        (root / "nltk/words").write_bytes(bytes(100_000))
        env["NLTK_DATA"] = f"{root}/nltk:{root}/volume"
        deploy(cluster, root, "second", stage | {"env": env})
        yield cluster


def deploy(cluster, root, name, stage):
    stages, routes = [stage | {"name": "s"}], [{"path": f"/{name}"}]
    cluster.deploy({"pipeline": name, "source": root / "service", "stages": stages, "routes": routes})


def evaluate(cluster, expression, pipeline="first"):
    request = lambda: call(f"{cluster.url}/{pipeline}", {"value": expression})  # noqa: E731
    return wait_until(request, "a response", ignore=(AssertionError,))["value"]


def path(variable, name=""):
    return f"Path(os.environ[{variable!r}], {name!r})"


def test_directories_in_variables_of_the_agent_and_of_a_stage_are_writable(cluster):
    for name in ("HF_HOME", "XDG_CACHE_HOME", "XDG_RUNTIME_DIR", "HOME", "TMPDIR", "NUMBA_CACHE_DIR"):
        assert evaluate(cluster, f"create_in({path(name)})", "second") is None, name
    assert evaluate(cluster, f"{path('HOME', '.cache/clip/model')}.read_text()") == "old"


def test_nltk_gets_a_writable_copy_without_links(cluster, root):
    copy, volume = evaluate(cluster, "os.environ['NLTK_DATA']", "second").split(":")
    assert evaluate(cluster, f"create_in(Path({copy!r}))", "second") is None
    assert Path(copy, "words").lstat().st_size == 100_000 and volume == f"{root}/volume"


def test_shared_and_read_only_directories_stay(cluster, root):
    assert evaluate(cluster, "os.environ['TORCH_HOME']") == f"{root}/hf/shared/torch"
    assert evaluate(cluster, "os.environ['LLAMA_CACHE']") == f"{root}/volume"
    evaluate(cluster, f"{path('HF_HOME', 'shared/file')}.write_text('new')")
    assert (root / "hf/shared/file").read_text() == "new"


def test_copy_of_a_cache_is_private_and_has_no_hidden_files(cluster, root):
    ref = path("HF_HOME", "hub/ref")
    assert evaluate(cluster, f"{ref}.write_text('new')") == 3
    assert evaluate(cluster, f"{ref}.read_text()", "second") == (root / "hf/hub/ref").read_text() == "old"
    assert evaluate(cluster, f"read({evaluate(cluster, f'str({ref})')!r})", "second") == "EACCES"
    assert evaluate(cluster, f"read({path('HF_HOME', 'token')})") == "ENOENT"
    assert evaluate(cluster, f"read({path('TRITON_CACHE_DIR', 'key.pem')})", "second") == "ENOENT"


def test_worker_reaches_a_service_that_has_created_its_socket_later(cluster, root):
    (root / "run/redis").mkdir()
    with socket.create_server(f"{root}/run/redis/socket", family=socket.AF_UNIX) as server:
        assert evaluate(cluster, f"connect({server.getsockname()!r})") is None


def test_caches_outlast_the_agent_and_temporary_files_do_not(cluster, root):
    caches = [path("TORCHINDUCTOR_CACHE_DIR", "a"), path("XDG_CACHE_HOME", "a"), path("TMPDIR", "data-gym-cache/a")]
    for cache in caches:
        assert evaluate(cluster, f"{cache}.mkdir(parents=True)") is None
    temp_dir = Path(evaluate(cluster, "os.environ['TMPDIR']"))
    cluster.kill("agent-1")
    (root / "hf/hub/added").touch()
    start_agent(cluster, root)
    for cache in [*caches, path("HF_HOME", "hub/added")]:
        assert evaluate(cluster, f"{cache}.exists()") is True, cache
    assert not temp_dir.exists()


def test_engine_starts_that_needs_the_socket_of_ray_and_the_cache_of_vllm(cluster, root):
    deploy(cluster, root, "engine", {"engine": "python engine.py {socket}"})
