"""An agent gets model files from a hub with faults, and its workers read them with `huggingface_hub`."""

import contextlib
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import zlib
from pathlib import Path

import psutil
import pytest
from kit import Cluster, call, fetch, fetch_text, is_running, read_metric, wait_until
from kit.files import files_with
from kit.local_hub import Repo, Server

SERVICE = Path(__file__).parent / "service"
MIB = 1 << 20
WEIGHTS = random.Random(1).randbytes(2 * MIB)
FILES = {"README.md": b"text", "model.bin": WEIGHTS, "a b/ü#?%20$(c).json": b"{}", "empty": b""}


class Node:
    """A cluster with one agent."""

    def __init__(self, cluster, root):
        self.cluster, self.root, self.data = cluster, root, root / "data"
        self.has_defaults = False

    def restart(self, *flags, **options):
        self.has_defaults = not flags
        if agent := self.cluster.daemons.pop("agent-1", None):
            agent.kill(grace=15)
        self.agent = self.cluster.start_agent(1, f"--data-dir={self.data}", *flags or ["--isolation=auto"], **options)
        self.cluster.wait_until_ready()

    def manifest(self, name, model_files, **settings):
        stage = {"name": "s", "timeout": "2m", "model_files": model_files} | settings
        stage |= {} if "engine" in stage else {"worker": "server:Reader"}
        route = {"path": f"/{name}"} | ({"strip": f"/{name}"} if "engine" in stage else {})
        path = self.root / f"{name}.yaml"
        path.write_text(json.dumps({"pipeline": name, "source": str(SERVICE), "stages": [stage], "routes": [route]}))
        return path

    def deploy(self, name, model_files, status=0, **settings):
        return self.deploy_in_background(name, model_files, **settings).result(status)

    def deploy_in_background(self, name, model_files, **settings):
        return self.cluster.start_mosectl("deploy", self.manifest(name, model_files, **settings), "--timeout=2m")

    def ask(self, name, **request):
        return wait_until(lambda: call(f"{self.cluster.url}/{name}", request), name, ignore=(AssertionError,))

    def expect(self, name, repo, files, **request):
        """Waits until a pipeline has exactly these files, and returns their directory."""
        sums = {path: zlib.crc32(content) for path, content in files.items()}
        wait_until(lambda: self.ask(name, repo_id=repo.name, **request)["files"] == sums, f"the files {sums}")
        return Path(self.ask(name, repo_id=repo.name, **request)["root"])

    def is_isolated(self):
        return read_metric(self.cluster.agent_url(), "mosec_agent_isolation_enabled")

    def wait_for_half(self, replicas=1):
        wait_until(lambda: json.dumps(self.cluster.status()).count("50% of 2.0 MiB") >= replicas, "progress")

    def downloaders(self):
        found = []
        for child in psutil.Process(self.agent.pid).children():
            with contextlib.suppress(psutil.NoSuchProcess):
                found += [child] * ("-I" in child.cmdline())
        return found

    def delete_all(self):
        for name in {found["name"] for found in self.cluster.status()["pipelines"]}:
            self.cluster.mosectl("delete", name)


@pytest.fixture(scope="module")
def hub():
    with Server() as storage, Server(storage) as hub:
        yield hub


@pytest.fixture(scope="module")
def shared_node(hub, tmp_path_factory):
    root = tmp_path_factory.mktemp("node")
    env = {"HF_ENDPOINT": hub.url, "HOME": root, "no_proxy": "*", "LLAMA_CACHE": root}
    with Cluster(env=env, inherit=False) as cluster:
        cluster.mosectl("secret", "keygen", root / "key")
        cluster.start_member(1, f"--secrets-key={root}/key")
        cluster.start_gateway()
        yield Node(cluster, root)


@pytest.fixture
def node(shared_node):
    if not shared_node.has_defaults:
        shared_node.restart()
    yield shared_node
    shared_node.delete_all()


