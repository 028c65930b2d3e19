"""A cluster whose agent isolates pipelines and is not root, and a project to deploy to it."""

import json
import os
import shutil
import sys
from pathlib import Path

from kit import ROOT, TIMEOUT, Cluster, call, fetch_text
from kit.postgres import AS_USER
from package_index import write_wheel

LOCAL = "./local-1-py3-none-any.whl"


class Node(Cluster):
    def set_up(self, tools=("micromamba", "uv")):
        """`tools`: the installers on the PATH of the agent."""
        self.home, self.shared, self.bin = (self.directory / name for name in ("home", "shared", "bin"))
        for directory in (self.home, self.shared, self.bin):
            directory.mkdir()
        for tool in (*tools, "bash", "sleep", "unshare"):
            found = shutil.which(tool, path=f"{ROOT}/target/tools-venv/bin:{os.environ['PATH']}")
            assert found, f"{tool} is missing"
            (self.bin / tool).symlink_to(found)
        self.project = shutil.copytree(Path(__file__).with_name("service"), self.directory / "project")
        write_wheel(self.project, "local")
        self.start_member()
        self.start_gateway()
        self.start_isolated_agent()

    def start_isolated_agent(self, **env):
        # As in the image, the home is the data directory.
        flags = ["--isolation=required", f"--data-dir={self.home}", f"--worker-write={self.shared}"]
        env = {"HOME": self.home, "PATH": self.bin, "MOSEC_PYTHON": sys.executable, **env}
        self.start_agent(1, *flags, launcher=AS_USER, env=env)
        self.wait_until_ready()

    def write(self, name, text, encoding="utf-8"):
        path = self.project / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text, encoding)
        return path

    def manifest(self, name="app", stage=None, **settings):
        stage = {"name": "a", "timeout": "60s", **(stage or {})}
        stage |= {} if "engine" in stage else {"worker": "probe:Probe"}
        manifest = {"pipeline": name, "timeout": "60s", "stages": [stage], "routes": [{"path": f"/{name}"}]}
        return self.write("pipeline.yaml", json.dumps(manifest | settings))

    def serve(self, name="app", status=0, **settings):
        """Deploys a pipeline at `/NAME`, and returns the messages."""
        done = self.run_mosectl("deploy", self.manifest(name, **settings), f"--timeout={5 * TIMEOUT}s", status=status)
        return done.stdout + done.stderr

    def serve_engine(self, executable=None, **settings):
        """Deploys a script with `sys.executable` in its command, and returns the engine's description."""
        engine = "server.append_engine(sys.executable + ' engine.py {port}', route='/engine')"
        engine = f"sys.executable = {executable!r} or sys.executable\n{engine}"
        script = f"import sys, mosec\nserver = mosec.Server(**{settings!r})\n{engine}\nserver.run()\n"
        self.deploy(self.write("server.py", script), "--name=engine", f"--timeout={5 * TIMEOUT}s")
        return self.describe_engine()

    def describe_engine(self):
        return json.loads(fetch_text(f"{self.url}/engine"))

    def ask(self, expression, name="app"):
        return call(f"{self.url}/{name}", expression)
