"""`mosectl jobs` reaches the store of a cluster through any member, within the role and scope of its user."""

from pathlib import Path

from jobs.api.client import Client
from jobs.bulk import calls
from jobs.manage.steps import Jobs, fail, manifest
from kit import Cluster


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
