"""`model_files` come from a real S3 server, and from a web server with faults."""

import contextlib
import hashlib
import importlib
import json
import os
import random
import shutil
import sys
import time
from pathlib import Path

import psutil
import pytest
from kit import ROOT, Cluster, Service, call, fetch, read_metric, wait_until
from kit.local_hub import Repo, Server
from s3_store import NODE_KEYS, TEAM_KEYS, Relay, run_store

SERVICE = Path(__file__).parent / "service"
MIB = 1 << 20
# The smallest part that S3 accepts.
PART = random.Random(1).randbytes(5 * MIB)
SECRET_KEYS = {"AWS_ACCESS_KEY_ID": TEAM_KEYS["AWS_ACCESS_KEY_ID"], "AWS_SECRET_ACCESS_KEY": {"secret": "s3"}}


class S3Cluster(Cluster):
    """The agent has credentials of its own, and `mosectl` has those of the team."""

    def start_node(self):
        flags = ["--data-dir=data", "--isolation=auto", "--s3-credentials-for=s3://models/shared"]
        self.start_agent(1, *flags, env=NODE_KEYS | {"HF_TOKEN": "hf_node"})
        self.wait_until_ready()

    def manifest(self, name, model_files, source=SERVICE, **settings):
        stage = {"name": "s", "timeout": "2m", "model_files": model_files} | settings
        stage |= {} if "engine" in stage else {"worker": "sums:Sums"}
        route = {"path": f"/{name}"} | ({"strip": f"/{name}"} if "engine" in stage else {})
        path = self.directory / f"{name}.yaml"
        pipeline = {"pipeline": name, "timeout": "2m", "source": str(source), "stages": [stage], "routes": [route]}
        path.write_text(json.dumps(pipeline))
        return path

    def ask(self, name):
        url = f"{self.url}/{name}"
        return self.wait_until(lambda: call(url, "MOSEC_MODEL_DIR"), name, timeout=300, ignore=(AssertionError,))

    def expect_error(self, manifest, text):
        with self.start_mosectl("deploy", manifest):
            self.wait_until(lambda: text in self.daemons["agent-1"].output, text)
        self.mosectl("delete", manifest.stem)


@pytest.fixture(scope="module")
def shared_store():
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("AWS_CONFIG_FILE", os.devnull)
        patch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
        with run_store() as store:
            for name, value in store.env.items():
                patch.setenv(name, value)
            yield store


@pytest.fixture
def store(shared_store):
    shared_store.relay.reset()
    return shared_store


@contextlib.contextmanager
def run_cluster(store, members=1):
    with S3Cluster(members, env=store.env | TEAM_KEYS, inherit=False) as cluster:
        cluster.mosectl("secret", "keygen", "key")
        for number in cluster.members:
            cluster.start_member(number, "--secrets-key=key")
        cluster.start_gateway()
        cluster.start_node()
        key = TEAM_KEYS["AWS_SECRET_ACCESS_KEY"]
        wait_until(lambda: cluster.run_mosectl("secret", "set", "s3", input=key), "secrets", ignore=(AssertionError,))
        yield cluster


@pytest.fixture(scope="module")
def cluster(shared_store):
    with run_cluster(shared_store) as cluster:
        yield cluster


@pytest.fixture
def web():
    """A file that needs a token, and redirects to a server that refuses tokens."""
    with Server() as storage, Server(storage) as server:
        repo = server.repos["a/b"] = Repo("a/b", token="web-token")
        repo.commit({"my model.bin": PART})
        url = f"{server.url}/a/b/resolve/main/my%20model.bin?signature=hidden"
        yield repo, {"url": url, "sha256": hashlib.sha256(PART).hexdigest()}


@pytest.fixture
def download(store, tmp_path, monkeypatch):
    """Runs the downloader in this process. The function pins an entry once, and returns its files."""
    monkeypatch.syspath_prepend(ROOT / "crates/provision/python")
    main = importlib.import_module("mosec_downloader.main")
    monkeypatch.setattr("mosec_downloader.retries._PAUSES", (0, 0))

    def download(model, owner="a", variables=TEAM_KEYS, reads_all=False):
        request = {"model": model, "owner": owner, "variables": variables, "permission": "nothing", "headroom": 0}
        if "digest" not in model:
            model["digest"] = main._run(request | {"target": None})["pin"]
        view = tmp_path / owner / model["digest"]
        main._run(request | {"target": [view, tmp_path / "blobs"], "reads_all": reads_all})
        root = view / "snapshots" / model["digest"]
        return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}

    return download