@pytest.fixture
def repo(hub):
    repo = Repo(f"team/model-{len(hub.repos)}")
    repo.commit(FILES)
    hub.repos[repo.name] = repo
    yield repo
    repo.release.set()


def test_replicas_and_pipelines_share_one_download_and_show_its_progress(node, repo):
    repo.faults = ["hold"]
    engine = f"""sh -c 'exec "$0" -m http.server -b 127.0.0.1 -d "$MOSEC_MODEL_DIR" {{port}}' {sys.executable}"""
    first = node.deploy_in_background("workers", repo.name, replicas=2)
    second = node.deploy_in_background("engine", {"repo": repo.name, "exclude": "a b/"}, engine=engine)
    node.wait_for_half(replicas=3)
    line = f"50% of 2.0 MiB from {repo.name}"
    assert line in node.cluster.mosectl("status")
    wait_until(lambda: line in first.output + second.output, "progress in the output of deploy")
    assert len(node.downloaders()) == 2
    repo.release.set()
    first.result(), second.result()
    node.expect("workers", repo, FILES)
    wait_until(lambda: fetch(f"{node.cluster.url}/engine/").status == 200, "the engine")
    assert fetch(f"{node.cluster.url}/engine/model.bin").body == WEIGHTS
    assert "a b/" not in fetch_text(f"{node.cluster.url}/engine/")
    assert repo.sent == {path: len(content) for path, content in FILES.items()}


@pytest.mark.long
def test_updates_download_only_changes_and_restarts_and_rollbacks_need_no_hub(node, repo):
    old = repo.commit(FILES, "refs/pr/1")
    model = {"repo": repo.name, "revision": "refs/pr/1"}
    node.deploy("updated", model)
    new = repo.commit(changed := FILES | {"README.md": b"new"}, "refs/pr/1")
    for revision in [None, "refs/pr/1", old]:
        assert node.expect("updated", repo, FILES, revision=revision).name == old
    assert old in node.cluster.mosectl("describe", "updated")
    assert new in node.cluster.mosectl("plan", "-f", node.manifest("updated", model))
    node.deploy("updated", model)
    node.expect("updated", repo, changed)
    assert repo.sent["model.bin"] == len(WEIGHTS)

    repo.is_down, repo.requests = True, 0
    weights = node.expect("updated", repo, changed) / "model.bin"
    verified_at = weights.stat().st_ctime_ns
    node.restart()
    node.expect("updated", repo, changed)
    assert weights.stat().st_ctime_ns == verified_at, "a start must not hash the file again"
    node.cluster.mosectl("rollback", "updated")
    node.expect("updated", repo, FILES)
    node.deploy("updated", model | {"revision": new})
    node.expect("updated", repo, changed)
    assert repo.requests == 0


def test_one_start_survives_errors_cuts_and_a_changed_byte(node, repo):
    repo.faults = [429, "cut", "cut", "cut", "change", "cut", "no range"]
    node.cluster.mosectl("deploy", SERVICE / "server.py", "--name=script", "--", repo.name)
    node.expect("inference", repo, {"model.bin": WEIGHTS})
    assert [start / MIB for start in repo.starts] == [0, 1, 1.5, 1.75, 0, 0]
    assert node.cluster.status()["pipelines"][-1]["replicas"][0]["restarts"] == 0


@pytest.mark.long
def test_progress_counts_after_a_wrong_hash(node, repo):
    repo.faults = ["change", 503, "cut", "cut", "cut", "cut"]
    node.deploy("cut", repo.name)
    assert node.cluster.status()["pipelines"][-1]["replicas"][0]["restarts"] == 0


@pytest.mark.long
def test_a_download_continues_after_a_killed_agent_and_a_stalled_connection(node, repo):
    repo.faults = ["hold", "hold"]
    deployment = node.deploy_in_background("killed", repo.name)
    node.wait_for_half()
    (downloader,) = node.downloaders()
    node.agent.kill()
    wait_until(lambda: not is_running(downloader.pid), "the end of the downloader")
    node.restart("--isolation=off", env={"HF_HUB_DOWNLOAD_TIMEOUT": 1})
    deployment.result()
    node.expect("killed", repo, FILES)
    # On a slow machine, further requests for the second half may time out.
    assert not repo.faults and repo.starts.count(0) == 1


