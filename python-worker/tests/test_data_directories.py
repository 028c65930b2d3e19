"""Tests that a program which cannot use its data directory names this directory."""

from pathlib import Path

from kit import Cluster


def test_member_names_a_data_directory_that_it_cannot_create(tmp_path: Path) -> None:
    data = tmp_path / "file"
    data.touch()
    with Cluster() as cluster:
        identity = cluster.identity("control-plane", "member")
        flags = (f"--identity={identity}", "--cluster-id=test", "--listen=127.0.0.1:0", f"--data-dir={data}")
        assert f"data directory {data}" in cluster.run("mosec-control-plane", *flags, status=1).stderr