@pytest.mark.parametrize("content", [PART, [PART, b"rest"]], ids=["one part", "two parts"])
def test_only_a_damaged_object_needs_the_store_again(store, download, tmp_path, content):
    store.put("damaged/weights", content)
    model = {"url": "s3://models/damaged/"}
    expected = download(model)
    store.relay.reset()
    assert download(model, reads_all=True) == expected and not store.relay.requests
    [path] = tmp_path.rglob("weights")
    found = path.stat()
    path.write_bytes(bytes(found.st_size))
    os.utime(path, ns=(found.st_atime_ns, found.st_mtime_ns))
    assert download(model) != expected
    assert download(model, reads_all=True) == expected


def peak_mib(pid):
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) >> 10


@pytest.mark.long
@pytest.mark.parametrize(("parts", "members"), [(3, 1), pytest.param(205, 3, id="1 GiB")])
def test_weights_survive_an_interruption_an_update_a_rollback_and_a_restore(store, tmp_path, parts, members):
    size, relay, model = parts * len(PART), store.relay, {"url": f"s3://models/life-{parts}/"}
    old = {"weights": store.put(f"life-{parts}/weights", (PART[n:] + PART[:n] for n in range(parts)))}
    old["config"] = store.put(f"life-{parts}/config", b"old")
    source = shutil.copytree(SERVICE, tmp_path / "service")
    with run_cluster(store, members) as cluster:
        metrics = f"http://{cluster.admin_addresses['member-1']}"
        term = read_metric(metrics, "mosec_control_plane_term")
        before = {name: peak_mib(daemon.pid) for name, daemon in cluster.daemons.items()}
        manifest = cluster.manifest("life", model, source, env=SECRET_KEYS)
        relay.hold_at = size * 0.65
        deployment = cluster.start_mosectl("deploy", manifest, "--timeout=5m")
        cluster.wait_until(lambda: relay.sent >= relay.hold_at and "% of" in deployment.output, "progress", timeout=300)
        [downloader] = psutil.Process(cluster.daemons["agent-1"].pid).children()
        # An idle gateway shows the size of the programs themselves.
        growth = {"downloader": peak_mib(downloader.pid), "mosectl": peak_mib(deployment.pid) - before["gateway-1"]}
        blobs = cluster.directory / "data/model-files/blobs"
        wait_until(lambda: max(path.stat().st_size for path in blobs.iterdir()) > relay.sent - MIB / 2, "the disk")
        relay.hold_at = 2 * size
        downloader.kill()

        def is_deployed():
            for child in psutil.Process(cluster.daemons["agent-1"].pid).children():
                if "-Xutf8" in child.cmdline():
                    growth["downloader"] = max(growth["downloader"], peak_mib(child.pid))
            return deployment.process.poll() is not None

        # A child may end at any time.
        cluster.wait_until(is_deployed, "the deployment", timeout=300, ignore=(psutil.Error, OSError, IndexError))
        deployment.result()
        assert cluster.ask("life")["files"] == old and size < relay.sent < size + MIB
        growth |= {name: peak_mib(daemon.pid) - before[name] for name, daemon in cluster.daemons.items()}
        print(f"sent {relay.sent} of {size} bytes; MiB: {growth}")
        assert max(growth.values()) < 100
        assert read_metric(metrics, "mosec_control_plane_term") == term > 0
        cluster.mosectl("backup", "backup")

        relay.reset()
        (source / "new.py").write_text("")
        cluster.deploy(manifest)
        assert b"GET /models/life" not in relay.requests
        new = old | {"config": store.put(f"life-{parts}/config", b"new")}
        cluster.deploy(manifest)
        assert cluster.ask("life")["files"] == new and relay.sent < MIB
        relay.reset()
        cluster.mosectl("rollback", "life")
        assert cluster.ask("life")["files"] == old and not relay.requests

        cluster.stop("agent-1")
        for name in list(cluster.daemons):
            cluster.kill(name)
        shutil.rmtree(cluster.directory / "data")
        cluster.members = range(1, 2)
        flags = ["--cluster-id=test", "--member-id=1", f"--initial-members=1={cluster.control_plane}", "--attempt=1"]
        cluster.mosectl("restore", "backup", "--data-dir=restored", "--new-members", *flags)
        cluster.start_member(1, "--data-dir=restored", "--secrets-key=key")
        cluster.start_gateway()
        cluster.start_node()
        cluster.wait_until(lambda: "changed since they were pinned" in cluster.daemons["agent-1"].output, "the error")
        store.put(f"life-{parts}/config", b"old")
        assert cluster.ask("life")["files"] == old


