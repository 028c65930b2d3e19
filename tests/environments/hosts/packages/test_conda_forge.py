"""Installs real packages from conda-forge, with isolation and without root."""

import shutil

import pytest
from conda_node import LOCAL, Node
from kit import ROOT, fetch

pytestmark = pytest.mark.long


@pytest.fixture
def node():
    with Node() as node:
        node.set_up(tools=["micromamba"])
        yield node


def test_libraries_come_from_the_environment_and_two_pythons_share_a_node(node):
    conda = ["python=3.13", "ffmpeg", "libgl", "libglib", "zbar"]
    node.serve(conda=conda, requirements=["opencv-python", "pyzbar"])
    assert node.ask("run('ffmpeg -version')").startswith("ffmpeg version")
    maps = node.ask("load('cv2') and load('pyzbar.pyzbar') and open('/proc/self/maps').read()")
    prefix = node.ask("sys.prefix")
    assert all(f"{prefix}/lib/{name}.so" in maps for name in ("libGL", "libglib-2.0", "libzbar"))
    node.serve("other", conda=["python=3.12"], stage={"preload": True, "replicas": 2})
    assert [node.ask("sys.version_info[1]", name) for name in ("app", "other")] == [13, 12]
    assert node.ask("os.getppid()", "other") != node.daemons["agent-1"].process.pid


def test_an_engine_runs_with_python_3_8(node):
    old = node.directory / "old"
    node.run("micromamba", "create", "-y", f"--prefix={old}", "--override-channels", "-cconda-forge", "python=3.8")
    for settings in ({"conda": ["python=3.8"]}, {"python": f"{old}/bin/python3.8"}):
        found = node.serve_engine(requirements=[LOCAL], **settings)
        assert (found["minor"], found["modules"]) == (8, ["local"])


def test_an_engine_comes_from_its_environment(node):
    node.serve(conda=["llama.cpp=9222=cpu*"], stage={"engine": "llama-server --port {port}"}, routes=[{"path": "/v1"}])
    assert fetch(f"{node.url}/v1/models").status == 200


def test_the_ocr_example_brings_its_libraries(node):
    manifest = shutil.copytree(ROOT / "examples/ocr", node.directory / "ocr") / "pipeline.yaml"
    manifest.write_text(manifest.read_text() + "conda: [libgl, libglib]\n")
    node.deploy(manifest, "--timeout=10m", timeout=660)
    node.run("python", "ocr/pictures.py", "pictures", "--count=2", "--seed=7")
    node.run("python", "ocr/check.py", "pictures", f"--url={node.url}/ocr", "--min-accuracy=0.5")
