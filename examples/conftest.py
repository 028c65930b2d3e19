"""Shared fixtures. They run services with `python server.py` or on a cluster, and send requests."""

import contextlib
import importlib.util
import json
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import kit
import pytest
from kit import TIMEOUT, Cluster, fetch, wait_until
from kit.preload import with_preload

# Tests run in parallel, and the threads of PyTorch waste a busy processor while they wait for each other.
ONE_THREAD = {"OMP_NUM_THREADS": "1"}
# Parameters for a service whose model takes too long to load in the short form of the suite.
LONG_MODES = [pytest.param(mode, marks=pytest.mark.long) for mode in ("standalone", "cluster")]


class Service(NamedTuple):
    """A running service."""

    url: str
    # Returns the service's output until now. On a cluster, returns the output of `mosectl up`.
    output: Callable[[], str]
    # API key that the service requires.
    key: str | None = None


@pytest.fixture(scope="session")
def require_model() -> Callable[[Callable[[], object]], None]:
    """Returns a function that runs a download before the time limit of a start. It skips tests without the hub."""
    from huggingface_hub.errors import HfHubHTTPError, LocalEntryNotFoundError

    def require(download: Callable[[], object]) -> None:
        try:
            download()
        except (HfHubHTTPError, LocalEntryNotFoundError) as error:
            pytest.skip(f"the model cannot be downloaded: {error}")

    return require


@pytest.fixture(scope="session")
def require_hub(require_model: Callable[..., None]) -> Callable[[str], None]:
    """Returns a function that skips tests if the hub does not provide the model with a name."""
    from huggingface_hub import hf_hub_download

    return lambda name: require_model(lambda: hf_hub_download(name, "config.json"))


@pytest.fixture(scope="session")
def serve(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Any]:
    """Runs a script, as in `with serve(script, "standalone") as service`.

    `mode` selects how the script runs:
    - `"standalone"`: with `python server.py`.
    - `"cluster"`: on a cluster that all tests share. `env` applies to `mosectl deploy`, but not to the workers.

    With `MOSEC_KEYS` in `env`, the service requires an API key. `key` of the result is a valid one.

    On a cluster, the script can also be a manifest.
    """

    def run(script: Path, mode: str, options: Sequence[str] = (), env: dict[str, str] | None = None) -> Any:
        if mode == "standalone":
            return run_standalone(tmp_path_factory.mktemp(script.stem), script, options, env or {})
        return deploy(request.getfixturevalue("cluster"), script, options, env or {})

    return run


