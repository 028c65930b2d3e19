"""`mosectl jobs` reaches the store of a cluster through any member, within the role and scope of its user."""

from functools import partial
from pathlib import Path

import pytest
from jobs.api.client import Client
from jobs.bulk import calls
from jobs.manage.steps import Jobs, fail, manifest
from kit import Cluster, fetch


def test_roles_and_scopes_apply_at_each_member(tmp_path: Path, job_store: str) -> None:
    with Cluster(members=3) as cluster:
        for number in cluster.members:
            cluster.start_member(number)
        cluster.start_agent()
        cluster.start_gateway(1, f"--job-store={job_store}")
        cluster.wait_until_ready()
        admin, client, bulk = Jobs(cluster), Client(cluster.url), calls.connect(cluster.url)
        assert admin.ids() == []
        work = {}
        for name in "ab":
            cluster.deploy(manifest(name))
            lines = calls.to_lines([{"needs": str(tmp_path / f"line-{name}")}], f"/{name}")
            batch = calls.finish(bulk, calls.submit(bulk, lines, f"/{name}"))
            work[name] = [fail(client, tmp_path / name, f"/{name}"), batch.id]
        everything = admin.ids()
        cluster.run("mosectl", "ca", "issue", "--dir=ca", "--role=deployer", "--name=d", "--pipelines=a", "--out=d")
        for member in cluster.control_plane.split(","):
            viewer = Jobs(cluster, f"--control-plane={member}", f"--identity={cluster.identity('viewer', 'v')}")
            limited = Jobs(cluster, f"--control-plane={member}", "--identity=d")
            assert viewer.ids() == [whole[:-16] for whole in everything]
            assert "its role is viewer" in viewer.run("delete", "--kind=job", status=1).stderr
            assert limited.ids() == work["a"]
            assert all("cannot find" in limited.run("delete", other, status=1).stderr for other in work["b"])
        assert "outside your pipelines" in limited.run("list", "--pipeline=b", status=1).stderr

        for group in viewer("errors")["errors"]:
            assert not group["example"].startswith(tuple(everything))
            cluster.wait_until(lambda group=group: cluster.json("logs", "--job", group["example"]), "the logs")
        job = work["a"][0]
        assert [client.fetch(path).status for path in ("/mosec/jobs", f"/mosec/jobs/{job[:-16]}")] == [404, 404]
        assert limited("retry", "--kind=job")["jobs"] == 1
        cluster.wait_until(lambda: cluster.mosectl("logs", "--job", job).count("no a") == 2, "both attempts")
        assert cluster.daemons["gateway-1"].wait_for_log("an operator changed jobs")[0]["by"] == "d"
        admin("delete", work["b"][0])
        changes = [(it["by"], it["action"]) for it in cluster.json("audit") if "stored" in it["action"]]
        assert changes[0] == ("d", "retry stored jobs of a")
        assert [action for _, action in changes[1:]] == [f"delete stored jobs {work['b'][0][:-16]}"]
        assert cluster.json("audit", "--identity=d")[-1]["action"] == "retry stored jobs of a"
        for _ in range(2):
            client.submit({"hold": True}, "/b")
            assert admin("cancel", "--route=/b")["jobs"] == 1
        assert cluster.mosectl("audit").count("cancel stored jobs --route /b") == 1
        assert "2h for hours or 2d for days" in admin.run("delete", "--older-than=2", status=2).stderr


@pytest.mark.parametrize("worker", ["Mendable", "Yielding"])
def test_only_operators_see_exceptions(job_store: str, worker: str) -> None:
    with Cluster() as cluster:
        cluster.run("mosectl", "secret", "keygen", "secrets.key")
        cluster.start_member(1, "--secrets-key=secrets.key")
        cluster.start_agent()
        cluster.start_gateway(1, f"--job-store={job_store}")
        cluster.wait_until_ready()
        set_secret = partial(cluster.run_mosectl, "secret", "set", "token", input="made-up-secret", status=None)
        cluster.wait_until(lambda: set_secret().returncode == 0, "the format for secrets")
        stage = {"name": "s", "worker": f"mendable:{worker}", "env": {"TOKEN": {"secret": "token"}}}
        cluster.deploy(manifest("a") | {"stages": [stage | {"delivery": "at_most_once"}]})
        jobs, client, bulk = Jobs(cluster), Client(cluster.url), calls.connect(cluster.url)
        bodies = [{"raise": text} for text in "ééb"]
        responses = [client.result(client.submit(body, "/a")) for body in bodies]
        responses.append(fetch(f"{cluster.url}/a", b'{"raise": 1}', {"mosec-job-id": "forged"}))
        for response in responses:
            assert (response.status, response.body) == (500, b"inference internal error")
            assert "leak" not in str(response.headers)
        batch = calls.finish(bulk, calls.submit(bulk, calls.to_lines(bodies, "/a"), "/a"))
        assert "Lookup" not in str(calls.download(bulk, batch.error_file_id))
        assert [(it["count"], it["kind"], it["error"]) for it in jobs("errors")["errors"]] == [
            (count, kind, f"500 inference internal error: LookupError: {text} x-leak: ***")
            for count, text in [(2, "é"), (1, "b")]
            for kind in ("job", "batch")
        ]
        assert len(jobs.ids("--error=LookupError: é")) == 2

        cluster.deploy(manifest("b") | {"stages": [stage]})
        for _ in range(20):
            client.submit(bodies[0], "/b")
        cluster.wait_until(lambda: "failed and will run again" in jobs.run("errors").stdout, "the repeats")
        assert jobs("errors", "--pipeline=a")["repeating"] == 0