@pytest.mark.long
def test_deleting_a_pipeline_ends_its_download_and_another_one_continues_it(node, repo):
    repo.faults = ["hold"]
    node.deploy_in_background("deleted", repo.name)
    node.wait_for_half()
    other = node.deploy_in_background("other", repo.name)
    node.wait_for_half(replicas=2)
    node.cluster.mosectl("delete", "deleted")
    other.result()
    node.expect("other", repo, FILES)
    assert repo.starts == [0, MIB]


def test_the_next_start_repairs_changed_and_deleted_files(node, repo):
    node.deploy("damaged", repo.name)
    root = node.expect("damaged", repo, FILES)
    pid = node.ask("damaged", repo_id=repo.name)["pid"]
    (root / "model.bin").write_bytes(WEIGHTS[:-1] + bytes([WEIGHTS[-1] ^ 1]))
    (root / "README.md").touch()
    # Release 0.2.0 has this mode. Transformers 4 copies it, and then cannot replace its copy.
    (root / "empty").chmod(0o400)
    shutil.rmtree(root / "a b")
    (root.parents[1] / "refs/main").write_text("")
    os.kill(pid, signal.SIGKILL)
    node.expect("damaged", repo, FILES)
    # Without Landlock, the worker has a copy, whose original is intact.
    downloads = 2 if node.is_isolated() else 1
    assert (repo.sent["model.bin"], repo.sent["README.md"]) == (downloads * len(WEIGHTS), len(FILES["README.md"]))
    assert {(root / name).stat().st_mode & 0o777 for name in FILES} == {0o600}


@pytest.mark.parametrize(
    ("settings", "fault", "error"),
    [
        ({"repo": "team/typo"}, "", "status 401: check the name of the repository"),
        ({"revision": "typo"}, "", "status 404: set `revision` to a branch"),
        ({"include": "*.gguf"}, "", "select no file: choose from files such as ['README.md', 'model.bin'"),
        (
            {"include": ["*.json", "modl.bin"]},
            "",
            "lists 'modl.bin', which does not exist: choose from files such as",
        ),
        ({}, 403, "status 403: the hub stores large files there"),
        ({"revision": "outside"}, "", "expected a relative path"),
        ({}, "change", "'model.bin' has the hash"),
        ({}, "extend", "'model.bin' has more than its 2097152 bytes"),
    ],
)
@pytest.mark.long
def test_deploy_reports(node, repo, settings, fault, error):
    repo.commit({"../outside": b"a"}, "outside")
    repo.faults = [fault] * 1000
    assert error in node.deploy("failing", {"repo": repo.name} | settings, status=1)


@pytest.mark.parametrize(
    ("include", "status", "text"),
    [
        ("*.nope", 1, "lists '*.nope', which matches no whole path"),
        ("nope.json", 1, "lists 'nope.json', which does not exist"),
        ("*.json,*.txt", 1, "write a list, such as ['*.json', '*.txt']"),
        ("**/*.json", 0, "misses ['config.json'], because `**/` needs a directory: add '*.json'"),
        (["**/*.json", "config.json"], 0, ""),
        (["*.json", "n" * 150 + "?"], 0, "nn']\n"),
    ],
)
def test_plan_checks_patterns(node, repo, include, status, text):
    repo.commit(dict.fromkeys(["config.json", "pooling/config.json", "n" * 200], b"{}"))
    manifest = node.manifest("planned", {"repo": repo.name, "include": include})
    output = node.cluster.run_mosectl("plan", manifest, status=status).stderr
    assert text in output and ("`include`" in output) == bool(text)