def test_the_credentials_of_a_node_apply_only_to_allowed_urls_at_its_endpoint(cluster, store):
    node_id, shared = NODE_KEYS["AWS_ACCESS_KEY_ID"].encode(), {"url": "s3://models/shared/"}
    files = {"a": store.put("shared/a", b"shared")}
    cluster.deploy(cluster.manifest("allowed", shared))
    found = cluster.ask("allowed")
    assert found["files"] == files and node_id in store.relay.requests
    assert not {*NODE_KEYS, "HF_HUB_OFFLINE", "HF_HUB_CACHE"} & {*found["variables"]}

    store.relay.reset()
    store.put("shared-not/a", b"private")
    file = cluster.directory / "credentials"
    file.write_text("[default]\n" + "".join(f"{name}={value}\n" for name, value in NODE_KEYS.items()))
    env = {"AWS_SHARED_CREDENTIALS_FILE": str(file)}
    cluster.expect_error(cluster.manifest("other", {"url": "s3://models/shared-not/"}, env=env), "ask the operator")
    with Relay(store.relay.target) as own:
        cluster.expect_error(cluster.manifest("own", shared, env={"AWS_ENDPOINT_URL": own.url}), "its own endpoint")
    assert own.requests and node_id not in own.requests + store.relay.requests


def test_an_engine_gets_a_file_of_a_web_server(cluster, web):
    repo, model = web
    # The first request gives only the size if the disk is so full that the agent first tries to free space.
    repo.faults = ["cut"] * 3
    engine = f"{sys.executable} -m http.server -b 127.0.0.1 -d {{model_dir}} {{port}}"
    cluster.mosectl("secret", "set", "web", input="Bearer web-token")
    cluster.deploy(cluster.manifest("web", model, engine=engine, env={"MODEL_FILES_AUTHORIZATION": {"secret": "web"}}))
    assert fetch(f"{cluster.url}/web/my%20model.bin").body == PART and len(PART) // 2 in repo.starts

    # Neither the cached file nor the node's token for the hub helps another pipeline.
    repo.token = "hf_node"
    cluster.expect_error(cluster.manifest("stranger", model, engine=engine), "status 401")
    assert "signature" not in cluster.daemons["agent-1"].output


def test_a_module_can_read_the_variable_during_the_check(cluster, tmp_path):
    (tmp_path / "weights").mkdir()
    (tmp_path / "weights/config").write_text("{}")
    line = "(Path(os.environ['MOSEC_MODEL_DIR']) / 'config').read_text()"
    (tmp_path / "sums.py").write_text((SERVICE / "sums.py").read_text() + line)
    cluster.mosectl("plan", "--check", "-f", cluster.manifest("checked", {"path": "weights"}, tmp_path))


def test_mosectl_names_the_remedy_for_a_missing_python_and_for_a_directory_as_a_repository(cluster, tmp_path):
    (tmp_path / "weights").mkdir()
    for model, remedy in [({"url": "s3://models/a/"}, "the image of the agents"), ("weights", '{"path": "weights"}')]:
        manifest = cluster.manifest("unpinned", model, tmp_path, engine="serve {port}")
        assert remedy in cluster.run_mosectl("plan", "-f", manifest, env={"MOSEC_PYTHON": "absent"}, status=1).stderr


def test_a_standalone_server_downloads_once(store, web, tmp_path):
    repo, model = web
    repo.token = ""
    files = {"a": store.put("local/a", PART)}
    entries, env = json.dumps([{"url": "s3://models/local"}, model]), TEAM_KEYS | {"XDG_CACHE_HOME": tmp_path}
    for _ in range(2):
        with Service(tmp_path, SERVICE / "sums.py", entries, env=env) as service:
            assert call(f"{service.url}/inference", "MOSEC_MODEL_DIR")["files"] == files
            assert call(f"{service.url}/inference", "MOSEC_MODEL_DIR_2")["files"] == {"my model.bin": model["sha256"]}
        repo.is_down = True
    assert store.relay.sent < len(PART) + MIB


def test_downloader_selects_a_directory_or_one_object(store, download):
    files = {"a b/ü+#?%20$(c).json": b"{}", "empty": b"", "model": b"1", "model-2": b"2"}
    for key, content in [("v1/a b/", b""), ("v10/other", b"3"), *((f"v1/{name}", files[name]) for name in files)]:
        store.put(key, content, "public")
    assert download({"url": "s3://public/v1"}, variables={}) == files
    assert download({"url": "s3://public/v1/model"}) == {"model": b"1"}
    assert download({"url": "s3://public", "exclude": ["v1"]}) == {"v10/other": b"3"}