@pytest.fixture
def compare_preload(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Callable[..., None]:
    """Checks that `ask(url)` has the same result with and without `preload`, and that all stages run in forks.

    Workers have two threads, because a fork can break their pool. The forks begin with an empty cache of the hub.
    """

    def compare(ask: Callable[[str], Any], stages: int = 1, script: Path | None = None, **variables: Any) -> None:
        results = []
        with tempfile.TemporaryDirectory() as cache:
            for is_on in (True, False):
                directory = tmp_path_factory.mktemp("preload")
                env = with_preload(directory, is_on) | variables | {"OMP_NUM_THREADS": "2", "HF_HOME": cache}
                with run_standalone(directory, script or request.path.with_name("server.py"), (), env) as service:
                    results.append(ask(service.url))
                    assert len(list(directory.glob("fork-*"))) == stages * is_on, service.output()
        assert results[0] and results[0] == results[1]

    return compare


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    with Cluster(env=ONE_THREAD) as cluster:
        cluster.up("--agents=2", "--data-dir=data")
        yield cluster
        cluster.stop("up")


@pytest.fixture(scope="module", params=["standalone", "cluster"])
def service(request: pytest.FixtureRequest, serve: Callable[..., Any]) -> Iterator[Service]:
    """Runs the script at the path `SCRIPT` of the test file, or else `server.py` in its directory."""
    with serve(getattr(request.module, "SCRIPT", request.path.with_name("server.py")), request.param) as running:
        yield running


@pytest.fixture(scope="module")
def client(request: pytest.FixtureRequest) -> ModuleType:
    """Returns the module at the path `CLIENT` of the test file, or else `client.py` in its directory."""
    path = getattr(request.module, "CLIENT", request.path.with_name("client.py"))
    spec = importlib.util.spec_from_file_location(f"{path.parent.name}_client", path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture(scope="module")
def run_client(request: pytest.FixtureRequest) -> Callable[..., str]:
    """Runs `client.py` in the test's directory as a program and returns its output."""

    def run(url: str, *arguments: str | Path) -> str:
        command = [sys.executable, request.path.with_name("client.py"), "--url", url, *arguments]
        completed = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
        assert completed.returncode == 0, completed.stderr
        return completed.stdout

    return run


@pytest.fixture(scope="session")
def map_concurrently() -> Callable[..., list[Any]]:
    """Calls a function with each item, all at the same time. Returns the results in the order of the items."""

    def call(function: Callable[[Any], Any], items: Sequence[Any]) -> list[Any]:
        with ThreadPoolExecutor(len(items)) as threads:
            return list(threads.map(function, items))

    return call


@pytest.fixture(scope="session")
def check_batches() -> Callable[..., None]:
    """Requires that `mosectl bench --check-batches` passes for a URL. Each sample is bytes, or a value for JSON.

    `source`: the flag that gets the directory of the samples.
    """

    def check(url: str, samples: Sequence[Any], *flags: str, source: str = "--data-binary=") -> None:
        with kit.Sandbox() as sandbox:
            (directory := sandbox.directory / "samples").mkdir()
            for number, sample in enumerate(samples):
                if isinstance(sample, bytes):
                    (directory / f"{number}.bin").write_bytes(sample)
                else:
                    (directory / f"{number}.json").write_text(json.dumps(sample))
            command = ("mosectl", "bench", url, "--check-batches", f"{source}@samples", "--timeout=5m")
            done = sandbox.run(*command, "--tolerance=0.1%", *flags, status=None)  # the examples use float32
        print(done.stdout)
        assert done.returncode == 0, done.stdout + done.stderr

    return check


@pytest.fixture(scope="session")
def post() -> Callable[..., tuple[int, str | None, bytes]]:
    """Sends a request. Returns status, content type and body of the response."""
    return send_request


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    """Starts Chromium without a window, and returns its Selenium driver."""
    browsers = pytest.importorskip("kit.browser", reason="selenium is not installed")
    if not browsers.IS_INSTALLED:
        pytest.skip(browsers.NOT_INSTALLED)
    with browsers.chromium() as driver:
        yield driver


@pytest.fixture
def find(browser: Any) -> Callable[[str], Any]:
    """Waits for the first element that matches a CSS selector."""
    return lambda selector: wait_until(lambda: browser.find_elements("css selector", selector), selector)[0]


def send_request(url: str, body: bytes) -> tuple[int, str | None, bytes]:
    status, headers, content = fetch(url, body, {"content-type": "application/x-www-form-urlencoded"})  # as `curl -d`
    return status, headers.get("content-type"), content


@contextlib.contextmanager
def run_standalone(directory: Path, script: Path, options: Sequence[str], env: dict[str, str]) -> Iterator[Service]:
    with kit.Service(directory, script, *options, env=ONE_THREAD | env) as server:
        yield Service(server.url, lambda: server.output, env.get("MOSEC_KEYS"))
        assert server.stop() == 0, server.output


@contextlib.contextmanager
def deploy(cluster: Cluster, script: Path, options: Sequence[str], env: dict[str, str]) -> Iterator[Service]:
    name = f"{script.parent.name}-{script.stem}".replace("_", "-")
    # The default of three seconds is too short for models on a busy machine.
    arguments = ("--", "--timeout", TIMEOUT * 1000, *options) if script.suffix == ".py" else ()
    key = cluster.mosectl("key", "create", "--name", name) if "MOSEC_KEYS" in env else None
    # The nodes may have to download the requirements.
    cluster.mosectl("deploy", script.name, "--name", name, "--timeout=10m", *arguments, env=env, cwd=script.parent)
    try:
        yield Service(cluster.url, lambda: cluster.daemons["up"].output, key)
    finally:
        cluster.mosectl("delete", name)
