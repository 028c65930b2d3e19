"""Sends each kind of traffic over the links of a cluster, in the network of `without-udp`."""

import contextlib
import functools
import os
import random
import subprocess
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest
from kit import ROOT, TIMEOUT, call, fetch, fetch_text
from websockets.sync.client import connect

needs_own_network = pytest.mark.skipif("MOSEC_TEST_WITHOUT_UDP" not in os.environ, reason="run `make test-links`")


def udp_allowed(host):
    return _in_set("open", host)


def incoming_udp_dropped(address):
    return _in_set("closed", address.replace(":", " . "))


@contextlib.contextmanager
def _in_set(name, element):
    subprocess.run(["nft", f"add element inet without_udp {name} {{ {element} }}"], check=True)
    try:
        yield
    finally:
        subprocess.run(["nft", f"delete element inet without_udp {name} {{ {element} }}"], check=True)


def wait_for_links(cluster, name, quic=0, tcp=0):
    def has_links():
        found = [(it["name"], it["health"], it["quic_links"], it["tcp_links"]) for it in cluster.status()["nodes"]]
        return (name, "up", quic, tcp) in found

    cluster.wait_until(has_links, f"{quic} links over QUIC and {tcp} over TCP to {name}")


def deploy_every_kind(cluster, near, far):
    cluster.deploy(ROOT / "tests/environments/links/service/every_kind.py", "--name=kinds", "--", near, far)
    stage = {"name": "engine", "engine": "python counting_engine.py --socket {socket}", "node_selector": {"node": far}}
    settings = {
        "source": ROOT / "tests/support/services",
        "timeout": "100s",
        "routes": [{"path": "/engine", "stages": ["engine"]}],
    }
    cluster.deploy({"pipeline": "engine", "stages": [stage], **settings})


def open_websocket(cluster):
    return connect(f"ws{cluster.url.removeprefix('http')}/shout", proxy=None, open_timeout=TIMEOUT, ping_interval=None)


def echoes(url, size):
    body = random.Random(size).randbytes(size)
    response = fetch(url, body)
    assert response.status == 200, response.body
    return response.body == body


def echoes_while_sending(url, size):
    """The engine responds as it reads, so a client that first sends all of a large body can block it."""
    body, parts = random.Random(size).randbytes(size), urlsplit(url)
    with contextlib.closing(HTTPConnection(parts.netloc, timeout=TIMEOUT)) as connection, ThreadPoolExecutor() as pool:
        connection.request("POST", parts.path, headers={"content-length": str(size)})
        sent = pool.submit(connection.send, body)
        response = connection.getresponse()
        received = response.read()
        assert response.status == 200, received
        sent.result()
    return received == body


@contextlib.contextmanager
def open_echo(url, size):
    """Starts one request of `size` bytes. Yields a function that sends some of them, and returns their echo."""
    parts = urlsplit(url)
    with contextlib.closing(HTTPConnection(parts.netloc, timeout=TIMEOUT)) as connection:
        connection.request("POST", parts.path, headers={"content-length": str(size)})
        send, response = connection.sock.sendall, functools.cache(connection.getresponse)

        def echo(data):
            send(data)
            return response().read(len(data))

        yield echo


def check_every_kind(cluster):
    url = cluster.url
    # A small frame, a large one, and a payload that needs a tunnel.
    for size in 100, 1 << 20, 9 << 20:
        assert echoes(f"{url}/echo", size) and echoes_while_sending(f"{url}/engine/echo", size)
    for path in "/count", "/engine/count/20":
        events = [line for line in fetch_text(url + path, b"20").splitlines() if line.startswith("data")]
        assert events == [f"data: {number}" for number in range(20)]
    assert call(f"{url}/call", "ab" * 100_000) == "ab" * 200_000
    with open_websocket(cluster) as socket:
        for text in "a", "b" * 100_000:
            socket.send(text)
            assert socket.recv(TIMEOUT) == text.upper()
    result = f"{url}{fetch(f'{url}/echo', b'later', {'prefer': 'respond-async'}).headers['location']}/result"
    cluster.wait_until(lambda: fetch(result).status != 409, "the end of the job")
    assert fetch_text(result) == "later"
