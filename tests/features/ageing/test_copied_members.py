"""Starts copies of control-plane members, and members that the others cannot reach."""

import re
import shutil
import signal

import pytest
from kit import Cluster, fetch, free_address, read_metric


@pytest.fixture
def cluster():
    # A busy machine must not cause an election.
    with Cluster(members=3, env={"MOSEC_RAFT_HEARTBEAT_MS": 300}) as cluster:
        for number in cluster.members:
            cluster.start_member(number)
        wait_until_healthy(cluster, *cluster.members)
        yield cluster


def wait_until_healthy(cluster, *numbers):
    urls = [f"{cluster.admin_addresses[f'member-{number}']}/healthz" for number in numbers]
    cluster.wait_until(lambda: all(fetch(url).status == 200 for url in urls), "healthy members", ignore=(OSError,))


def leadership(cluster):
    report = cluster.json("cluster", "status")
    return report["leader"], report["term"]


def problems(cluster):
    return {row["id"]: row["problem"] for row in cluster.json("cluster", "status")["members"] if row["problem"]}


def start_copy(cluster, number):
    """Starts a copy with the flags of the member, except for its own addresses and directory."""
    member, address = cluster.daemons[f"member-{number}"].process, free_address()
    member.send_signal(signal.SIGSTOP)
    shutil.copytree(cluster.directory / f"member-{number}", cluster.directory / "copy")
    member.send_signal(signal.SIGCONT)
    flags = [flag for flag in member.args if not flag.startswith(("--listen", "--admin", "--data-dir"))]
    return cluster.start_command(*flags, f"--listen={address}", "--data-dir=copy"), address


@pytest.mark.parametrize("role", ["leader", pytest.param("follower", marks=pytest.mark.long)])
def test_a_copy_is_named_and_stops_without_an_election(cluster, role):
    leader, _ = before = leadership(cluster)
    number = leader if role == "leader" else leader % 3 + 1
    copy, address = start_copy(cluster, number)
    assert f"this process is a copy of member {number}" in copy.result(2)
    assert leadership(cluster) == before
    ((member, problem),) = problems(cluster).items()
    assert (
        member == number
        and problem.startswith("a copy ran")
        and re.search(rf"on 127\.\S+ with --listen {address}$", problem)
    )
    (fields,) = cluster.daemons[f"member-{number % 3 + 1}"].wait_for_log("ignoring a copy of a member: stop it")
    assert fields["member"] == str(number) and address in fields["origin"]


@pytest.mark.long
def test_a_copy_does_not_take_over_from_its_member(cluster):
    leader, _ = leadership(cluster)
    start_copy(cluster, leader)
    cluster.wait_until(lambda: problems(cluster), "the copy is named")
    cluster.kill(f"member-{leader}")
    cluster.wait_until(lambda: cluster.status()["leader"] != leader, "another leader", ignore=(AssertionError,))
    assert leadership(cluster)[0] != leader


def test_a_member_that_has_moved_disturbs_no_leader_and_returns_when_the_others_know_its_address(cluster):
    """Until then, it reaches the others but gets no messages, as behind a firewall."""
    leader, term = leadership(cluster)
    moved, other = leader % 3 + 1, (leader + 1) % 3 + 1
    cluster.stop(f"member-{moved}")
    cluster.addresses[f"member-{moved}"] = free_address()
    cluster.start_member(moved)
    admin = cluster.admin_addresses[f"member-{moved}"]

    def has_campaigned():
        return read_metric(admin, "mosec_control_plane_term") > term + 2

    cluster.wait_until(has_campaigned, "several campaigns", ignore=(OSError,))
    assert [
        read_metric(cluster.admin_addresses[f"member-{n}"], "mosec_control_plane_term") for n in (leader, other)
    ] == [term] * 2
    for number in (other, leader):
        cluster.stop(f"member-{number}")
        cluster.start_member(number)
    wait_until_healthy(cluster, *cluster.members)
    assert problems(cluster) == {}
