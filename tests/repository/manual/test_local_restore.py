"""Restores `mosectl up` with the commands of the guide."""

import re

from kit import ROOT, Cluster


def test_local_cluster_gets_its_state_back_and_names_a_misplaced_one(tmp_path):
    section = (ROOT / "docs/guides/backup.md").read_text().split("### Restore a local cluster")[1].split("###")[0]
    data, backup = tmp_path / "data", tmp_path / "backup"
    move, restore = re.findall(r"(?m)^\$ (.*)", section.replace("DIR", str(data)).replace("FILE", str(backup)))
    with Cluster() as cluster:
        first = cluster.up("--data-dir", data)
        cluster.mosectl("key", "create", "--name=kept")
        cluster.mosectl("backup", backup)
        first.stop()
        cluster.run("sh", "-c", f"{move} && {restore}")
    with Cluster() as cluster:
        assert "ignoring" not in cluster.up("--data-dir", data).output
        assert "kept" in cluster.mosectl("key", "list")
    with Cluster() as cluster:
        assert "restore the backup to" in cluster.up("--data-dir", data / "state.old").output
