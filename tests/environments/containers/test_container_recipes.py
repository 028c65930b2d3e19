"""The recipes with images in docs/guides/existing-services.md work with the real servers of their projects."""

import functools
import io
import json
import shutil
from pathlib import Path

import numpy
import pytest
import yaml
from containers.nodes import Nodes
from containers.python_images import build, environment
from kit import ROOT, Load, fetch, fetch_text

from docs.tools.pages import find_code

pytestmark = pytest.mark.long

APPS = Path(__file__).parent / "recipes"
JSON = {"content-type": "application/json"}


@pytest.fixture
def cluster(docker):
    with Nodes(docker) as cluster:
        cluster.start(agents=2, gateways=2)
        yield cluster


def deploy(cluster, heading, registry="localhost", **settings):
    """Deploys the manifest of a section. Most images stay local, because pushing and pulling them takes minutes."""
    page = (ROOT / "docs/guides/existing-services.md").read_text()
    text = next(code.text for code in find_code(page.split(f"\n## {heading}\n")[1]) if code.language == "yaml")
    manifest = yaml.safe_load(text.replace("registry.example.com", registry))
    manifest["stages"][0] |= settings
    cluster.deploy(manifest)


def post(url, data, **headers):
    return json.loads(fetch_text(url, json.dumps(data).encode(), JSON | headers))


def test_a_docker_space_has_the_root_of_its_host(cluster, docker):
    # Any Python will do, and Cog's is the smallest.
    command = 'CMD ["python", "-m", "http.server", "7860"]'
    build(docker, "localhost/space", "cog", {"/app": APPS / "space"}, ["WORKDIR /app", "USER 1000", command])
    deploy(cluster, "An image")
    for url in cluster.urls * 2:
        assert fetch_text(url, headers={"host": "space.example.com"}) == "<p>A Space</p>\n"
        assert fetch(f"{url}/index.html").status == 404


def push_cog(docker, version):
    variables = f"ENV COG_PREDICT_TYPE_STUB=predict.py:Runner VERSION={version}"
    command = 'CMD ["python", "-m", "cog.server.http"]'
    image = f"{docker.registry.address}/cog"
    build(docker, image, "cog", {"/src": APPS / "cog"}, ["WORKDIR /src", "EXPOSE 5000", variables, command])
    docker.command("push", image)
    docker.command("rmi", image)


def test_three_images_at_their_own_hosts_lose_no_request(cluster, docker):
    """Each has an update after its tag has moved, a rollback and a drain."""
    cog = "health: /health-check, health_contains: READY, max_concurrency: 1, busy_status: 409"
    settings = {"cog": cog, "shop": "", "blog": ""}

    def release(version):
        push_cog(docker, version)
        for name, more in settings.items():
            if name != "cog":
                docker.registry.push(f"{name}:latest", f"{name} {version}")
            (file := cluster.directory / f"{name}.yaml").write_text(
                f"pipeline: {name}\n"
                "stages:\n"
                f"  - {{name: app, image: '{docker.registry.address}/{name}', image_secret: registry, replicas: 2,\n"
                f"     {more}}}\n"
                f"routes: [{{host: {name}.test, path: /}}]\n"
            )
            cluster.deploy(file)

    def version(name, gateway):
        if name == "cog":
            url = f"{cluster.urls[gateway]}/predictions"
            return post(url, {"input": {"text": "a"}}, host="cog.test")["output"][1]
        return cluster.version(name, gateway).removeprefix(f"{name} ")

    targets = [(name, gateway) for name in settings for gateway in (0, 1)]
    release("old")
    with Load(*(lambda each=each: version(*each) in ("old", "new") for each in targets)) as load:
        release("new")
        assert {version(*each) for each in targets} == {"new"}
        for name in settings:
            cluster.mosectl("rollback", name)
        assert {version(*each) for each in targets} == {"old"}
        cluster.mosectl("node", "drain", "agent-1")
        assert [each["node"] for name in settings for each in cluster.replicas(name)] == ["agent-2"] * 6
        cluster.wait_for_containers(6)
        load.wait_for_responses(10)
    print(f"requests: {sum(load.counts)}")


