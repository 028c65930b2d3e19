"""Tests how `mosectl` pins and shows images. No node runs containers, so these tests need no runtime."""

import json
import os
import sys

import pytest
from kit import Cluster
from mock_registry import ENCODED, LOGIN, serve, write_program

pytestmark = pytest.mark.slow

LOCAL_HASH = "1" * 64


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.run("mosectl", "secret", "keygen", "secrets.key")
        cluster.start_member(1, "--secrets-key=secrets.key")
        cluster.start_agent()
        cluster.wait_until_ready()
        yield cluster


@pytest.fixture
def registry(cluster, tmp_path, monkeypatch):
    with serve(tmp_path / "registry") as registry:
        write_program(tmp_path / "registry/docker", "exit 1")
        write_local_images(tmp_path, built=(LOCAL_HASH, []), pulled=(LOCAL_HASH, ["docker.io/library/pulled@a"]))
        env = registry.env | {"PATH": f"{tmp_path}/registry:{os.environ['PATH']}"}
        monkeypatch.setattr(cluster, "env", cluster.env | env)
        yield registry


def write_local_images(tmp_path, **images):
    """`images`: the ID and the digests of each image that the runtime has."""
    outputs = {name: json.dumps([{"Id": id, "RepoDigests": digests}]) for name, (id, digests) in images.items()}
    cases = " ".join(f"{name}) echo '{output}';;" for name, output in outputs.items())
    write_program(tmp_path / "registry/podman", f'case "$4" in {cases} *) exit 1;; esac')


def write(directory, *stages, **keys):
    stages = [{"name": name} | stage for name, stage in zip("ab", stages, strict=False)]
    routes = [{"path": f"/{keys.get('pipeline', 'p')}/{stage['name']}", "stages": [stage["name"]]} for stage in stages]
    directory.mkdir(exist_ok=True)
    (directory / "pipeline.yaml").write_text(json.dumps({"pipeline": "p", "stages": stages, "routes": routes} | keys))
    return directory / "pipeline.yaml"


def plan(cluster, manifest, **options):
    """Returns the report and the messages. The command fails, because no node can run the replicas."""
    done = cluster.run_mosectl("plan", manifest, "--output=json", status=None, **options)
    return json.loads(done.stdout or "{}"), done.stderr


def test_a_name_is_pinned_once_and_a_digest_needs_no_registry(cluster, registry, tmp_path):
    name, digest = f"{registry.address}/app:1", registry.push("app", "1")
    report, messages = plan(cluster, write(tmp_path, {"image": name}, {"image": name}))
    assert [each["image"] for each in report["images"]] == [f"{name}@{digest}"] * 2
    assert messages.count(f"pinned {name} to {digest}\n") == 1
    report, _ = plan(cluster, write(tmp_path, {"image": f"{name}@{digest}"}))
    assert report["images"][0]["image"] == f"{name}@{digest}"
    assert len(registry.requests) == 1


def test_a_private_image_needs_a_login_here_and_a_secret_on_the_nodes(cluster, registry, tmp_path):
    name, digest, registry.challenge = f"{registry.address}/app", registry.push("app"), "Basic"
    manifest = write(tmp_path, {"image": name}, {"image": name, "image_secret": "my-pull"})
    _, messages = plan(cluster, manifest)
    for part in (f"cannot pin {name}", "access denied", "docker login", "MOSEC_SECRET_MY_PULL", "@sha256:"):
        assert part in messages
    _, messages = plan(cluster, manifest, env={"MOSEC_SECRET_MY_PULL": LOGIN})
    assert digest in messages and f"stage a: {name} needs a login" in messages and "stage b: " + name not in messages
    assert LOGIN not in messages and ENCODED not in messages
    _, messages = plan(cluster, manifest, env={"MOSEC_SECRET_MY_PULL": "token"})
    assert "found no colon" in messages and "reaches" not in messages
    manifest = write(tmp_path, {"image": f"{name}:wrong", "image_secret": "my-pull"})
    _, messages = plan(cluster, manifest, env={"MOSEC_SECRET_MY_PULL": LOGIN})
    assert "check the name and the tag" in messages and "docker login" not in messages


def test_a_local_image_is_used_if_it_was_built_here_or_the_default_registry_has_none(cluster, registry, tmp_path):
    manifest = write(tmp_path, {"image": "pulled"})
    for env in ({}, {"https_proxy": f"socks4://{registry.address}"}):
        report, messages = plan(cluster, manifest, env=env)
        assert report["images"][0]["image"] == f"pulled (local image sha256:{LOCAL_HASH})"
        assert "only nodes that have the local image pulled can run it" in messages
    digest = registry.push("library/pulled")
    assert plan(cluster, manifest)[0]["images"][0]["image"] == f"pulled@{digest}"
    registry.push("library/built")
    report, _ = plan(cluster, write(tmp_path, {"image": "built"}))
    assert report["images"][0]["image"] == f"built (local image sha256:{LOCAL_HASH})"
    assert "neither Docker nor Podman has" in plan(cluster, write(tmp_path, {"image": "other"}))[1]


