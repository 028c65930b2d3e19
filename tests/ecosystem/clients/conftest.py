"""Serves the models of docs/guides/clients.md with llama.cpp on a cluster, and with workers in `python server.py`."""

import os
import secrets
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest
from counting_model import CountingModel
from documented import ORIGIN, URL, snippet
from kit import Cluster, fetch
from token_counts import TokenCounts

# Variables of the user that would change the defaults of a client, or the place where it connects.
CLIENT_VARIABLES = (
    "OPENAI_",
    "ANTHROPIC_",
    "CO_",
    "COHERE_",
    "LANGCHAIN_",
    "LANGSMITH_",
    "LITELLM_",
    "LLAMA_",
    "OTEL_",
)
NO_DOWNLOADS = {
    "HF_HUB_OFFLINE": "1",
    "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True",
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
    # LiteLLM includes the files that tiktoken would download for LangChain.
    "TIKTOKEN_CACHE_DIR": f"{sysconfig.get_path('purelib')}/litellm/litellm_core_utils/tokenizers",
}


def pytest_configure(config: pytest.Config) -> None:
    """Runs before the tests import the clients, which may already download files."""
    if Path("/proc/net/route").read_text().splitlines()[1:]:
        raise pytest.UsageError("these tests need a network with only loopback: run `make test-clients`")
    for name in list(os.environ):
        if name.startswith(CLIENT_VARIABLES) or name.lower().endswith("_proxy"):
            del os.environ[name]
    os.environ.update(NO_DOWNLOADS)
    config.addinivalue_line("markers", "only(backend): runs a test only with `llama` or only with `workers`")


def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    def applies(item: pytest.Function) -> bool:
        return all(item.callspec.params["key"] in mark.args for mark in item.iter_markers("only"))

    items[:] = filter(applies, items)


@pytest.fixture(scope="session", params=["llama", "workers"])
def key(request: pytest.FixtureRequest) -> Iterator[str]:
    """Serves the models at `URL`. Returns the key `app`, which is also in the variable `KEY`."""
    # The model never stops by itself.
    with Cluster(env={"LLAMA_ARG_N_PREDICT": 3, "LLAMA_ARG_THREADS": 1}) as cluster:
        os.environ["KEY"] = {"llama": start_llama, "workers": start_workers}[request.param](cluster)
        yield os.environ["KEY"]


@pytest.fixture
def counts(key: str) -> TokenCounts:
    return TokenCounts()


def start_llama(cluster: Cluster) -> str:
    for name in ("qwen", "minilm", "reranker"):
        CountingModel().write_gguf(cluster.directory / f"{name}.gguf")
    manifest = cluster.directory / "service/pipeline.yaml"
    manifest.parent.mkdir()
    manifest.write_text(snippet("Start the models").replace("/models/", f"{cluster.directory}/"))
    cluster.up("--port=8000", f"--cors-origins={ORIGIN}")
    key = cluster.mosectl("key", "create", "--name=app")
    cluster.deploy(manifest)
    return key


def start_workers(cluster: Cluster) -> str:
    key, script = secrets.token_hex(), Path(__file__).parent / "services/workers.py"
    flags = [f"--cors-origins={ORIGIN}", "--timeout=2m"]
    cluster.spawn("server", "python", script, *flags, env={"MOSEC_KEYS": f"{key} name=app"})
    cluster.wait_until(lambda: fetch(f"{URL}/healthz").status == 200, "the workers", ignore=(OSError,))
    return key
