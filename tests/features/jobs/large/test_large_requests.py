"""Large requests and results pass through a cluster, and leave nothing behind."""

import contextlib
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection

import pytest
from jobs.api.client import Client
from jobs.large import rig
from jobs.large.disk import filled, small_disk
from jobs.large.rig import LARGE, MIB, SMALL, check, video
from kit import TIMEOUT, fetch


def begin(cluster, path, size, data=b""):
    """Announces `size` bytes, and sends `data`."""
    connection = HTTPConnection(cluster.addresses["gateway-1"], timeout=TIMEOUT)
    connection.request("POST", path, data, {"content-length": str(size)})
    return contextlib.closing(connection)


def test_workers_of_each_kind_and_stages_on_two_nodes():
    pipeline = rig.manifest("raw", "batching", "concurrent", "typed")
    for stage, node in zip(pipeline["stages"], ["n1", "n2", "n2", "n1"], strict=True):
        stage["node_selector"] = {"number": node}
    pipeline["stages"][1] |= {"max_batch_size": 4, "max_wait": "200ms"}
    for stages in ["raw", "batching"], ["raw", "concurrent"], ["typed", "concurrent"]:
        pipeline["routes"].append({"path": "/" + "-".join(stages), "stages": stages})
    with rig.serve(pipeline, "--job-store=jobs.db", agents=2) as cluster, ThreadPoolExecutor() as pool:
        url, small, large = cluster.url, video(), video(LARGE)
        check(fetch(f"{url}/raw-batching", large), large)
        cluster.wait_until(lambda: rig.unnamed_bytes(cluster, "agent-2") < LARGE, "free shared memory")
        for path in "raw", "concurrent", "raw-concurrent":
            check(fetch(f"{url}/{path}", small), small)
            check(fetch(f"{url}/{path}", iter([small[:5], small[5:]]), {"content-type": "video/mp4"}), small)
        bodies = [small, b"short", video(SMALL + 1), video(8 * MIB)]
        list(pool.map(lambda body: check(fetch(f"{url}/batching", body), body), bodies))
        for path in "typed", "typed-concurrent":
            check(response := fetch(f"{url}/{path}", *rig.form(small)), small)
            assert response.headers["content-disposition"] == 'attachment; filename="a.mp4"'
        check(Client(url).result(Client(url).submit(small, "/concurrent")), small)
        rig.wait_until_clean(cluster)


@pytest.mark.parametrize("size", [SMALL, pytest.param(300_000_000, marks=pytest.mark.long)])
def test_a_request_survives_its_worker_and_its_agent(tmp_path, size):
    pipeline, data = rig.manifest("raw"), video(size)
    pipeline["stages"][0] |= {"replicas": 2, "spread": {"by": "node", "max": 1}}
    with rig.serve(pipeline, "--job-store=jobs.db", agents=2) as cluster, ThreadPoolExecutor() as pool:
        for victim in "agent", "worker":
            log, gate = tmp_path / victim, tmp_path / f"{victim}-gate"
            response = pool.submit(fetch, f"{cluster.url}/raw?log={log}&gate={gate}", data)
            pid = rig.worker_of(log)
            if victim == "agent":
                cluster.kill(max(["agent-1", "agent-2"], key=lambda name: rig.unnamed_bytes(cluster, name)))
            else:
                os.kill(pid, signal.SIGKILL)
            gate.touch()
            check(response.result(), data)
            assert len(set(log.read_text().split())) == 2


def test_clients_that_leave_and_a_killed_gateway_leave_no_file(tmp_path):
    disk, log, data = tmp_path / "disk", tmp_path / "log", video()
    with rig.serve(rig.manifest("raw"), "--job-store=jobs.db", f"--data-dir={disk}") as cluster:
        with begin(cluster, "/raw", LARGE, data):
            cluster.wait_until(lambda: rig.unnamed_bytes(cluster), "a file")
            check(fetch(f"{cluster.url}/raw", b"short"), b"short")
        rig.wait_until_clean(cluster)
        with begin(cluster, f"/raw?log={log}&gate={tmp_path}/never", SMALL, data):
            rig.worker_of(log)
        rig.wait_until_clean(cluster)
        with begin(cluster, f"/raw?size={4 * SMALL}", 1, b"x") as connection:
            assert connection.getresponse().read(1) == bytes(1)
        rig.wait_until_clean(cluster)
        with begin(cluster, "/raw", LARGE, data):
            cluster.wait_until(lambda: rig.unnamed_bytes(cluster) > MIB, "a file")
            cluster.kill("gateway-1")
        assert sum(path.stat().st_size for path in disk.rglob("*")) < MIB


def test_a_body_past_the_limit_gets_a_true_hint_and_is_not_computed_again(tmp_path):
    with rig.serve(rig.manifest("raw"), "--job-store=jobs.db") as cluster:
        with begin(cluster, "/raw", 1024 * MIB + 1) as connection:
            response = connection.getresponse()
            assert (response.status, "allows no higher" in response.headers["mosec-hint"]) == (413, True)
        cluster.deploy(rig.manifest("raw", limit="65MiB"))
        response = fetch(f"{cluster.url}/raw", iter([bytes(65 * MIB + 1)]))
        assert (response.status, "raise" in response.headers["mosec-hint"]) == (413, True)
        rig.wait_until_clean(cluster)

        cluster.deploy(rig.manifest("raw", limit="64MiB"))
        client, path = Client(cluster.url), f"/raw?size={LARGE}&log={tmp_path}/log"
        response = client.fetch(path, b"x", {"x-stainless-lang": "python"})
        assert (response.status, response.headers["x-should-retry"]) == (500, "false")
        assert "max_request_size" in response.headers["mosec-hint"]
        assert b"limit of 64 MiB" in client.result(client.submit(b"x", path)).body
        assert len((tmp_path / "log").read_text().split()) == 2


def test_a_full_disk_fails_only_the_bodies_that_do_not_fit(tmp_path):
    launcher = small_disk(tmp_path)
    with rig.serve(rig.manifest("raw"), "--job-store=jobs.db", f"--data-dir={tmp_path}", launcher=launcher) as cluster:
        with begin(cluster, "/raw", LARGE, bytes(MIB)) as connection:
            assert connection.getresponse().status == 507
        client, path, gateway = Client(cluster.url), f"/raw?size={SMALL}", cluster.daemons["gateway-1"]
        with filled(cluster, tmp_path, free_mib=4):
            response = client.fetch(path, b"x")
            assert (response.status, "--data-dir" in response.headers["mosec-hint"]) == (507, True)
            job = client.submit(b"x", path)
            cluster.wait_until(lambda: gateway.output.count("cannot store a large body") > 2, "a try of the job")
        check(client.result(job), bytes(SMALL))
        rig.wait_until_clean(cluster)
        check(client.fetch("/raw", video()), video())


@pytest.mark.long
@pytest.mark.parametrize(("size", "count"), [(300_000_000, 4), (1024 * MIB, 1)])
def test_videos_need_little_memory_in_the_gateway(size, count):
    with rig.serve(rig.SCRIPT, "--job-store=jobs.db") as cluster, ThreadPoolExecutor() as pool:
        data, before = video(size), rig.peak_mib(cluster)
        list(pool.map(lambda _: check(fetch(f"{cluster.url}/raw", data), data), range(count)))
        assert rig.peak_mib(cluster) - before < 200
