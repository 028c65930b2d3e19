"""Checks the manifests that `mosectl` prints for projects of other servers."""

import re
import subprocess
import sys

import pytest
from kit import PROGRAMS, TIMEOUT, Cluster, call

GRADIO = "import gradio as gr\ngr.Interface(str.upper, 'text', 'text').launch()\n"
FASTAPI = "from fastapi import FastAPI\napi: FastAPI = FastAPI()\n@api.post('/echo')\ndef echo(): return 1\n"
FLASK = "import flask\ndef create_app():\n    app = flask.Flask(__name__)\n    return app\n"
SPACE = "---\ntitle: Démo\nsdk: gradio\nsdk_version: 5.10\npython_version: 3.10\napp_file: my demo.py\n---\n# A\n"
HANDLER = "class EndpointHandler:\n    def __init__(self, path): ...\n    def __call__(self, data): return [data]\n"
SAGEMAKER = """import json
def model_fn(directory): return 2
def input_fn(body, kind): return json.loads(body)
def predict_fn(data, model): return data * model
def output_fn(result, kind): return json.dumps(result), kind
"""

# The files of a project, the argument of the command, and texts in the output.
PROJECTS = {
    "gradio": ({"app.py": GRADIO}, "app.py", ["a Gradio app", "requirements: [gradio]", "{port} python app.py"]),
    "streamlit": (
        {"app.py": "import os, streamlit as st\n", "requirements.txt": "Streamlit>=1\n", "packages.txt": "libgl1\n"},
        ".",
        ["streamlit run app.py", "requirements: requirements.txt", "conda: packages.txt"],
    ),
    "fastapi": (
        {"app/__init__.py": "", "app/main.py": FASTAPI, "requirements.txt": "fastapi\n"},
        "app/main.py",
        ["uvicorn app.main:api --uds {socket}", "requirements: [requirements.txt, uvicorn]"],
    ),
    "flask": ({"server.py": FLASK}, ".", ["a Flask app", "gunicorn 'server:create_app()'"]),
    "bentoml": ({"service.py": "import bentoml\n@bentoml.service\nclass Sum: ...\n"}, ".", ["serve service:Sum"]),
    "space": (
        {"README.md": SPACE, "my demo.py": GRADIO, "packages.txt": "ffmpeg\n", "requirements.txt": "gradio_client\n"},
        ".",
        ["Hugging Face Space", "python 'my demo.py'", "[python=3.10, ffmpeg]", "[requirements.txt, gradio==5.10]"],
    ),
    "handler": ({"handler.py": HANDLER}, ".", ["Inference Endpoints", "worker: adapter:Adapter"]),
    "sagemaker": ({"code/inference.py": SAGEMAKER}, "code/inference.py", ["SageMaker", "/invocations"]),
    "docker-space": ({"README.md": "---\nsdk: docker\n---\n", "Dockerfile": "FROM a\n"}, ".", ["port: 7860"]),
    "dockerfile": (
        {"Dockerfile": "FROM a\nEXPOSE 1\nFROM b\n# EXPOSE 2\nexpose 81/tcp 82\n", "config.yaml": "model_name: a\n"},
        ".",
        ["docker build . -t dockerfile", "image: dockerfile", "port: 81"],
    ),
    "2027": ({"Dockerfile": "FROM a\nEXPOSE $PORT\n"}, "Dockerfile", ['pipeline: "2027"', "exposes no port"]),
    "cog": (
        {"cog.yaml": "build:\n  gpu: true  # yes\npredict: predict.py:P\n", "Dockerfile": ""},
        "cog.yaml",
        ["cog build", "health_contains: READY", "max_concurrency: 1", "gpus: 1", "{path: /predictions}"],
    ),
    "truss": (
        {"config.yaml": "resources: {accelerator: 'A10G:2'}\n", "model/model.py": "def predict(): ..."},
        ".",
        ["truss image build", "port: 8080", "gpus: 2", "{path: /v1}"],
    ),
}


def write(directory, files, encoding="utf-8", newline="\n"):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text, "utf-8" if name.endswith(".py") else encoding, newline=newline)
    return directory


def mosectl(directory, *arguments):
    command, env = [PROGRAMS / "mosectl", *arguments], {"MOSEC_PYTHON": sys.executable}
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=TIMEOUT)


def save_manifest(project, argument="."):
    """Does what the comments of the manifest say, and returns it."""
    manifest = mosectl(project, "manifest", argument).stdout
    write(project, {"pipeline.yaml": manifest, "adapter.py": "".join(re.findall(r"(?m)^#   (.*\n)", manifest))})
    return manifest


@pytest.mark.parametrize("kind", PROJECTS)
def test_a_project_gets_a_valid_manifest(tmp_path, kind):
    files, argument, texts = PROJECTS[kind]
    project = write(tmp_path / kind, files)
    refused = mosectl(project, "deploy", "--list-files", argument)
    assert refused.returncode and all(text in refused.stderr for text in texts), refused.stderr
    assert refused.stderr.endswith("\n\n" + save_manifest(project, argument))
    accepted = mosectl(project, "deploy", "--list-files", "pipeline.yaml")
    assert accepted.returncode == 0, accepted.stderr


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("kind", ["space", "dockerfile", "cog"])
def test_files_from_windows_give_the_same_manifest(tmp_path, kind, encoding):
    plain = write(tmp_path / "plain" / kind, PROJECTS[kind][0])
    windows = write(tmp_path / "windows" / kind, PROJECTS[kind][0], encoding, "\r\n")
    assert save_manifest(windows) == save_manifest(plain) != ""


def test_a_script_that_starts_our_server_through_another_file_is_run(tmp_path):
    script = "import sys, fastapi, start\napp = fastapi.FastAPI()\nif sys.argv[1:]: uvicorn.run(app)\nstart.serve()\n"
    start = "import mosec\ndef serve():\n    s = mosec.Server()\n    s.append_engine('a {port}')\n    s.run()"
    write(tmp_path, {"app.py": script, "start.py": start})
    assert mosectl(tmp_path, "deploy", "--list-files", "app.py").returncode == 0
    write(tmp_path, {"start.py": "import mosec\nraise ValueError('its own error')"})
    assert "its own error" in mosectl(tmp_path, "deploy", "--list-files", "app.py").stderr


def test_the_printed_manifests_serve(tmp_path):
    with Cluster() as cluster:
        cluster.up()
        for kind, path, expected in [
            ("handler", "/inference", [3]),
            ("sagemaker", "/invocations", 6),
            ("fastapi", "/echo", 1),
        ]:
            project = write(tmp_path / kind, PROJECTS[kind][0])
            # The node already has these packages, but their programs may not be on its PATH.
            manifest = re.sub(r"(?m)^requirements:.*", "", save_manifest(project))
            write(project, {"pipeline.yaml": manifest.replace("engine: ", "engine: python -m ")})
            cluster.deploy(project)
            assert call(cluster.url + path, 3) == expected
