"""Tests the warning of a script that finds the jobs of another in its store."""

import json

from kit import Service, fetch, wait_until

SCRIPT = """
import os, threading, mosec
class Model(mosec.Worker):
    def forward(self, data):
        if "HOLD" in os.environ:
            threading.Event().wait()
        return data
if __name__ == "__main__":
    server = mosec.Server()
    server.append_worker(Model, jobs=True)
    server.run()
"""
WARNING = "will answer unfinished jobs of another"


def test_a_script_warns_only_if_another_has_left_jobs(tmp_path):
    def start(name, **env):
        (tmp_path / name).mkdir(exist_ok=True)
        return Service(tmp_path / name, SCRIPT, f"--job-store={tmp_path}/jobs.db", "--job-drain=0s", env=env)

    with start("translate", HOLD=1) as first:
        job = json.loads(fetch(f"{first.url}/inference", b"1", {"prefer": "respond-async"}).body)["id"]
    with start("translate", HOLD=1) as again:
        assert WARNING not in again.output
    with start("summarize") as other:
        (line,) = [line for line in other.output.splitlines() if WARNING in line]
        fields = json.loads(line)["fields"]
        assert int(fields["jobs"]) == 1 and fields["previous"].startswith(f"{tmp_path}/translate/server.py")
        wait_until(lambda: other.get(f"/mosec/jobs/{job}/result").status == 200, "the job has a result")
    with start("translate") as without_jobs:
        assert WARNING not in without_jobs.output
