"""Weights that `mosectl` uploads from a `path`, with real members and agents."""

import hashlib
import json
import os
import random
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from kit import Cluster, call, read_metric

MIB = 1 << 20
PART = 4 * MIB
WORKER = """
import hashlib, os, pathlib
from mosec import Worker

class Model(Worker):
    def forward(self, _):
        root = pathlib.Path(os.environ["MOSEC_MODEL_DIR"])
        files = {str(path.relative_to(root)): path.open("rb") for path in root.rglob("*") if path.is_file()}
        return {name: hashlib.file_digest(file, "sha256").hexdigest() for name, file in files.items()}
"""


class Project:
    """Its directory `weights` is ignored by Git, and has a link to the large file, as a snapshot of the hub has."""

    def __init__(self, cluster):
        self.root, self.large = cluster.directory / "project", cluster.directory / "blob"
        self.weights = self.root / "weights"
        (self.weights / "tokenizer").mkdir(parents=True)
        (self.weights / "tokenizer/empty").touch()
        (self.weights / "model.bin").symlink_to("../../blob")
        self.large.write_text("small")
        (self.root / ".gitignore").write_text("weights\n")
        (self.root / "model.py").write_text(WORKER)
        stage = {"name": "a", "worker": "model:Model", "timeout": "2m", "model_files": {"path": "weights"}}
        (self.root / "pipeline.yaml").write_text(json.dumps({"pipeline": "p", "timeout": "2m", "stages": [stage]}))

    def train(self, parts, seed):
        """Overwrites the first parts of the large file, and returns the response that the worker must then give."""
        with self.large.open("r+b") as file:
            for part in range(parts):
                file.write(random.Random(f"{seed} {part}").randbytes(1024) * (PART // 1024))
            file.seek(0)
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        return {"model.bin": digest, "tokenizer/empty": hashlib.sha256().hexdigest()}


def memory(process, field="VmHWM"):
    """Returns MiB, or 0 if the process has exited."""
    found = re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())
    return int(found[1]) >> 10 if found else 0


def run_measured(cluster, *arguments):
    """Returns the output of `mosectl`, and its peak memory."""
    command, peaks = cluster.start_mosectl(*arguments), []

    def has_ended():
        peaks.append(memory(command))
        return command.process.poll() is not None

    cluster.wait_until(has_ended, "the end of mosectl", timeout=900, pause=0.05)
    return command.result(), max(peaks)


def stored_parts(cluster):
    """Returns the names of the whole parts that a majority has."""
    names = [path.name for path in cluster.directory.glob("member-?/bundles/[!.]*") if path.stat().st_size == PART]
    return {name for name in names if names.count(name) > 1}


def expect(cluster, files):
    url = f"{cluster.url}/inference"
    cluster.wait_until(lambda: call(url, 0) == files, "the right files", ignore=(AssertionError, OSError), timeout=300)


@pytest.mark.parametrize("parts", [6, pytest.param(256, marks=pytest.mark.long)])
def test_weights_are_sent_once_and_survive_interruptions_a_rollback_and_a_restore(parts):
    with Cluster(members=3) as cluster:
        cluster.start(agents=0)
        cluster.start_agent(1, "--data-dir=node")
        cluster.wait_until_ready()
        project, growth = Project(cluster), {}
        _, small_peak = run_measured(cluster, "deploy", project.root)
        before = {name: memory(daemon, "VmRSS") for name, daemon in cluster.daemons.items()}
        member = f"http://{cluster.admin_addresses['member-1']}"
        term = read_metric(member, "mosec_control_plane_term")

        def mosectl(command, *arguments):
            output, peak = run_measured(cluster, command, *arguments)
            for name, size in {command: peak, **{name: memory(it) for name, it in cluster.daemons.items()}}.items():
                growth[name] = max(growth.get(name, 0), size - before.get(name, small_peak))
            return output

        first = project.train(parts, seed=1)
        upload = cluster.start_mosectl("deploy", project.root)
        cluster.wait_until(lambda: len(stored_parts(cluster)) >= parts // 4, "a quarter of the upload", timeout=300)
        upload.kill()
        left = parts - len(stored_parts(cluster))
        sent = re.search(r"uploaded (\d+)\.0 MiB of weights|already has weights", mosectl("deploy", project.root))
        assert int(sent[1] or 0) * MIB <= left * PART
        expect(cluster, first)

        [blob] = [path for path in cluster.directory.glob("node/model-files/blobs/*") if path.stat().st_size > PART]
        written = blob.stat().st_ctime_ns
        (project.root / ".gitignore").unlink()
        (project.root / "model.py").write_text(WORKER + "# changed\n")
        output = mosectl("deploy", project.root)
        assert "(2 files) as bundle" in output and "the cluster already has weights" in output
        assert blob.stat().st_ctime_ns == written

        second = project.train(1, seed=2)
        assert "~ stages.a.model_files.weights.digest: " in mosectl("plan", project.root)
        assert "uploaded 4.0 MiB of weights" in mosectl("deploy", project.root)
        expect(cluster, second)
        project.large.unlink()
        mosectl("rollback", "p")
        expect(cluster, first)
        mosectl("backup", "backup")
        elections = read_metric(member, "mosec_control_plane_term") - term

        cluster.stop("agent-1", "member-1", "member-2", "member-3")
        with blob.open("rb") as file:
            beginning = hashlib.sha256(file.read(PART)).hexdigest()
        shutil.rmtree(cluster.directory / "node/model-files")
        for number in cluster.members:
            name = f"member-{number}"
            shutil.rmtree(cluster.directory / name)
            flags = [f"--data-dir={name}", f"--identity={name}-identity", f"--member-id={number}"]
            mosectl("restore", "backup", "--cluster-id=test", *flags)
        for number in cluster.members:
            cluster.start_member(number)
        cluster.start_agent(1, "--data-dir=node")
        cluster.wait_until(lambda: blob.stat().st_size > PART, "the download", ignore=(FileNotFoundError,))
        cluster.kill("agent-1")
        # The file ends within a part, and its beginning cannot be downloaded again.
        os.truncate(blob, blob.stat().st_size - 1)
        for number in cluster.members:
            (cluster.directory / f"member-{number}/bundles/{beginning}").unlink()
        cluster.start_agent(1, "--data-dir=node")
        expect(cluster, first)

        print(f"{left} of {parts} parts were left; {elections} elections; growth in MiB: {growth}")
        # Other tests can overload the machine, so only the long form must have no election.
        assert max(growth.values()) <= 100 and (elections == 0 or parts < 256)


@pytest.mark.long
def test_a_member_with_a_full_disk_passes_weights_on_and_a_full_majority_refuses_them():
    with Cluster(members=3) as cluster:
        # The first member has no room for a part, and the second one has room for one.
        for number, size in [(1, "4m"), (2, "8m"), (3, "64m")]:
            (store := cluster.directory / f"member-{number}/bundles").mkdir(parents=True)
            launcher = ["unshare", "-rm", "sh", "-c", f'mount -t tmpfs -o size={size} disk "$0" && exec "$@"', store]
            if subprocess.run([*launcher, "true"]).returncode:
                pytest.skip("needs user namespaces")
            cluster.start_member(number, launcher=launcher)
        at_full_member = f"--control-plane={cluster.addresses['member-1']}"
        cluster.start_agent(1, at_full_member)
        cluster.start_gateway()
        cluster.wait_until_ready()
        project = Project(cluster)
        files = project.train(1, seed=1)
        cluster.deploy(project.root, at_full_member)
        expect(cluster, files)

        project.train(1, seed=2)
        error = cluster.run_mosectl("deploy", project.root, status=1).stderr
        assert re.search(r"only 1 of 3 have it .*member 2: the disk of .* is too full.* use `url`", error), error
        os.truncate(project.large, 5 << 30)
        error = cluster.run_mosectl("plan", project.root, status=1).stderr
        assert re.search(r"at most 4096 MiB .* found 5120 MiB.*s3://", error), error
        os.truncate(project.large, 100)
        cluster.deploy(project.root)
        expect(cluster, project.train(0, seed=0))
