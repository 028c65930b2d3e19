"""Gateways and agents refuse a pipeline whose required features they lack, and serve the others."""

import io

import archive
import builder
import pytest
import scenario
from kit import PROGRAMS, fetch
from release import DATA, Release, releases
from release_cluster import ReleaseCluster

# Numbers of fields in control.proto.
DEPLOYMENTS, SPEC, GUARDED_SPEC, NAME, SOURCE, REQUIRED_FEATURES = 3, 2, 9, 1, 2, 15


def decode(message: bytes):
    """Yields the number and the value of each field of a protobuf message that has only varints and bytes."""
    stream = io.BytesIO(message)

    def varint():
        (byte,) = stream.read(1)
        return byte if byte < 128 else byte - 128 + 128 * varint()

    while stream.tell() < len(message):
        number, has_length = divmod(varint(), 8)
        yield number, stream.read(varint()) if has_length else varint()


def encode(fields) -> bytes:
    def varint(value):
        return bytes([value]) if value < 128 else bytes([128 + value % 128]) + varint(value // 128)

    return b"".join(
        varint(8 * number) + varint(value)
        if isinstance(value, int)
        else varint(8 * number + 2) + varint(len(value)) + value
        for number, value in fields
    )


def require(feature: bytes, topology: bytes):
    """Yields the fields of a topology as a later build sends it, if `log-script` uses one of its features."""
    for number, value in decode(topology):
        if number == DEPLOYMENTS and b"log-script" in value:
            spec = dict(decode(value))[SPEC] + encode([(REQUIRED_FEATURES, feature)])
            empty = encode(field for field in decode(spec) if field[0] in [NAME, SOURCE])
            value = encode(
                [*(field for field in decode(value) if field[0] != SPEC), (SPEC, empty), (GUARDED_SPEC, spec)]
            )
        yield number, value


@pytest.mark.parametrize(
    ("build", "feature", "error"),
    [
        (None, b"later", "requires `later`, which this build"),
        (None, b"args", "requires `args`, which a process of an earlier release has dropped"),
        (str(releases()[-1]), b"later", "requires `later`, which this build"),
        pytest.param("2dce8139", b"later", "a replica of an unknown stage", marks=pytest.mark.long),
    ],
    ids=["unknown", "dropped", "newest release", "2dce8139"],
)
def test_only_the_pipeline_with_the_feature_is_refused(build, feature, error):
    release = Release(DATA / "2dce8139")
    with ReleaseCluster(release.read("names"), programs=builder.install(build) if build else PROGRAMS) as cluster:
        archive.unpack_topology(release, cluster, lambda topology: encode(require(feature, topology)))
        cluster.launch("node-1", "gateway-1")
        scenario.wait_until_served(cluster, "gateway-1", [scenario.request_to("snapshot-script", "snapshot-script 1")])
        cluster.wait("the error of the agent", lambda: error in cluster.daemons["node-1"].output)
        for path, body in [("/log-script", b"{}"), ("/healthz?route=/log-script", None)]:
            status, _, text = fetch(cluster.url + path, body)
            assert (status, error in text.decode()) == ((404, False) if build == "2dce8139" else (503, True)), text
