"""Checks how `mosectl` reads the names in `requirements` and `conda`. Needs no cluster."""

import json
import subprocess
import sys

import pytest
from kit import PROGRAMS, TIMEOUT

FILES = {
    "base.txt": "leaf\n",
    "forgot.txt": "leaf\nbase.txt\n",
    "nested.txt": "-r lists/inner.in\n",
    "lists/inner.in": "leaf\nother.in\n",
    "lists/other.in": "",
    "model.py": "",
    "library/setup.py": "",
    "data/rows.csv": "",
    "pixi.toml": "",
    "poetry.lock": "",
    "env.yml": "dependencies: [{pip: [base.txt]}]",
    "pyproject.toml": "[project]\ndependencies = []\noptional-dependencies.server = []\n[dependency-groups]\nlint = []",
    "packages.txt": "ffmpeg\nsudo apt-get install sox\n",
    "apt.txt": "# nothing yet\n",
    "export.txt": "# platform: linux-64\nnumpy >=2\npython=3.12.1=h0_0\n",
}


@pytest.fixture
def project(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def read(file, *flags):
    command = [PROGRAMS / "mosectl", "deploy", "--list-files", file, *flags]
    return subprocess.run(
        command, env={"MOSEC_PYTHON": sys.executable}, capture_output=True, text=True, timeout=TIMEOUT
    )


def read_manifest(project, settings, *flags):
    manifest = {"pipeline": "p", "stages": [{"name": "a", "engine": "serve {port}"}], **settings}
    (project / "pipeline.yaml").write_text(json.dumps(manifest))
    return read(project / "pipeline.yaml", *flags)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (
            {"requirements": "forgot.txt"},
            "forgot.txt: expected a package, found the file base.txt: write `-r base.txt`",
        ),
        ({"requirements": "nested.txt"}, "lists/inner.in:2: expected a package, found the file other.in"),
        ({"requirements": ["model.py"]}, "write `model.py>=0` if you mean the package"),
        ({"requirements": ["poetry.lock"]}, "expected pyproject.toml, found poetry.lock"),
        ({"requirements": ["env.yml"]}, "expected a requirements file"),
        ({"requirements": ["pyproject.toml[server]", "leaf"]}, "or only pyproject.toml"),
        ({"requirements": "pyproject.toml[sever]"}, "no extra 'sever': choose from server"),
        ({"requirements": "pyproject.toml[lint]"}, "it is a dependency group"),
        ({"requirements": "base.txt[server]"}, "write `pyproject.toml[server]`"),
        ({"requirements": "library"}, "found the directory"),
        ({"conda": ["pixi.toml"]}, "without the list"),
        ({"conda": "env.yml"}, "env.yml: expected a package, found the file base.txt"),
        ({"conda": "packages.txt"}, "packages.txt:2: expected a package"),
    ],
)
def test_a_file_is_not_taken_for_a_package(project, settings, message):
    result = read_manifest(project, settings)
    assert result.returncode == 1 and message in result.stderr, result.stderr


@pytest.mark.parametrize(("name", "fix"), [("library", "write `./library`"), ("bsae.txt", "correct the name")])
def test_a_name_that_may_be_a_package_gets_a_warning(project, name, fix):
    result = read_manifest(project, {"requirements": [name]})
    assert result.returncode == 0 and fix in result.stderr, result.stderr


@pytest.mark.parametrize(
    "settings",
    [
        {"requirements": ["ruamel.yaml", "zope.interface", "flufl.lock", "data", "model.py>=0", "library>=0"]},
        {"requirements": ["pyproject.toml[server]"], "conda": ["ruamel.yaml", "flufl.lock"]},
        {"requirements": "base.txt", "conda": "apt.txt"},
        {"requirements": "base.txt", "conda": "export.txt"},
    ],
)
def test_packages_and_their_files_are_accepted(project, settings):
    result = read_manifest(project, settings)
    assert result.returncode == 0 and "warning" not in result.stderr, result.stderr


def test_scripts_and_the_flag_follow_the_same_rules(project):
    result = read_manifest(project, {}, f"--requirements={project}/pyproject.toml[sever]")
    assert "no extra 'sever'" in result.stderr
    script = "import mosec\nserver = mosec.Server(source='..', requirements=['inner.in'])\n"
    (project / "lists/server.py").write_text(script + "server.append_engine('serve {port}')\nserver.run()\n")
    assert "lists/inner.in:2: expected a package" in read(project / "lists/server.py").stderr