@pytest.mark.long
def test_messages_name_a_variable_that_hides_the_files(node, repo):
    assert "`env` sets HF_HUB_CACHE" in node.deploy("hidden", repo.name, env={"HF_HUB_CACHE": "other"})
    node.ask("hidden", variables=["HF_HUB_CACHE"])
    with pytest.raises(AssertionError, match="500"):
        call(f"{node.cluster.url}/hidden", {"repo_id": repo.name})
    wait_until(lambda: "remove HF_HUB_CACHE from" in node.cluster.mosectl("logs", "hidden"), "the hint")


def test_pinning_reports_a_rate_limit_and_missing_certificates_at_once(node, repo, monkeypatch):
    repo.rate_limit = 280
    assert "status 429: try again in 280 s" in node.deploy("failing", repo.name, status=1)
    assert repo.requests == 1
    monkeypatch.setitem(node.cluster.env, "REQUESTS_CA_BUNDLE", node.root / "missing.pem")
    assert "expected certificates in REQUESTS_CA_BUNDLE" in node.deploy("failing", repo.name, status=1)


def test_libraries_find_all_types_of_repositories_and_stay_offline(node, hub, repo):
    for name in [f"kernels/{repo.name}", f"datasets/{repo.name}", "kernels-community/old"]:
        hub.repos[name] = Repo(name)
        hub.repos[name].commit({"name": name.encode()}, "v4")
    others = [{"repo": name, "revision": "v4"} for name in list(hub.repos)[-3:]]
    output = node.deploy("types", [{"repo": repo.name, "exclude": ["a b", "modl.bin"]}, *others])
    assert output.count("warning: stage s: model_files: `exclude` lists") == 1 and "'modl.bin', which" in output
    node.expect("types", repo, {name: content for name, content in FILES.items() if "/" not in name})
    for kind in ["kernel", "dataset"]:
        node.expect("types", repo, {"name": f"{kind}s/{repo.name}".encode()}, repo_type=kind, revision="v4")
    node.expect("types", Repo("kernels-community/old"), {"name": b"kernels-community/old"}, repo_type="kernel")
    variables = {"LLAMA_OFFLINE": "1", "LLAMA_ARG_OFFLINE": "1", "LLAMA_CACHE": None}
    assert node.ask("types", variables=list(variables)) == variables

    with pytest.raises(AssertionError, match="500"):
        call(f"{node.cluster.url}/types", {"repo_id": repo.name, "local_dir": "copy"})
    wait_until(lambda: "without `local_dir`" in node.cluster.mosectl("logs", "types"), "the hint")
    assert "'modl.bin', which" in node.cluster.mosectl("logs", "types")


@pytest.mark.long
def test_the_log_of_an_engine_that_fails_in_offline_mode_names_model_files(node, repo):
    assert "mosectl logs" in node.deploy(
        "failing", repo.name, engine="false {port}", env={"LLAMA_CACHE": "a"}, status=1
    )
    logs = node.cluster.mosectl("logs", "failing")
    assert "a stage with `model_files` is offline" in logs and "`env` sets LLAMA_CACHE" in logs


def test_a_stage_may_download_other_files_without_changing_the_pinned_ones(node, repo):
    pinned = repo.refs["main"]
    output = node.deploy("online", {"repo": repo.name, "include": "model.bin"}, env={"HF_HUB_OFFLINE": "0"})
    assert "libraries load the newest commit" in output
    repo.commit({"new": b"new"})
    assert node.ask("online", repo_id=repo.name, filename="new") == {"sum": zlib.crc32(b"new")}
    copied = node.ask("online", repo_id=repo.name, filename="model.bin", revision=pinned, local_dir="copy")
    assert copied == {"sum": zlib.crc32(WEIGHTS)} and repo.sent["model.bin"] == len(WEIGHTS)
    root = Path(node.ask("online", variables=["MOSEC_MODEL_DIR"])["MOSEC_MODEL_DIR"])
    assert root.name == pinned
    assert {path.read_text() for path in node.data.glob(f"model-files/views/online-{'?' * 32}/*/refs/main")} == {pinned}


