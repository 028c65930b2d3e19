"""Starts agents and gateways with the identity of one that runs."""

import shutil
import signal

from host_warnings import pipeline, wait_for_metric, wait_for_warnings
from kit import Cluster, Load, Process, call, fetch, free_address


def copy_identity(cluster: Cluster, name: str) -> str:
    shutil.copytree(cluster.directory / f"{name}-identity", cluster.directory / f"copy-of-{name}")
    return f"--identity=copy-of-{name}"


def start_copy_of_agent(cluster: Cluster) -> Process:
    """The copy advertises the address of the original, as a cloned host does."""
    own = ("--listen", "--admin", "--identity")
    command = [flag for flag in cluster.daemons["agent-1"].process.args if not flag.startswith(own)]
    addresses = f"--listen={free_address()}", f"--advertise={cluster.addresses['agent-1']}"
    return cluster.start_command(*command, *addresses, copy_identity(cluster, "agent-1"))


def test_copies_are_named_and_disturb_no_request() -> None:
    with Cluster(members=3) as cluster:
        cluster.start()
        cluster.deploy(pipeline("p"))
        (before,) = cluster.status()["nodes"]
        with Load(lambda url=cluster.url: call(f"{url}/p", 1)):
            agent = start_copy_of_agent(cluster)
            cluster.start_gateway(2, copy_identity(cluster, "gateway-1"))
            text = wait_for_warnings(cluster, "copy agent agent-1", "copy gateway gateway-1")
            assert "a copy of node agent-1 has run on 127.0.0.1: stop it" in text
            assert wait_for_metric(cluster, "warning", kind="copy", role="gateway", name="gateway-1") == 1
            cluster.stop("gateway-2")
            assert "another agent runs as node agent-1" in agent.result(2)
        (after,) = cluster.status()["nodes"]
        assert after["incarnation"] == before["incarnation"]
        wait_for_warnings(cluster, "copy agent agent-1")


def test_a_copy_that_gets_the_node_is_no_longer_named() -> None:
    with Cluster() as cluster:
        cluster.start(gateways=0)
        cluster.wait_until(lambda: any(it["role"] == "agent" for it in cluster.status()["hosts"]), "a report")
        copy = start_copy_of_agent(cluster)
        wait_for_warnings(cluster, "copy agent agent-1")
        cluster.kill("agent-1")
        copy.wait_for_log("node registered")
        wait_for_warnings(cluster)
        assert "a few seconds to notice" in cluster.run_mosectl("node", "remove", "agent-1", status=1).stderr


def test_a_copy_that_reaches_a_new_leader_first_does_not_get_the_node() -> None:
    with Cluster() as cluster:
        cluster.start_agent(1, "--data-dir=original")
        cluster.start(agents=0, gateways=0)
        (before,) = cluster.status()["nodes"]
        shutil.copytree(cluster.directory / "original", cluster.directory / "copy", symlinks=True)
        cluster.kill("member-1")
        original = cluster.daemons["agent-1"]
        original.process.send_signal(signal.SIGSTOP)
        try:
            copy = cluster.start_agent(2, copy_identity(cluster, "agent-1"), "--data-dir=copy")
            cluster.wait_until(lambda: fetch(f"{cluster.agent_url(2)}/metrics"), "the copy", ignore=(OSError,))
            member = cluster.start_member()
            member.wait_for_log("waiting for the lease of an earlier run of the agent")
        finally:
            original.process.send_signal(signal.SIGCONT)
        assert "another agent runs as node agent-1" in copy.result(2)
        assert cluster.status()["nodes"][0]["incarnation"] == before["incarnation"]
        original.assert_running()


def test_a_restart_with_its_data_directory_does_not_wait_for_a_lease() -> None:
    with Cluster() as cluster:
        cluster.start_agent(1, "--data-dir=data")
        cluster.start(agents=0, gateways=0)
        cluster.kill("agent-1")
        cluster.start_agent(1, "--data-dir=data").wait_for_log("node registered")
        assert "waiting for the lease" not in cluster.daemons["member-1"].output


def test_a_restart_of_up_does_not_wait_for_a_lease() -> None:
    with Cluster() as cluster:
        cluster.up()
        cluster.kill("up")
        assert "waiting for the lease" not in cluster.up("--log-level=info").output


def test_an_unfinished_renewal_is_no_copy() -> None:
    with Cluster() as cluster:
        cluster.start(agents=0, gateways=0)
        old = cluster.identity("viewer", "ann")
        cluster.wait_until(lambda: cluster.json("identity", "list"), "the new cluster records identities")
        new = shutil.copytree(old, cluster.directory / "renewed")
        cluster.mosectl("login", "--renew", env={"MOSEC_IDENTITY": new})
        assert not cluster.json("whoami", env={"MOSEC_IDENTITY": old})["can_renew"]
        # This is what remains if the response to a renewal is lost.
        shutil.copy(new / "key.pem", old / "key-next.pem")
        assert cluster.json("whoami", env={"MOSEC_IDENTITY": old})["can_renew"]
        cluster.mosectl("login", "--renew", env={"MOSEC_IDENTITY": old})


def test_a_restart_is_no_copy() -> None:
    with Cluster() as cluster:
        cluster.start()
        for _ in range(3):
            (before,) = cluster.status()["nodes"]
            cluster.kill("agent-1")
            cluster.kill("gateway-1")
            cluster.start_agent()
            cluster.start_gateway()
            cluster.wait_until_ready()
            assert cluster.status()["nodes"][0]["incarnation"] > before["incarnation"]
        assert [each for each in cluster.status()["warnings"] if each["kind"] == "copy"] == []
