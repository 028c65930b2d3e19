"""Runs the commands of docs/guides/remote-nodes.md with OpenSSH, and a machine that can reach nothing by itself."""

import re
import shutil

import pytest
from kit import ROOT, Cluster, Load, fetch
from kit.postgres import find_program, library_path
from links import traffic

pytestmark = traffic.needs_own_network
PAGE = (ROOT / "docs/guides/remote-nodes.md").read_text()
TOKEN, TUNNEL, AGENT, MAPPED_AGENT = re.findall(r"(?s)```sh\n(.*?)```", PAGE)
REMOTE = "203.0.113.7"


@pytest.fixture
def cluster():
    with Cluster(members=3) as cluster, traffic.udp_allowed("10.0.0.1"):
        for number in cluster.members:
            cluster.run("ip", "address", "replace", f"10.0.0.{number}/32", "dev", "lo")
            cluster.addresses[f"member-{number}"] = f"10.0.0.{number}:7400"
        cluster.start_gateway(1, "--job-store=jobs.db")
        cluster.start(gateways=0)
        admin = {"MOSEC_CONTROL_PLANE": cluster.control_plane, "MOSEC_IDENTITY": cluster.identity("admin", "operator")}
        cluster.run("sh", "-c", TOKEN, env=admin)
        yield cluster


@pytest.fixture
def remote(cluster):
    """Returns the start of a command that runs a script on the remote machine."""
    machine = cluster.spawn("machine", "unshare", "--net", "sh", "-c", "echo started; exec sleep 1h")
    machine.wait_until(lambda: "started" in machine.output, "a new network")
    shell = ["nsenter", f"--target={machine.pid}", "--net", "sh", "-ec"]
    cluster.run("ip", "link", "add", "cable", "type", "veth", "peer", "eth0", "netns", machine.pid)
    cluster.run("sh", "-ec", "ip address add 203.0.113.1/24 dev cable; ip link set cable up")
    cluster.run(*shell, f"ip link set lo up; ip address add {REMOTE}/24 dev eth0; ip link set eth0 up")
    cluster.run(*shell, "ip route add default via 203.0.113.1")
    yield shell
    cluster.run("ip", "link", "delete", "cable")


def add_rule(cluster, remote, hook, rule):
    cluster.run(*remote, f"nft 'add table t; add chain t c {{ type {hook} priority 0; }}; add rule t c {rule}'")


def start_sshd(cluster, remote):
    """Starts a server with new keys. Returns a shell function `ssh` that reads no settings or keys of the user."""
    home = cluster.directory
    for key in "host", "user":
        cluster.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key)
    (home / "known_hosts").write_text(f"[{REMOTE}]:2222 {(home / 'host.pub').read_text()}")
    server = f"HostKey {home}/host\nAuthorizedKeysFile {home}/user.pub\nStrictModes no\nPidFile none\n"
    (home / "sshd_config").write_text(f"{server}ListenAddress {REMOTE}:2222\nAuthenticationMethods publickey\n")
    client = f"IdentityFile {home}/user\nIdentityAgent none\nUserKnownHostsFile {home}/known_hosts\nBatchMode yes\n"
    (home / "ssh_config").write_text(f"{client}HostName {REMOTE}\nPort 2222\nUser nobody\n")
    # As root, it would need a user and a directory of its own.
    command = f"exec unshare --map-user=nobody --map-group=65534 {find_program('sshd', 'openssh-server')}"
    sshd = cluster.spawn(
        "sshd", *remote, f"{command} -De -f {home}/sshd_config", env={"LD_LIBRARY_PATH": library_path()}
    )
    sshd.wait_until(lambda: "Server listening" in sshd.output, "the start of sshd")
    return f'ssh() {{ {shutil.which("ssh")} -F ssh_config "$@"; }}\n'


def join_and_serve(cluster, remote, command):
    cluster.spawn("gpu-1", *remote, f"exec {command}")
    traffic.wait_for_links(cluster, "gpu-1")
    traffic.deploy_every_kind(cluster, "agent-1", "gpu-1")
    traffic.wait_for_links(cluster, "gpu-1", tcp=2)
    traffic.check_every_kind(cluster)


def test_a_node_joins_and_serves_through_a_tunnel(cluster, remote):
    add_rule(cluster, remote, "filter hook postrouting", "oifname eth0 tcp sport != 2222 drop")
    tunnel = ["sh", "-c", start_sshd(cluster, remote) + TUNNEL]
    cluster.spawn("tunnel", *tunnel, start_new_session=True)
    cluster.wait_until(lambda: ":7403" in cluster.run(*remote, "ss -ltn").stdout, "the forwarded ports")
    join_and_serve(cluster, remote, AGENT)
    assert "the model has loaded" in cluster.mosectl("logs", "kinds")

    cluster.kill("tunnel")
    assert fetch(f"{cluster.url}/echo", b"1").status == 503
    cluster.wait_until(lambda: "node gpu-1 is unreachable" in cluster.mosectl("node", "list"), "a report")
    cluster.spawn("tunnel", *tunnel, start_new_session=True)
    traffic.wait_for_links(cluster, "gpu-1", tcp=2)
    cluster.wait_until(lambda: fetch(f"{cluster.url}/echo", b"1").status == 200, "a response")

    # The update needs heartbeats at the new leader, which the others name by an address that the node cannot reach.
    with Load(lambda: traffic.echoes(f"{cluster.url}/echo", 100)):
        cluster.kill(next(f"member-{it['id']}" for it in cluster.status()["members"] if it["leader"]))
        cluster.wait_until_ready()
        traffic.deploy_every_kind(cluster, "gpu-1", "gpu-1")
    traffic.check_every_kind(cluster)


@pytest.mark.long
def test_a_node_serves_behind_a_mapped_port(cluster, remote):
    add_rule(cluster, remote, "nat hook prerouting", f"tcp dport 40123 dnat to {REMOTE}:7443")
    join_and_serve(cluster, remote, MAPPED_AGENT)
