"""With `affinity`, a tenant stays on its worker, unless the tenant is busy or the worker fails."""

import contextlib
import itertools
import json
import os
import random
import re
import signal
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from kit import Cluster, Load, Response, Service, fetch, read_metric, wait_until

SOURCE = Path(__file__).with_name("service")
TENANTS = [f"tenant-{number}" for number in range(40)]
REPLICAS = range(1, 5)
# A timeout in seconds with which no request leaves its replica because of its wait.
HOUR = 3600
KINDS = {"Single": {}, "Batches": {"max_batch_size": 8}, "Concurrent": {"max_concurrency": 4}, "Stream": {}}
SCRIPT = """
import tenants
from mosec import Server
if __name__ == "__main__":
    server = Server(pipeline="test", **{pipeline!r})
    server.append_worker(tenants.{kind}, **{stage!r})
    server.run()
"""


def answer_in(response: Response) -> Any:
    assert response.status == 200, response
    return json.loads(re.findall(rb"(?s){.*}", response.body)[0])


class Site:
    """Four replicas, in a script or on two nodes behind two gateways."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack, is_cluster: bool) -> None:
        self.directory, self.stack, self.cluster = directory, stack, None
        self.keys = {name: name * 8 for name in ("flood", "other")}
        if is_cluster:
            self.cluster = stack.enter_context(Cluster())
            self.cluster.start(agents=2, gateways=2)

    def serve(
        self, kind: str, args: Any = None, timeout: int = 60, keys: bool = False, capacity: int = 1024, **stage: Any
    ) -> None:
        stage = {"name": "model", "replicas": 4, "affinity": "header:X-Tenant", **KINDS.get(kind, {}), **stage}
        stage |= {"args": {"directory": str(self.directory), **(args or {})}}
        script = self.directory / "code" / "server.py"
        script.parent.mkdir(exist_ok=True)
        script.with_name("tenants.py").write_text((SOURCE / "tenants.py").read_text())
        script.write_text(SCRIPT.format(pipeline={"keys": "required"} if keys else {}, kind=kind, stage=stage))
        flags = [f"--timeout={timeout * 1000}", f"--capacity={capacity}"]
        if self.cluster:
            if keys:
                self.keys = {name: self.cluster.mosectl("key", "create", f"--name={name}") for name in self.keys}
            self.cluster.deploy(script, "--", *flags)
            self.urls, self.agents = self.cluster.urls, [self.cluster.agent_url(number) for number in (1, 2)]
        else:
            (self.directory / "keys").write_text("".join(f"{key} name={name}\n" for name, key in self.keys.items()))
            flags += [f"--keys-file={self.directory}/keys"] if keys else []
            self.urls = self.agents = [self.stack.enter_context(Service(self.directory, script, *flags)).url]
        wait_until(lambda: self.metric("ready_workers") == stage["replicas"], "all replicas")

    def metric(self, name: str) -> float:
        return sum(read_metric(url, f"mosec_agent_{name}", required=False) for url in self.agents)

    def send(self, tenant: str, key: str = "other") -> Response:
        headers = {"x-tenant": tenant, "authorization": f"Bearer {self.keys[key]}"}
        return fetch(f"{random.choice(self.urls)}/inference", json.dumps(tenant).encode(), headers)

    def ask(self, tenant: str) -> Any:
        return answer_in(self.send(tenant))

    def homes(self) -> dict[str, int]:
        return {tenant: self.ask(tenant)["replica"] for tenant in TENANTS}

    @contextlib.contextmanager
    def holding_replicas(self) -> Iterator[None]:
        """Keeps each replica in its next request until the end of the `with` block."""
        for number in REPLICAS:
            (self.directory / f"loading-{number}").unlink(missing_ok=True)
            (self.directory / f"slow-{number}").touch()
        try:
            yield
        finally:
            for number in REPLICAS:
                (self.directory / f"slow-{number}").unlink()

    def wait_for_arrivals(self, requests: Sequence[Future[Response]]) -> None:
        """Waits until each request is open at a gateway, or has its response."""

        def have_arrived() -> bool:
            waiting = sum(not request.done() for request in requests)
            name = "mosec_gateway_key_parallel_requests"
            return sum(read_metric(url, name, required=False) for url in self.urls) == waiting

        wait_until(have_arrived, "the arrival of all requests")


@pytest.fixture(params=["script", "cluster"])
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Site]:
    with contextlib.ExitStack() as stack:
        yield Site(tmp_path, stack, request.param == "cluster")


def run(clients: int, send: Callable[[str], Any], tenants: Sequence[str]) -> list[Any]:
    with ThreadPoolExecutor(clients) as threads:
        return list(threads.map(send, tenants))


def share_of_loads(site: Site) -> float:
    site.homes()
    return sum(each["loads"] for each in run(8, site.ask, random.Random(1).choices(TENANTS, k=300))) / 300


@pytest.mark.parametrize("kind", ["Batches", "Stream", pytest.param("Concurrent", marks=pytest.mark.long)])
def test_tenants_keep_their_replicas_and_a_busy_one_uses_all(site: Site, kind: str) -> None:
    site.serve(kind, {"work": 0.01})
    assert share_of_loads(site) < 0.1
    counts = Counter()
    with Load(*[lambda: counts.update([site.ask("busy")["replica"]])] * 64, pause=0) as load:
        load.wait_until(lambda: len(counts) == 4 and min(counts.values()) >= 20, "responses of all replicas")


@pytest.mark.parametrize("site", ["script"], indirect=True)
@pytest.mark.parametrize("affinity", ["cookie:tenant", "model"])
def test_clients_and_jobs_with_the_same_value_share_a_replica(site: Site, affinity: str) -> None:
    site.serve("Named", affinity=affinity, models=TENANTS, jobs=True, replicas=2)
    url, replicas = site.urls[0], {}
    for prefer, tenant in [*itertools.product([""], TENANTS), *itertools.product(["respond-async"], TENANTS[:10])]:
        headers = {"cookie": f"other={len(prefer)}; tenant={tenant}", "prefer": prefer}
        response = fetch(f"{url}/inference", json.dumps({"model": tenant}).encode(), headers)
        if prefer:
            result = f"{url}{response.headers['location']}/result"
            wait_until(lambda result=result: fetch(result).status == 200, "the job")
            response = fetch(result)
        replica = json.loads(response.body)["replica"]
        assert replicas.setdefault(tenant, replica) == replica
    assert set(replicas.values()) == {1, 2}


def test_a_slow_load_blocks_no_other_replica_and_its_queue_moves(site: Site) -> None:
    site.serve("Single", timeout=16)
    homes = site.homes()
    first, *waiting = (tenant for tenant in TENANTS if homes[tenant] == 1)
    (site.directory / "slow-1").touch()
    with ThreadPoolExecutor(40) as threads:
        try:
            threads.submit(site.send, first)
            wait_until((site.directory / "loading-1").exists, "the load")
            moved = threads.map(site.ask, waiting)
            assert all(site.ask(tenant)["replica"] != 1 for tenant in TENANTS if homes[tenant] != 1)
            assert all(each["replica"] != 1 for each in moved)
        finally:
            (site.directory / "slow-1").unlink()


@pytest.mark.parametrize("site", ["cluster"], indirect=True)
def test_no_request_fails_if_a_replica_dies_or_the_stage_scales(site: Site) -> None:
    site.serve("Concurrent")
    assert share_of_loads(site) < 0.1
    homes, victim = site.homes(), site.ask(TENANTS[0])["pid"]
    with Load(*[lambda: site.ask(random.choice(TENANTS))] * 4, pause=0.02) as load:
        os.kill(victim, signal.SIGKILL)
        load.wait_until(lambda: site.homes() == homes, "the return of its tenants")
        for count in (5, 3):
            site.cluster.mosectl("scale", "test", f"model={count}")
            load.wait_until(lambda count=count: len(set(site.homes().values())) == count, f"{count} replicas")


def test_a_broken_replica_is_ejected_but_not_that_of_a_broken_tenant(site: Site) -> None:
    site.serve("Batches", max_wait_time=1)
    homes = site.homes()
    with Load(*[lambda: site.send("bad").status == 500] * 4, pause=0.005) as load:
        for tenant in TENANTS:
            load.wait_for_responses(2)
            site.ask(tenant)
            assert site.metric("failing_workers") == 0
        load.wait_until(lambda: all(site.homes() == homes for _ in range(2)), "all tenants on their replicas")
    # Enough successes show that failures are unusual again.
    assert share_of_loads(site) < 0.1
    (site.directory / "broken-1").touch()
    with Load(*[lambda: site.send(random.choice(TENANTS))] * 4, pause=0.01) as load:
        load.wait_until(lambda: site.metric("failing_workers") == 1, "the ejection")
    assert sum(response.status != 200 for response in run(4, site.send, TENANTS * 3)) <= 3


@pytest.mark.parametrize("site", ["cluster"], indirect=True)
def test_a_broken_replica_with_one_quiet_tenant_and_no_neighbor_is_restarted(site: Site) -> None:
    site.serve("Single", replicas=2)
    homes = site.homes()
    quiet, others = TENANTS[0], [tenant for tenant in TENANTS if homes[tenant] != homes[TENANTS[0]]]
    process, statuses = Path(f"/proc/{site.ask(quiet)['pid']}"), []
    (site.directory / f"broken-{homes[quiet]}").touch()
    assert [site.send(quiet).status for _ in range(3)] == [500] * 3
    with Load(*[lambda: site.send(random.choice(others))] * 4, pause=0.01) as load:
        load.wait_until(lambda: site.metric("failing_workers") == 1, "the ejection")
        with Load(lambda: statuses.append(site.send(quiet).status), pause=1):
            load.wait_until(lambda: not process.exists(), "the restart")
    assert statuses.count(500) <= 2 < statuses.count(200)


@pytest.mark.parametrize("site", ["script"], indirect=True)
def test_broken_tenants_that_fail_mixed_batches_eject_no_replica(site: Site) -> None:
    site.serve("Mixed", replicas=2, max_batch_size=8)
    clients = [lambda tenants=tenants: site.send(random.choice(tenants)) for tenants in (["bad", "bad-2"], TENANTS)]
    with Load(*clients * 3, pause=0.005) as load:
        for _ in range(20):
            load.wait_for_responses(5)
            assert site.metric("failing_workers") == 0


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_one_tenant_gets_most_of_the_rate_without_affinity(site: Site, kind: str) -> None:
    """The tenant keeps all replicas busy at once. `make bench-affinity` measures the resulting rate."""
    site.serve(kind, timeout=HOUR)
    for _ in range(3):
        with ThreadPoolExecutor(64) as threads, site.holding_replicas():
            answers = threads.map(site.ask, ["busy"] * 64)
            wait_until(lambda: len(list(site.directory.glob("loading-*"))) == 4, "a request in each replica")
        assert {each["replica"] for each in answers} == set(REPLICAS)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["Single", "Batches", "Stream"])
def test_a_flood_neither_lowers_the_rate_nor_locks_out_another_key(site: Site, kind: str) -> None:
    """Requests that leave their replica would lower the rate, because they load models. See `make bench-affinity`."""
    site.serve(kind, timeout=HOUR, keys=True, capacity=100)
    site.homes()
    homes, tenants = site.homes(), TENANTS * 20
    with ThreadPoolExecutor(len(tenants) + 4) as threads, site.holding_replicas():
        flood = [threads.submit(site.send, tenant, "flood") for tenant in tenants]
        site.wait_for_arrivals(flood)
        others = [threads.submit(site.send, tenant) for tenant in TENANTS[:4]]
        site.wait_for_arrivals(flood + others)
    assert {request.result().status for request in flood} == {200, 429}, "the flood has filled the queue"
    served = [(tenant, each) for tenant, each in zip(tenants, flood, strict=True) if each.result().status == 200]
    for tenant, request in [*served, *zip(TENANTS, others, strict=False)]:
        assert answer_in(request.result())["replica"] == homes[tenant]
