"""This build opens everything that each release has stored."""

import re
import shutil

import archive
import compare
import pytest
import scenario
import teams
from kit import call
from release import Release, releases
from release_cluster import ReleaseCluster

*EARLIER, NEWEST = releases()
# For other copies of the state that `test_data_of_a_member` always opens for all releases.
earlier_are_long = pytest.mark.parametrize(
    "release", [NEWEST, *(pytest.param(each, marks=pytest.mark.long) for each in EARLIER)], ids=str
)


@pytest.fixture
def cluster(release: Release):
    with ReleaseCluster(release.read("names")) as cluster:
        archive.unpack(release, "keys", cluster)
        yield cluster


@pytest.fixture
def hub(cluster: ReleaseCluster):
    with teams.hub(cluster) as repo:
        repo.commit({"weights": b"later weights"})
        yield


def without_wording(audit: list[dict]) -> list[dict]:
    """Reduces sentences to their names and numbers, because the build that replays the log chooses their words."""

    def facts(text):
        return text and sorted(re.findall(r"\w*[\d-][\w-]*", text))

    sentences = ["action", "refusal", "rejection"]
    return [row | {field: facts(row[field]) for field in sentences if field in row} for row in audit]


def assert_state_is_whole(cluster: ReleaseCluster, expected: dict, added_to_audit: int = 0) -> None:
    problems = []
    for command, old in expected["reports"].items():
        new = scenario.report(cluster, command)
        if command.startswith("audit"):
            old, new = without_wording(old), without_wording(new[: len(new) - added_to_audit])
        problems += compare.losses(old, new, command)
    assert not problems, "\n".join(problems)


def assert_rollback_works(cluster: ReleaseCluster, gateway: str, pipeline: str) -> None:
    """Returns to the second version, whose code only the control plane has."""
    cluster.mosectl("rollback", pipeline)
    scenario.wait_until_served(cluster, gateway, [scenario.request_to(pipeline, f"{pipeline} 2")])


def assert_settings_of_team_apply(cluster: ReleaseCluster, expected: dict, team: str) -> None:
    limited, revoked = (
        f"--identity={archive.sign_again(cluster, name, expected['certificates'][name])}"
        for name in [f"{team}-limited", f"{team}-revoked"]
    )
    assert "was revoked" in cluster.refusal("status", revoked)
    assert f"outside your pipelines ({team}-*)" in cluster.refusal("delete", "other", limited)
    assert call(f"{cluster.url}/{team}-idle", {}) == "awake"
    cluster.mosectl("rollout", "restart", f"{team}-reader", limited)
    request = next(request for request in expected["requests"] if request["path"] == f"/{team}-reader")
    response = [teams.HUB_TOKEN, "second value", "pinned weights"]
    scenario.wait_until_served(cluster, "gateway-1", [request | {"response": response}])
    teams.wait_until_stopped(cluster, team)


def assert_member_serves(cluster: ReleaseCluster, expected: dict, added_to_audit: int = 0) -> None:
    cluster.start_member()
    cluster.wait_for_members()
    assert_state_is_whole(cluster, expected, added_to_audit)
    cluster.start_node("node-1")
    cluster.wait_for_node("node-1")
    cluster.start_gateway()
    scenario.wait_until_served(cluster, "gateway-1", expected["requests"])
    for prefix in ["snapshot", "log"]:
        assert_rollback_works(cluster, "gateway-1", f"{prefix}-script")
        if cluster.has("mosectl secret"):
            assert_settings_of_team_apply(cluster, expected, prefix)


@pytest.mark.usefixtures("hub")
def test_data_of_a_member(release: Release, cluster: ReleaseCluster):
    archive.unpack(release, "member", cluster)
    assert_member_serves(cluster, release.read("expected")["cluster"])


@pytest.mark.usefixtures("hub")
@earlier_are_long
def test_backup(release: Release, cluster: ReleaseCluster):
    expected = release.read("expected")["cluster"]
    archive.unpack(release, "backup", cluster)
    assert not list(compare.losses(expected["backup"], cluster.json("backup", "--check", "cluster.backup")))
    cluster.restore("cluster.backup")
    assert_member_serves(cluster, expected, added_to_audit=1)


@earlier_are_long
def test_data_of_mosectl_up(release: Release, cluster: ReleaseCluster):
    expected = release.read("expected")["up"]
    archive.unpack(release, "up", cluster)
    roles = {"operator": "admin", "node-1": "agent", "gateway": "gateway", "control-plane": "control-plane"}
    for name, role in roles.items():
        archive.fill_identity(cluster.directory / "up" / name, cluster.identity(role, name))
    archive.fill_identity(cluster.directory / "up/ca", cluster.directory / "ca")
    cluster.start_up()
    assert_state_is_whole(cluster, expected)
    scenario.wait_until_served(cluster, "up", expected["requests"])
    assert_rollback_works(cluster, "up", "local")


def test_saved_topology_and_code_serve_without_a_control_plane(release: Release, cluster: ReleaseCluster):
    archive.unpack_topology(release, cluster)
    if cluster.has("mosectl secret"):
        shutil.move(cluster.directory / "saved-secrets-key", cluster.identity("agent", "node-1"))
    cluster.launch("node-1", "gateway-1")
    scenario.wait_until_served(cluster, "gateway-1", release.read("expected")["cluster"]["requests"])


def test_login(release: Release, cluster: ReleaseCluster):
    archive.unpack(release, "login", cluster)
    login = cluster.directory / ".config/mosec/login.json"
    old_address = release.read("expected")["cluster"]["addresses"]["member-1"]
    login.write_text(login.read_text().replace(old_address, cluster.control_plane))
    archive.fill_identity(login.with_name("identity"), cluster.identity("admin", "operator"))
    cluster.start_member()
    cluster.wait_for_members()
    unset = dict.fromkeys(["MOSEC_CONTROL_PLANE", "MOSEC_IDENTITY"])
    assert cluster.json("status", env=unset)["members"][0]["address"] == cluster.control_plane


def test_settings_from_cluster_init_form_one_cluster(release: Release, cluster: ReleaseCluster):
    cluster.members = range(1, 4)
    archive.unpack(release, "settings", cluster)
    old_ports = [address.split(":")[1] for address in release.read("expected")["settings"]["members"]]
    addresses = dict(zip(old_ports, cluster.control_plane.split(","), strict=True))
    for number in cluster.members:
        name, directory = f"member-{number}", cluster.directory / f"control-{number}"
        archive.fill_identity(directory / "identity", cluster.identity("control-plane", name))
        archive.fill_identity(directory / "ca", cluster.directory / "ca")
        settings = directory / "control-plane.env"
        text = re.sub(r"[\d.]+:(\d+)", lambda match: addresses[match[1]], settings.read_text())
        settings.write_text(text.replace("/etc/mosec", str(directory)).replace("/var/lib/mosec", f"{directory}/data"))
        cluster.spawn(name, "sh", "-c", f"set -a; . {settings}; exec mosec-control-plane")
    members = cluster.wait_for_members()["members"]
    found = [(member["id"], member["address"], member["has_ca_key"]) for member in members]
    assert found == [(number, cluster.addresses[f"member-{number}"], number < 3) for number in cluster.members]
