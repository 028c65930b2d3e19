"""Nodes serve without UDP, and while it comes and goes."""

import contextlib

import pytest
from kit import HOST, ROOT, TIMEOUT, Cluster, Load, call
from links import traffic

pytestmark = traffic.needs_own_network


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        cluster.start_gateway(1, "--job-store=jobs.db")
        cluster.start(agents=2, gateways=0)
        traffic.deploy_every_kind(cluster, "agent-1", "agent-2")
        traffic.wait_for_links(cluster, "agent-2", tcp=2)
        yield cluster


def test_no_request_fails_if_udp_begins_and_stops_under_load(cluster):
    traffic.check_every_kind(cluster)
    for command in ["status", "--exit-code"], ["node", "list"], ["describe", "node", "agent-2"]:
        assert "node agent-2 is reached without UDP: links 0 QUIC, 2 TCP" in cluster.mosectl(*command)

    echo = f"{cluster.url}/echo"
    with Load(lambda: traffic.echoes(echo, 100), lambda: traffic.echoes(echo, 300_000)) as load:
        with traffic.open_websocket(cluster) as socket, traffic.udp_allowed(HOST):
            with Load(lambda: call(f"{cluster.url}/call", 1) == 2):
                traffic.wait_for_links(cluster, "agent-2", quic=2)
                load.wait_for_responses(20)
                socket.send("still open")
                assert socket.recv(TIMEOUT) == "STILL OPEN"
                socket.close()
            assert "\nlinks 2 QUIC, 0 TCP\n" in cluster.mosectl("describe", "node", "agent-2")
        traffic.wait_for_links(cluster, "agent-2", tcp=2)
        traffic.wait_for_links(cluster, "agent-1", tcp=1)
        load.wait_for_responses(5)
    traffic.check_every_kind(cluster)


def test_requests_move_to_tcp_before_the_link_fails_if_udp_stops_in_one_direction():
    with traffic.udp_allowed(HOST), Cluster() as cluster:
        cluster.start()
        stages = [{"name": "echo", "worker": "every_kind:Echo"}]
        cluster.deploy(
            {
                "pipeline": "echo",
                "source": ROOT / "tests/environments/links/service",
                "timeout": "100s",
                "stages": stages,
            }
        )
        traffic.wait_for_links(cluster, "agent-1", quic=1)
        with Load(*[lambda: traffic.echoes(f"{cluster.url}/inference", 100)] * 4) as load:
            load.wait_for_responses(5)
            with traffic.incoming_udp_dropped(cluster.addresses["agent-1"]):
                load.wait_for_responses(5)
                gateway = cluster.daemons["gateway-1"]
                assert gateway.log_fields("link is up")[-1]["transport"] == "tcp"
                assert not gateway.log_fields("link lost")


@pytest.mark.parametrize("direction", ["both", "incoming"])
def test_a_websocket_and_a_stream_continue_if_udp_stops(direction):
    with contextlib.ExitStack() as udp, Cluster() as cluster:
        udp.enter_context(traffic.udp_allowed(HOST))
        cluster.start_gateway(1, "--job-store=jobs.db")
        cluster.start(gateways=0)
        traffic.deploy_every_kind(cluster, "agent-1", "agent-1")
        traffic.wait_for_links(cluster, "agent-1", quic=1)
        with traffic.open_websocket(cluster) as socket, traffic.open_echo(f"{cluster.url}/engine/echo", 2) as echo:
            assert echo(b"a") == b"a"
            if direction == "both":
                udp.close()
            else:
                udp.enter_context(traffic.incoming_udp_dropped(cluster.addresses["agent-1"]))
            for text in "b" * 100_000, "c":
                socket.send(text)
                assert socket.recv(TIMEOUT) == text.upper()
            assert echo(b"d") == b"d"
            traffic.check_every_kind(cluster)
            traffic.wait_for_links(cluster, "agent-1", tcp=1)
        assert not cluster.daemons["gateway-1"].log_fields("link lost")


def test_the_last_websocket_of_a_node_continues_without_udp_and_status_shows_it():
    with contextlib.ExitStack() as udp, Cluster() as cluster:
        udp.enter_context(traffic.udp_allowed(HOST))
        cluster.start_gateway(1, "--job-store=jobs.db")
        cluster.start(gateways=0)
        cluster.deploy(
            ROOT / "tests/environments/links/service/every_kind.py", "--name=kinds", "--", "agent-1", "agent-1"
        )
        traffic.wait_for_links(cluster, "agent-1", quic=1)
        with traffic.open_websocket(cluster) as socket:
            socket.send("a")
            assert socket.recv(TIMEOUT) == "A"
            cluster.mosectl("delete", "kinds")
            cluster.wait_until(lambda: "stopping workers on agent-1" in cluster.mosectl("status"), "a note")
            udp.close()
            socket.send("b")
            assert socket.recv(TIMEOUT) == "B"
            traffic.wait_for_links(cluster, "agent-1", tcp=1)


@pytest.mark.long
def test_a_request_and_its_result_may_be_larger_than_a_frame(cluster):
    assert traffic.echoes(f"{cluster.url}/echo", 100 << 20)
