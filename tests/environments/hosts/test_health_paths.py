"""The paths of `--health-paths` follow the workers of a script or a cluster."""

import os
import signal

import pytest
from kit import Cluster, call, fetch
from kit.standalone import Program, Service

SERVICE = """
import os, time
from mosec import Server, Worker

class First(Worker):
    def forward(self, data):
        return os.getpid()

class Last(First):
    def __init__(self):
        while os.path.exists(__file__ + ".hold"):
            time.sleep(0.05)

if __name__ == "__main__":
    server = Server()
    server.append_worker(First)
    server.append_worker(Last)
    server.run()
"""


def test_the_paths_fail_while_a_stage_has_no_worker(tmp_path):
    with Service(tmp_path, SERVICE, "--admin=127.0.0.1:0", env={"MOSEC_HEALTH_PATHS": "/ping, /a:b"}) as service:
        assert [service.get(path).status for path in ("/ping", "/a:b?c", "/ping/a")] == [200, 200, 404]
        assert [fetch(f"{service.url}/ping", method=method).status for method in ("HEAD", "POST")] == [200, 200]
        (hold := tmp_path / "server.py.hold").touch()
        os.kill(call(f"{service.url}/inference", 0), signal.SIGKILL)
        service.wait_until(lambda: service.get("/ping").status == 503, "a failed check")
        hold.unlink()
        service.wait_until(lambda: service.get("/ping").status == 200, "a passed check")


@pytest.mark.parametrize(
    ("path", "error"),
    [
        *((path, "expected a path such as /ping") for path in ("", "ping", "/ping?a")),
        *((path, "already serves this path") for path in ("/metrics", "/mosec/jobs")),
        ("/inference", "is both a route and"),
    ],
)
def test_a_script_refuses_a_bad_path(tmp_path, path, error):
    with Program(tmp_path, SERVICE, "--address=127.0.0.1", "--port=0", f"--health-paths={path}") as program:
        output = program.result(1)
        assert error in output and path in output and "--health-paths" in output


def test_a_gateway_takes_the_paths_from_an_app_but_not_from_a_route(tmp_path):
    (tmp_path / "server.py").write_text(SERVICE)
    stages = [{"name": "app", "engine": "python -m http.server --bind 127.0.0.1 {port}"}]
    routes = [{"path": "/", "stages": ["app"]}]
    with Cluster(inherit=False) as cluster:
        daemon = cluster.up("--health-paths=/ping,/inference")
        assert fetch(f"{cluster.url}/ping").status == 503
        cluster.deploy({"pipeline": "app", "source": tmp_path, "stages": stages, "routes": routes})
        cluster.wait_until(lambda: fetch(f"{cluster.url}/ping").body == b"ok\n", "a passed check")
        cluster.deploy(tmp_path / "server.py", "--", "--timeout=60000")
        assert call(f"{cluster.url}/inference", 0) > 0
        cluster.wait_until(lambda: "a route hides one of --health-paths" in daemon.output, "the error")