@pytest.mark.long
def test_a_wrong_list_is_forgotten(node, repo):
    repo.listed = {"model.bin": WEIGHTS[::-1]}
    assert "'model.bin' has the hash" in node.deploy("listed", repo.name, status=1)
    repo.listed = {}
    node.deploy("listed", repo.name)
    node.expect("listed", repo, FILES)


def test_only_pipelines_with_a_token_get_gated_files_and_none_can_change_them(node, repo):
    if not node.is_isolated():
        pytest.skip("needs Landlock")
    repo.token = "made-up-token-of-the-team"
    (node.root / "token").write_text(repo.token + "\n")
    node.cluster.mosectl("secret", "set", "hf", "--from-file", node.root / "token")
    # The downloader must ignore the other variables of a stage.
    proxy = {"http_proxy": node.cluster.url, "no_proxy": ""}
    node.deploy("owner", repo.name, env={"HF_TOKEN": {"secret": "hf"}} | proxy)
    file = str(node.expect("owner", repo, FILES) / "model.bin")
    assert [node.ask("owner", file=file, mode=mode)["allowed"] for mode in ("rb", "ab")] == [True, False]

    assert "set HF_TOKEN if it is gated" in node.deploy("stranger", repo.name, status=1)
    node.deploy("stranger", {"repo": repo.name, "include": "README.md"})
    links = [path for path in node.data.glob("model-files/**/*") if path.samefile(file)]
    assert [node.ask("stranger", file=str(path), mode="rb")["allowed"] for path in links] == [False, False]

    node.deploy("colleague", repo.name, env={"HF_TOKEN_PATH": {"secret_file": "hf"}})
    assert repo.sent["model.bin"] == len(WEIGHTS)
    assert not files_with(repo.token.encode(), node.data)


@pytest.mark.long
def test_a_pipeline_keeps_its_gpu_until_the_next_one_has_its_files(node, repo):
    node.restart("--isolation=auto", "--gpu=fake:24GiB")
    first = node.manifest("first", {"repo": repo.name, "include": "README.md"}, gpus=1)
    first.write_text(json.dumps(json.loads(first.read_text()) | {"idle_timeout": "1h"}))
    node.cluster.mosectl("deploy", first)
    repo.token = "hf_for_the_next_pipeline"
    assert "set HF_TOKEN if it is gated" in node.deploy("next", repo.name, status=1, gpus=1)

    (node.root / "token").write_text(repo.token)
    node.cluster.mosectl("secret", "set", "next", "--from-file", node.root / "token")
    repo.faults = ["hold"]
    deployment = node.deploy_in_background(
        "next", repo.name, gpus=1, env={"HUGGING_FACE_HUB_TOKEN": {"secret": "next"}}
    )
    wait_until(lambda: not repo.faults and "model files on node" in deployment.output, "the download")
    node.wait_for_half()
    assert "makes room" not in node.cluster.mosectl("history", "first", "--scaling")
    repo.release.set()
    deployment.result()
    node.expect("next", repo, FILES)
    assert repo.sent["model.bin"] == len(WEIGHTS)


@pytest.mark.long
def test_an_update_in_place_downloads_before_the_outage(node, repo):
    node.restart("--isolation=auto", "--gpu=fake:24GiB")
    node.deploy("only", {"repo": repo.name, "include": "README.md"}, gpus=1)
    repo.faults = ["hold"]
    deployment = node.cluster.start_mosectl("deploy", node.manifest("only", repo.name, gpus=1), "--in-place")
    node.wait_for_half()
    assert fetch(f"{node.cluster.url}/healthz?route=/only").status == 200
    repo.release.set()
    deployment.result()
    node.expect("only", repo, FILES)