def test_cog_loses_no_request_in_an_update(cluster, docker):
    def release(version):
        push_cog(docker, version)
        deploy(cluster, "Cog", docker.registry.address, image_secret="registry")

    containers = {"old": set(), "new": set()}

    def predict(url, text):
        result, version, container = post(f"{url}/predictions", {"input": {"text": text}})["output"]
        containers[version].add(container)
        return result == text.upper()

    release("old")
    # There are more clients than replicas, so a replica gets its next request as soon as it has responded.
    with Load(*(functools.partial(predict, url, text) for url in cluster.urls for text in "abc"), pause=0) as load:
        load.wait_for_responses(50)
        release("new")
        load.wait_until(lambda: len(containers["new"]) == 2, "responses of both new replicas")
        cluster.wait_for_containers(2)
        load.wait_for_responses(50)
    assert len(containers["old"]) == 2

    running = docker.ids()
    for path in ("/shutdown", "/predictions/../shutdown", "/predictions/%2e%2e/shutdown"):
        assert fetch(cluster.url + path, b"").status in (400, 404), path
    accepted = fetch(f"{cluster.url}/predictions", b'{"input": {"text": "a"}}', JSON | {"prefer": "respond-async"})
    job = f"{cluster.urls[1]}/mosec/jobs/{json.loads(accepted.body)['id']}"
    cluster.wait_until(lambda: json.loads(fetch_text(job))["status"] not in ("queued", "running"), "the job's end")
    assert json.loads(fetch_text(f"{job}/result"))["output"][0] == "A"
    assert docker.ids() == running


def test_sagemaker_takes_and_returns_csv_and_numpy(cluster, docker):
    java = shutil.which("java")
    assert java, "SageMaker's server needs Java: install default-jre-headless"
    java_home = Path(java).resolve().parents[1]
    files = {
        **{str(java_home / part): java_home / part for part in ("bin", "conf", "lib")},
        "/usr/bin/serve": APPS / "sagemaker/serve",
        "/opt/ml/model/code/inference.py": APPS / "sagemaker/inference.py",
    }
    variables = f"ENV JAVA_HOME={java_home} SAGEMAKER_MODEL_SERVER_WORKERS=1 AWS_EC2_METADATA_DISABLED=true"
    build(docker, "localhost/sagemaker", "sagemaker", files, [variables])
    deploy(cluster, "SageMaker")
    array = io.BytesIO()
    numpy.save(array, [[1, 2], [3, 4]])
    for url in cluster.urls:
        for kind, body in {"text/csv": b"1,2\n3,4\n", "application/x-npy": array.getvalue()}.items():
            headers = {"content-type": kind, "accept": "text/csv"}
            assert fetch_text(f"{url}/invocations", body, headers).split() == ["3", "7"]
            response = fetch(f"{url}/invocations", body, headers | {"accept": "application/x-npy"})
            assert response.headers["content-type"] == "application/x-npy"
            assert numpy.load(io.BytesIO(response.body)).tolist() == [3, 7]
        # The server manages its models on the same port.
        assert fetch(f"{url}/models").status == 404


def test_kserve_serves_both_protocols(cluster, docker):
    build(docker, "localhost/kserve", "kserve", {"/app": APPS / "kserve"}, ['ENTRYPOINT ["python", "/app/model.py"]'])
    deploy(cluster, "KServe")
    assert fetch(f"{cluster.url}/v2/repository/models/model/unload", b"").status == 404
    tensor = {"name": "numbers", "shape": [2], "datatype": "INT32", "data": [1, 2]}
    for url in cluster.urls * 2:
        assert post(f"{url}/v1/models/model:predict", {"instances": [1, 2]}) == {"predictions": [2, 4]}
        assert post(f"{url}/v2/models/model/infer", {"inputs": [tensor]})["outputs"][0]["data"] == [2, 4]


def test_truss_serves_once_its_model_has_loaded(cluster, docker):
    project, context = shutil.copytree(APPS / "truss", cluster.directory / "truss"), cluster.directory / "context"
    truss = environment("truss") / "bin/truss"
    cluster.run(truss, "image", "build-context", context, project, env={"TRUSS_NO_UPDATE_CHECK": 1})
    # The generated Dockerfile needs a base image, so this repeats its last steps.
    instructions = ["WORKDIR /app", 'ENV INFERENCE_SERVER_PORT="8080"', 'ENTRYPOINT ["python3", "/app/main.py"]']
    assert all(line in (context / "Dockerfile").read_text() for line in instructions[1:])
    files = {"/app": context / "server", "/app/model": context / "model", "/app/config.yaml": context / "config.yaml"}
    build(docker, "localhost/truss", "truss", files, instructions)
    deploy(cluster, "Truss")
    host = {"host": "truss.example.com"}
    for url in cluster.urls * 2:
        assert post(f"{url}/v1/models/model:predict", {"text": "a"}, **host) == {"text": "A"}
    assert fetch(f"{cluster.url}/hot-reload", b"", host).status == 404