def test_the_registry_decides_whether_an_image_of_containerd_was_built_here(cluster, registry, tmp_path):
    """That store lists a digest for each image, which is also its ID."""
    built, pulled = f"sha256:{LOCAL_HASH}", registry.push("library/pulled")
    registry.manifests[f"/v2/library/pulled/manifests/{pulled}"] = registry.manifests[
        "/v2/library/pulled/manifests/latest"
    ]
    registry.push("library/built")
    write_local_images(tmp_path, built=(built, [f"built@{built}"]), pulled=(pulled, [f"pulled@{pulled}"]))
    report, _ = plan(cluster, write(tmp_path, {"image": "built"}, {"image": "pulled"}))
    assert [each["image"] for each in report["images"]] == [f"built (local image {built})", f"pulled@{pulled}"]


def test_only_stages_without_images_use_the_files_of_the_project(cluster, registry, tmp_path):
    image = {"image": f"app@{registry.push('app')}", "engine": "--gpus all"}
    (tmp_path / "project").mkdir()
    (tmp_path / "project/requirements.txt").write_text("numpy\n")
    manifest = write(tmp_path / "project", image)
    _, messages = plan(cluster, manifest)
    assert "packed" not in messages and "requirements" not in messages and "set `gpus` instead" in messages
    assert cluster.json("deploy", manifest, "--list-files") == {"files": []}
    _, messages = plan(cluster, write(tmp_path / "project", image, requirements="missing.txt", conda=["ffmpeg"]))
    assert "`requirements` has no effect" in messages and "`conda` has no effect" in messages
    _, messages = plan(cluster, write(tmp_path / "project", image, {"engine": "docker run -p {port}:80 app"}))
    assert "packed" in messages and "keep running" in messages


def test_reports_show_the_pin_and_only_a_moved_tag_is_a_change(cluster, registry, tmp_path):
    name, digest = f"{registry.address}/app", registry.push("app")
    cluster.mosectl("secret", "set", "pull", input=LOGIN)
    stage = {"image": name, "image_secret": "pull", "model_files": {"path": "weights"}}
    for checkout in ("one", "two"):
        (tmp_path / checkout / "weights").mkdir(parents=True)
        (tmp_path / checkout / "weights/model.bin").write_text("1")
        (tmp_path / checkout / "notes.txt").write_text(checkout)
        manifest = write(tmp_path / checkout, stage, pipeline="shown")
    cluster.start_mosectl("deploy", tmp_path / "one")
    cluster.wait_until(lambda: cluster.status()["pipelines"], "the revision")
    expected = [{"stage": "a", "image": f"{name}@{digest}", "image_secret": "pull"}]
    assert cluster.status()["pipelines"][0]["images"] == cluster.json("history", "shown")[0]["images"] == expected
    for command in (["status"], ["history", "shown"], ["describe", "pipeline", "shown"]):
        text = cluster.mosectl(*command, status=None)
        assert f"{name}@{digest}" in text and " pull" in text
        assert "MOSEC_IMAGE_SECRET" not in text + cluster.mosectl(*command, "--output=json", status=None)
    assert plan(cluster, manifest)[0]["changed"] is False
    registry.push("app", content="new")
    assert plan(cluster, manifest)[0]["changed"] is True


def test_a_plan_has_the_whole_pin_and_the_keys_of_the_manifest(cluster, registry, tmp_path):
    name, digest = f"{registry.address}/app", registry.push("app")
    cluster.mosectl("secret", "set", "changed-pull", input=LOGIN)
    engine = {"engine": f"{sys.executable} -m http.server {{port}} --bind 127.0.0.1", "health": "/"}
    cluster.deploy(write(tmp_path / "old", engine, pipeline="changed"))
    stage = {"image": name, "image_secret": "changed-pull", "health": "/"}
    changes = plan(cluster, write(tmp_path / "new", stage, pipeline="changed"))[0]["changes"]
    assert {line for line in changes if line.startswith(("+", "~ stages"))} == {
        f'+ stages.a.image: "{name}@{digest}"',
        "+ stages.a.image_secret: changed-pull",
    }


def test_the_manifest_of_a_script_has_the_keys_of_its_image(cluster, tmp_path):
    stage = "server.append_engine(image='app:1', port=80, image_secret='pull')"
    (tmp_path / "server.py").write_text(f"from mosec import Server\nserver = Server()\n{stage}\nserver.run()\n")
    text = cluster.mosectl("manifest", tmp_path, "--name=p")
    assert "image: app:1\n    port: 80\n    image_secret: pull\n" in text and "env:" not in text