@pytest.mark.long
def test_only_unused_files_are_removed_beyond_the_limit(node, repo):
    node.deploy("unused", repo.name)
    node.deploy("used", {"repo": repo.name, "include": "README.md"})
    node.cluster.mosectl("delete", "unused")
    node.restart("--model-cache-mib=0")
    wait_until(
        lambda: read_metric(node.cluster.agent_url(), "mosec_agent_model_cache_bytes") == 4, "only the used file"
    )
    assert [path.read_bytes() for path in node.data.glob("model-files/blobs/*")] == [b"text"]


@pytest.mark.long
def test_a_full_disk_is_reported_unless_unused_files_make_room(node, repo):
    # Has room for the reserve of 64 MiB and one model.
    store = node.data / "model-files"
    launcher = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=67m disk "$0" && exec "$@"', store]
    if subprocess.run([*launcher, "true"]).returncode:
        pytest.skip("needs user namespaces")
    node.restart("--isolation=off", launcher=launcher)
    repo.faults = ["hold"]
    deployment = node.deploy_in_background("first", repo.name)
    node.wait_for_half()
    filler = Path(f"/proc/{node.agent.pid}/root{store}/filler")
    filler.write_bytes(bytes(3 * MIB))
    repo.release.set()
    assert f"the disk of {store} lacks at least" in deployment.result(status=1)
    filler.unlink()
    node.deploy("first", repo.name)

    repo.commit(other := {"other.bin": WEIGHTS[::-1]})
    assert "lacks at least 1.0 MiB: free some space" in node.deploy("second", repo.name, status=1)
    assert repo.sent["other.bin"] == 0
    node.expect("first", repo, FILES)
    node.delete_all()
    wait_until(lambda: not psutil.Process(node.agent.pid).children(), "the end of all workers")
    node.deploy("second", repo.name)
    node.expect("second", repo, other)


@pytest.mark.long
def test_unused_files_of_all_caches_leave_a_fifth_of_the_disk_free(node, repo):
    launcher = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=350m disk "$0" && exec "$@"', node.data]
    if subprocess.run([*launcher, "true"]).returncode:
        pytest.skip("needs user namespaces")
    node.restart("--isolation=off", launcher=launcher)
    disk = Path(f"/proc/{node.agent.pid}/root{node.data}")

    def add_unused(cache):
        (directory := disk / cache / "old").mkdir()
        (directory / "file").write_bytes(WEIGHTS)
        directory.with_suffix(".complete").touch()
        return directory

    def fill_up_to(free_mib):
        with (disk / f"filler-{free_mib}").open("wb") as filler:
            os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(disk).free - free_mib * MIB)

    view = add_unused("model-files/views")
    fill_up_to(71)
    repo.faults = ["hold"]
    deployment = node.deploy_in_background("used", repo.name)
    wait_until(lambda: not repo.faults, "the download")
    assert not view.exists()
    repo.release.set()
    deployment.result()

    (disk / "filler-71").unlink()
    unused = [add_unused(cache) for cache in ["model-files/views", "bundles", "environments", "package-caches"]]
    fill_up_to(30)
    wait_until(lambda: not any(map(Path.exists, unused)), "the removal")
    node.expect("used", repo, FILES)


def test_a_large_file_arrives_in_several_ranges(hub, repo, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[4] / "crates/provision/python")
    from mosec_downloader import transfer
    from mosec_downloader.hub import Hub
    from mosec_downloader.repository import Repository
    from mosec_downloader.snapshot import Snapshot
    from mosec_downloader.source import Model

    # The real limit is 4 GiB.
    monkeypatch.setattr(transfer, "_MAX_RANGE", MIB - 1)
    monkeypatch.setenv("HF_ENDPOINT", hub.url)
    monkeypatch.setenv("no_proxy", "*")
    model = Model(repo.name, commit=repo.refs["main"])
    source = Repository(Hub(uses_login=False, is_interactive=False), model)
    Snapshot(source, tmp_path / "view", tmp_path / "blobs").ensure()
    assert (tmp_path / "view/snapshots" / model.commit / "model.bin").read_bytes() == WEIGHTS
    assert repo.starts == [0, MIB - 1, 2 * MIB - 2]
