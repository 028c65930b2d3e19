"""Tests the tasks of an operator with the commands of the manual."""

import pytest
from kube import ROOT, TIMEOUT, Namespace, Release, documented_commands, wait_until
from load import without_failed_requests

pytestmark = pytest.mark.long
LAST_REPORT = ("kubectl", "logs", "deploy/mosec-admin", "-c", "secrets", "--tail=1")


def follow(release: Release, heading: str) -> None:
    for command in documented_commands(heading):
        command = command.replace("configs/helm", str(ROOT / "configs/helm"))
        release.namespace.shell(command, cwd=release.namespace.directory)


def uninstall(release: Release) -> None:
    release.namespace.run("helm", "uninstall", release.name)
    wait_until(lambda: not release.pods(), "all pods have stopped")


def test_revoked_token_is_replaced(release: Release) -> None:
    old = release.secret("tokens")
    [token] = [token for token in release.report("token", "list") if token["role"] == "agent"]
    release.admin("mosectl", "token", "revoke", token["id"])
    wait_until(lambda: release.secret("tokens")["agent"] != old["agent"], "the token is replaced")
    assert release.secret("tokens")["gateway"] == old["gateway"]
    release.namespace.run("kubectl", "rollout", "restart", "deploy/mosec-agent")
    release.wait_until_settled()


def test_rejected_token_is_kept_for_the_next_attempt(release: Release) -> None:
    namespace, before = release.namespace, release.report("token", "list")
    namespace.run("kubectl", "patch", "secret", "mosec-tokens", "-p", '{"immutable": true}')
    [token] = [token for token in before if (token["role"], token["state"]) == ("agent", "open")]
    release.admin("mosectl", "token", "revoke", token["id"])
    wait_until(lambda: "immutable" in namespace.run(*LAST_REPORT), "the rejection is reported")
    namespace.run("kubectl", "delete", "secret", "mosec-tokens")
    wait_until(lambda: "are valid" in namespace.run(*LAST_REPORT), "the tokens are stored")
    assert len(release.report("token", "list")) == len(before) + 2


def test_replacement_of_an_evicted_agent_takes_its_replicas(release: Release) -> None:
    (release.namespace.directory / "changes.yaml").write_text("agent: {delaySeconds: 30}")
    follow(release, "Values")
    release.wait_until_settled()
    release.deploy_echo()

    def replicas() -> list[int]:
        return [node["replicas"] for node in release.report("node", "list")]

    wait_until(lambda: replicas() == [1, 1], "each agent has a replica")
    release.namespace.run("kubectl", "delete", "pod", min(release.pods("agent")))
    release.wait_until_settled()
    assert replicas() == [1, 1]
    release.helm("upgrade")
    release.wait_until_settled()


def test_member_replaces_its_volume(release: Release, measurements: list[str]) -> None:
    old = release.namespace.get("pvc", "data-mosec-control-2")["metadata"]["uid"]
    with without_failed_requests(release, "echo, new volume of a member", measurements):
        follow(release, "Replace a volume")
        release.wait_until_settled()
    assert release.namespace.get("pvc", "data-mosec-control-2")["metadata"]["uid"] != old


def test_certificate_authority_is_replaced(release: Release, measurements: list[str]) -> None:
    old = release.secret("keys")
    with without_failed_requests(release, "echo, new CA and restart of all pods", measurements):
        follow(release, "Replace the certificate authority")
        release.namespace.run("kubectl", "rollout", "restart", "deploy,sts")
        release.wait_until_settled()
    new = release.secret("keys")
    assert new["ca.pem"] != old["ca.pem"] and new["secrets.key"] == old["secrets.key"]


def test_backup_is_restored(release: Release) -> None:
    follow(release, "Back up")
    release.admin("mosectl", "secret", "set", "later", stdin="value")
    follow(release, "Restore")
    release.wait_until_settled()
    assert release.report("secret", "list") == []
    assert release.echoes()


def test_reinstallation_keeps_pipelines_and_secrets(release: Release) -> None:
    release.admin("mosectl", "secret", "set", "kept", stdin="value")
    keys, secrets = release.secret("keys"), release.report("secret", "list")
    uninstall(release)
    release.helm("install")
    wait_until(release.echoes, "the pipeline serves again")
    assert (release.secret("keys"), release.report("secret", "list")) == (keys, secrets)


def test_lost_keys_are_not_replaced_silently(release: Release) -> None:
    namespace = release.namespace
    copy = namespace.get("secret", "mosec-keys")["data"]
    namespace.run("kubectl", "delete", "secret", "mosec-keys")
    wait_until(lambda: "restore it from your copy" in namespace.run(*LAST_REPORT), "the loss is reported")
    namespace.create({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "mosec-keys"}, "data": copy})
    wait_until(lambda: "are valid" in namespace.run(*LAST_REPORT), "the copy is accepted")


def test_reinstallation_without_volumes_gets_new_tokens(release: Release) -> None:
    uninstall(release)
    release.namespace.run("kubectl", "delete", "pvc", "-l", "app.kubernetes.io/instance=mosec")
    release.helm("install")
    release.wait_until_settled()
    release.deploy_echo()
    assert release.echoes()


@pytest.mark.parametrize(
    ("name", "members"), [("1.release-with-the-longest-name-that-helm-accepts-xyz", 1), ("five", 5)]
)
def test_rendered_chart_runs_beside_another_release(release: Release, name: str, members: int) -> None:
    namespace: Namespace = release.namespace
    other = Release(namespace, name)
    values = ("--set", f"controlPlane.members={members},gateway.replicas=1,agent.replicas=1")
    namespace.run("kubectl", "apply", "-f", "-", stdin=other.helm("template", *values))
    [stateful_set] = namespace.get("sts", "-l", f"app.kubernetes.io/instance={name}")["items"]
    other.prefix = stateful_set["metadata"]["name"].removesuffix("-control")
    other.wait_until_settled()
    other.deploy_echo()
    assert other.echoes() and len(other.pods("control-plane")) == members
    before = (other.secret("keys"), other.secret("tokens"), other.pod_ids())
    assert before[0] != release.secret("keys")

    namespace.run("kubectl", "apply", "-f", "-", stdin=other.helm("template", *values))
    other.wait_until_settled()
    assert (other.secret("keys"), other.secret("tokens"), other.pod_ids()) == before
    namespace.run("kubectl", "delete", f"--timeout={TIMEOUT}s", "-f", "-", stdin=other.helm("template", *values))
    wait_until(lambda: not other.pods(), "all pods have stopped")
    release.wait_until_settled()
