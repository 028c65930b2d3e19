"""A new cluster uses the first stored format for about a second."""

from importlib.metadata import version

from kit import Cluster


def test_a_node_that_joins_at_once_gets_its_build() -> None:
    with Cluster() as cluster:
        cluster.identity("admin", "operator")
        cluster.start_agent()
        cluster.start_member()
        cluster.wait_until_ready()
        build = cluster.wait_until(lambda: cluster.status()["nodes"][0]["build"], "the build of the node")
        assert build == version("mosec-cluster")