def test_downloader_ignores_added_objects_and_rejects_changed_ones(store, download, tmp_path):
    store.put("changes/b", b"old")
    written = int(time.time())
    assert download(model := {"url": "s3://models/changes/"}) == {"b": b"old"}
    wait_until(lambda: int(time.time()) > written, "the next time that a listing can show")
    store.put("changes/a", b"added")
    assert download(model, owner="b") == {"b": b"old"}
    store.put("changes/b", b"new")
    # The node has the list, but has to repair the file.
    next(tmp_path.glob("a/*/snapshots/*/b")).write_bytes(b"bad")
    for error in ["'b' has changed since it was pinned", "the newest is 'b'"]:
        with pytest.raises(Exception, match=error):
            download(model)


@pytest.mark.parametrize("parts", [[PART], [PART, PART[:MIB]]], ids=["whole", "parts"])
@pytest.mark.parametrize(("fault", "downloads"), [("cut_at", 1), ("damage_at", 2)])
def test_downloader_repairs_a_transfer(store, download, parts, fault, downloads):
    store.put("repaired", parts if parts[1:] else PART)
    setattr(store.relay, fault, 4 * MIB)
    assert download({"url": "s3://models/repaired"}) == {"repaired": b"".join(parts)}
    assert round(store.relay.sent / sum(map(len, parts))) == downloads


def test_downloader_accepts_parts_of_different_sizes_and_keys_in_a_file(store, download):
    store.put("uneven", parts := [PART + b"longer", PART, PART[:MIB]])
    file = "[team]\r\n" + "".join(f"{name.lower()} = {value}\r\n" for name, value in TEAM_KEYS.items())
    variables = {"AWS_SHARED_CREDENTIALS_FILE": file, "AWS_PROFILE": "team"}
    assert download({"url": "s3://models/uneven"}, variables=variables) == {"uneven": b"".join(parts)}


def test_downloader_gives_no_cached_file_for_its_hash_alone(web, download):
    repo, model = web
    repo.token = ""
    assert download(model) == {"my model.bin": PART}
    repo.commit({"my model.bin": PART[::-1]})
    with pytest.raises(Exception, match=f"not {model['sha256']}: restore the file"):
        download(model, owner="b")


def test_downloader_requests_a_file_once_and_continues_an_earlier_download(web, download):
    repo, model = web
    repo.token = ""
    assert download(model) == download(model) == {"my model.bin": PART} and repo.starts == [0]
    repo.faults = ["cut", 404]
    with pytest.raises(Exception, match="status 404"):
        download(model, owner="b")
    assert download(model, owner="b") == {"my model.bin": PART} and repo.starts[-1] == len(PART) // 2


def test_downloader_forgets_the_size_of_a_wrong_file(web, download):
    repo, model = web
    repo.token, repo.faults = "", ["cut", 404]
    repo.commit({"my model.bin": PART * 3})
    with pytest.raises(Exception, match="status 404"):
        download(model)
    repo.commit({"my model.bin": PART})
    assert download(model) == {"my model.bin": PART}


@pytest.mark.parametrize(
    ("url", "variables", "error"),
    [
        ("s3://models/missing/", {}, "there is no object in s3://models/missing/"),
        ("s3://missing/a", {}, "NoSuchBucket.*check `url`"),
        ("s3://models/shared/../a", {}, "without `.` or `..`"),
        ("s3://models/a", {"AWS_SECRET_ACCESS_KEY": "wrong"}, "403.*check the keys of the stage"),
        ("s3://models/a", {"AWS_SECRET_ACCESS_KEY": ""}, "set AWS_SECRET_ACCESS_KEY too"),
        ("s3://models/a", {"AWS_ENDPOINT_URL": "no URL"}, "AWS_ENDPOINT_URL is https://HOST:PORT"),
    ],
)
def test_downloader_names_the_remedy(download, url, variables, error):
    with pytest.raises(Exception, match=error):
        download({"url": url}, variables=TEAM_KEYS | variables)


def test_downloader_reads_all_pages_and_keeps_files_in_their_directory(download, monkeypatch):
    def list_objects(_client, _operation, ContinuationToken="a", **_parameters):
        entry = {"Key": f"p/{ContinuationToken}", "Size": 1, "ETag": "1", "LastModified": 0}
        return {"Contents": [entry], "IsTruncated": ContinuationToken == "a", "NextContinuationToken": key}

    monkeypatch.setattr("mosec_downloader.s3_client.S3Client.call", list_objects)
    for key in ["../b", "/b", "a/b"]:
        with pytest.raises(Exception, match=f"'({key}|a)' cannot be a file"):
            download({"url": "s3://models/p/"})
