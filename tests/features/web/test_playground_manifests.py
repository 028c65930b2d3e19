"""A manifest without `script`, such as that of `make demo`, describes its types unless they are too large."""

from pathlib import Path

import pytest
from kit import Cluster
from playground_steps import PLAYGROUND, attach, result, send


@pytest.mark.parametrize("module", ["server", "large"])
def test_routes_with_and_without_a_description(page, tmp_path, module):
    routes = {"/raw": "raw", "/v1/audio/transcriptions": "raw", "/packed": "packed", "/typed": "typed"}
    manifest = {
        "pipeline": "plain",
        "source": Path(__file__).parent / "playground_service",
        "timeout": "2m",
        "stages": [{"name": name, "worker": f"server:{name.title()}"} for name in ("raw", "packed")],
        "routes": [{"path": path, "stages": [stage]} for path, stage in routes.items()],
    }
    manifest["stages"].append({"name": "typed", "worker": f"{module}:Typed"})
    (tmp_path / "note").write_text("hello")
    with Cluster() as cluster:
        cluster.up()
        cluster.deploy(manifest)
        page.open(f"{cluster.url}{PLAYGROUND}#/raw")
        attach(page, "File", tmp_path / "note")
        send(page)
        assert result(page) == "hello"
        page.click("/v1/audio/transcriptions")
        attach(page, "file", tmp_path / "note")
        send(page)
        assert 'name="file"; filename="note"' in result(page)
        page.click("/packed")
        page.fill("Body", "[1]")
        send(page)
        assert result(page) == "[1]"
        page.click("/typed")
        page.fill("item" if module == "server" else "Body", "1")
