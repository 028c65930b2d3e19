"""Follows the manual to the first response, and then upgrades this release under load. The tests run in order."""

import json
import os
import time
from collections.abc import Iterator

import pytest
from kit import ROOT, fetch
from kit.browser import IS_INSTALLED, NOT_INSTALLED, Page, chromium
from kit.console import ConsoleApi
from kit.postgres import Postgres
from kube import Namespace, Release, documented_commands, wait_until
from load import without_failed_requests

POSTGRES_HOST = os.environ.get("MOSEC_TEST_POSTGRES_HOST")


@pytest.fixture(scope="module")
def job_store() -> Iterator[str]:
    """The URL of PostgreSQL if pods can reach this machine, and otherwise a file in each pod."""
    if POSTGRES_HOST:
        with Postgres(f"listen_addresses={POSTGRES_HOST}", "fsync=off") as server:
            yield server.url().replace(server.address.split(":")[0], POSTGRES_HOST)
    else:
        yield "/var/lib/mosec/jobs.db"


@pytest.fixture(scope="module")
def release(namespace: Namespace, measurements: list[str]) -> Release:
    build, install, deploy, forward, call = documented_commands("Start a cluster")
    assert build.startswith("docker build") and forward == "kubectl port-forward service/mosec 8000:80 &"
    release = Release(namespace, "mosec")
    start = time.monotonic()
    namespace.shell(install.replace("--set image.repository=REGISTRY/mosec", " ".join(release.image_flags)))
    installed = time.monotonic()
    namespace.shell(deploy)
    with namespace.forward("service/mosec", 80) as port:
        assert json.loads(namespace.shell(call.replace(":8000", f":{port}"))) == {"hello": 1}
    measurements.append(
        f"installed in {installed - start:.0f} s, first response after {time.monotonic() - start:.0f} s"
    )
    return release


def test_pods_start_without_a_crash(release: Release) -> None:
    pods = release.pods().values()
    assert [status["restartCount"] for pod in pods for status in pod["status"]["containerStatuses"]] == [0] * 10


def test_scripts_of_users_reach_neither_kubernetes_nor_the_keys(release: Release) -> None:
    [pod] = release.pods("admin").values()
    [container] = [container for container in pod["spec"]["containers"] if container["name"] == "mosectl"]
    assert [mount["name"] for mount in container["volumeMounts"]] == ["identity", "work", "tmp"]
    assert sorted(release.admin("ls", "/etc/mosec/identity").split()) == ["ca.pem", "cert.pem", "key.pem"]


@pytest.mark.skipif(not IS_INSTALLED, reason=NOT_INSTALLED)
def test_console_opens_in_a_browser_as_a_viewer(release: Release) -> None:
    forward, print_link = documented_commands("Open the console")
    assert forward == "kubectl port-forward service/mosec-console 7480 &"
    with release.namespace.forward("service/mosec-console", 7480) as port, chromium() as driver:
        console = ConsoleApi(release.namespace.shell(print_link.replace(":7480", f":{port}")))
        assert "viewer/mosec-console" in console.call("pipelines/echo/restart", {}, 403)["error"]
        page = Page(driver)
        page.open(console.link)
        page.find("a", "echo")
        page.assert_clean()
    assert console.token not in release.namespace.run("kubectl", "logs", "deploy/mosec-admin", "--all-containers")


def test_each_daemon_is_a_target_with_the_name_of_its_pod(release: Release) -> None:
    targets = {
        endpoint["targetRef"]["name"]: f"http://{endpoint['addresses'][0]}:{group['ports'][0]['port']}/metrics"
        for group in release.namespace.get("endpointslices", "-l", "kubernetes.io/service-name=mosec-metrics")["items"]
        if group["ports"]
        for endpoint in group["endpoints"]
    }
    assert targets.keys() == release.pods().keys() - release.pods("admin").keys()
    names = {identity["name"].partition("/")[2] for identity in release.report("identity", "list")}
    assert targets.keys() == names - {"admin", "mosec-console"}
    scrape = "import sys, urllib.request as r; print(sum(b'mosec_' in r.urlopen(url).read() for url in sys.argv[1:]))"
    assert int(release.admin("python3", "-c", scrape, *targets.values())) == 7


@pytest.mark.long
def test_upgrade_replaces_all_daemons_without_a_failed_request(
    release: Release, job_store: str, measurements: list[str]
) -> None:
    secrets, old_pods = (release.secret("keys"), release.secret("tokens")), release.pod_ids()
    changes = ",".join(f"{component}.env.TZ=UTC" for component in ("controlPlane", "gateway", "agent", "admin"))
    release.namespace.run("kubectl", "create", "secret", "generic", "jobs", f"--from-literal=url={job_store}")
    changes += ",jobs.storeSecret=jobs"
    with without_failed_requests(release, "echo, helm upgrade of all pods", measurements):
        release.helm("upgrade", "--set", changes)
        release.wait_until_settled()
    assert not old_pods & release.pod_ids()
    assert (release.secret("keys"), release.secret("tokens")) == secrets


@pytest.mark.long
def test_gateway_runs_a_job_with_the_store_from_the_secret(release: Release) -> None:
    script = (ROOT / "tests/support/services/echo_jobs.py").read_text()
    release.admin("sh", "-c", "cat >later.py && mosectl deploy later.py", stdin=script)
    first, second = release.pods("gateway")
    with release.namespace.forward(f"pod/{first}", 8000) as port:
        accepted = fetch(f"127.0.0.1:{port}/later", b"4711", {"prefer": "respond-async"})
        assert accepted.status == 202, accepted
        result = f"127.0.0.1:{port}{accepted.headers['location']}/result"
        wait_until(lambda: fetch(result).status != 409, "the job has finished")
        assert fetch(result).body == b"4711"
    if POSTGRES_HOST:
        with release.namespace.forward(f"pod/{second}", 8000) as port:
            shared = f"127.0.0.1:{port}{accepted.headers['location']}/result"
            wait_until(lambda: fetch(shared).body == b"4711", "the other gateway has the result")
    else:
        wait_until(lambda: "different job stores" in release.admin("mosectl", "status"), "a problem in the status")
    release.admin("mosectl", "delete", "later")


def test_number_of_members_cannot_change(release: Release) -> None:
    with pytest.raises(AssertionError, match="controlPlane.members cannot change from 3 to 5"):
        release.helm("upgrade", "--set", "controlPlane.members=5")
    manifests = release.helm("template", "--set", "controlPlane.members=5", "-s", "templates/control-plane.yaml")
    with pytest.raises(AssertionError, match="updates to statefulset spec"):
        release.namespace.run("kubectl", "apply", "--dry-run=server", "-f", "-", stdin=manifests)
