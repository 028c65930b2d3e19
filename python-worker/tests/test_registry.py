"""Tests the program with which `mosectl` asks registries for digests."""

import base64
import importlib
import json
import os

import pytest
from kit import ROOT
from mock_registry import ENCODED, LOGIN, PASSWORD, REFRESH_TOKEN, serve, write_program


@pytest.fixture
def registry(tmp_path, monkeypatch):
    with serve(tmp_path) as registry:
        for name, value in (registry.env | {"XDG_RUNTIME_DIR": str(tmp_path)}).items():
            monkeypatch.setenv(name, value)
        monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
        yield registry


@pytest.fixture
def ask(registry, monkeypatch, capsys):
    """Returns a function whose result is the fields of a success, or the text of a failure."""
    monkeypatch.syspath_prepend(ROOT / "crates/provision/python")

    def ask(host=registry.address, path="team/app"):
        request = {"registry": host, "path": path, "tag": "latest", "variable": "MOSEC_SECRET_PULL"}
        importlib.import_module("mosec_downloader.registry").main(json.dumps(request))
        result = json.loads(capsys.readouterr().out)
        return result.get("done") or result["failed"]["problem"]

    return ask


@pytest.mark.parametrize(("states_digest", "methods"), [(True, ["HEAD"]), (False, ["HEAD", "GET"])])
def test_the_manifest_is_only_read_if_its_digest_is_not_stated(registry, ask, states_digest, methods):
    digest, registry.states_digest = registry.push("team/app"), states_digest
    assert ask() == {"digest": digest, "login": None}
    assert registry.requests == [(method, "/v2/team/app/manifests/latest", "") for method in methods]
    assert "status 404 (manifest unknown)" in ask(path="other")


def test_a_page_is_no_manifest(registry, ask):
    registry.manifests["/v2/team/app/manifests/latest"], registry.states_digest = b"<html>", False
    assert "expected the manifest of an image" in ask()


def test_a_public_image_gets_no_login(registry, ask, monkeypatch):
    monkeypatch.setenv("MOSEC_SECRET_PULL", LOGIN)
    digest, registry.challenge = registry.push("team/app"), "Bearer"
    assert ask() == {"digest": digest, "login": None}
    assert ENCODED not in str(registry.requests)


@pytest.mark.parametrize("challenge", ["Basic", "Bearer"])
def test_the_variable_replaces_the_logins_of_the_host(registry, ask, monkeypatch, tmp_path, challenge):
    digest, registry.challenge, registry.is_private = registry.push("team/app"), challenge, True
    assert ask().startswith("without a login, ")
    (tmp_path / "config.json").write_text(json.dumps({"auths": {registry.address: {"auth": ENCODED}}}))
    monkeypatch.setenv("MOSEC_SECRET_PULL", LOGIN + "\n")
    assert ask() == {"digest": digest, "login": "MOSEC_SECRET_PULL"}
    monkeypatch.setenv("MOSEC_SECRET_PULL", "ann:mistyped")
    problem = ask()
    assert problem.startswith("with the login of MOSEC_SECRET_PULL, ") and problem.endswith("Basic ***)")
    monkeypatch.setenv("MOSEC_SECRET_PULL", "only-a-token")
    assert ask() == "expected USER:PASSWORD in MOSEC_SECRET_PULL, found no colon"


HUB_KEY = "https://index.docker.io/v1/"
WRONG = {"auth": base64.b64encode(b"bob:wrong").decode()}


@pytest.mark.parametrize(
    ("docker", "podman", "origin"),
    [
        ({"auths": {HUB_KEY: {"auth": ENCODED}, "docker.io.test": WRONG}}, {}, "config.json"),
        ({"auths": {HUB_KEY: {"username": "ann", "password": PASSWORD}}}, {}, "config.json"),
        ({"auths": {HUB_KEY: WRONG | {"identitytoken": REFRESH_TOKEN}}}, {}, "config.json"),
        ({"auths": {HUB_KEY: {}}, "credsStore": "good"}, {}, "docker-credential-good"),
        ({"credHelpers": {HUB_KEY: "good"}, "credsStore": "missing"}, {}, "docker-credential-good"),
        ({"auths": {HUB_KEY: {"auth": ENCODED}}, "credsStore": "missing"}, {}, "config.json"),
        ({"auths": {HUB_KEY: WRONG}}, {"docker.io": WRONG, "docker.io/library": {"auth": ENCODED}}, "auth.json"),
        ([], {"docker.io": {"auth": ENCODED}, "docker.io/lib": WRONG}, "auth.json"),
    ],
)
def test_logins_of_docker_and_podman_are_found(registry, ask, tmp_path, docker, podman, origin):
    digest, registry.challenge, registry.is_private = registry.push("library/app"), "Bearer", True
    registry.realm = "https://registry.test/token"
    reply = json.dumps({"Username": "ann", "Secret": PASSWORD})
    write_program(tmp_path / "docker-credential-good", f"[ \"$1 $(cat)\" = 'get {HUB_KEY}' ] && printf %s '{reply}'")
    (tmp_path / "config.json").write_text(json.dumps(docker))
    (tmp_path / "containers").mkdir()
    (tmp_path / "containers/auth.json").write_text(json.dumps({"auths": podman}))
    found = ask("index.docker.io", "app")
    assert found["digest"] == digest and found["login"].endswith(origin)


def test_a_broken_helper_is_named_without_its_output(registry, ask, tmp_path):
    registry.challenge = "Basic"
    write_program(tmp_path / "docker-credential-bad", "echo hunter2; exit 3")
    (tmp_path / "config.json").write_text('{"credsStore": "bad"}')
    assert ask().endswith("; `docker-credential-bad get` has exited with 3")


@pytest.mark.parametrize("is_local", [True, False])
def test_a_login_needs_tls_outside_loopback(registry, ask, monkeypatch, is_local):
    monkeypatch.setenv("MOSEC_SECRET_PULL", LOGIN)
    registry.challenge, registry.is_private = "Bearer", True
    if is_local:
        registry.realm = "http://registry.test/token"
    assert "only registries on loopback may omit TLS" in ask(registry.address if is_local else "registry.test")
    assert "token" not in str(registry.requests)


def test_the_target_of_a_redirect_gets_no_login(registry, ask, monkeypatch, tmp_path):
    monkeypatch.setenv("MOSEC_SECRET_PULL", LOGIN)
    with serve(tmp_path / "mirror") as mirror:
        digest, registry.challenge, registry.redirect = mirror.push("team/app"), "Basic", f"http://{mirror.address}"
        assert ask()["digest"] == digest
        registry.challenge, mirror.challenge = "", "Basic"
        assert "status 401" in ask()
        assert ENCODED not in str(mirror.requests)


def test_an_unknown_certificate_is_refused(ask, monkeypatch):
    monkeypatch.delenv("SSL_CERT_FILE")
    assert "set SSL_CERT_FILE" in ask("registry.test")
