"""Tests configs/systemd and docs/guides/install-hosts.md with a real systemd on each of three hosts.

Needs root, systemd, iproute2, curl, /usr/bin/python3 with venv, `llama-server` of conda-forge on the PATH, and the
wheel of `make wheel-dev`. The tests run in order on one cluster.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
from counting_model import CountingModel, continuation
from kit import ROOT, wait_until
from systemd_hosts import boot, own_cgroup

UNITS = sorted((ROOT / "configs/systemd").glob("*.service"))
ADDRESSES = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
MOSECTL = f"~/mosec-venv/bin/mosectl --control-plane {','.join(f'{a}:7400' for a in ADDRESSES)} --identity prod/admin"
LLAMA = shutil.which("llama-server")


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
def test_units_pass_verification(tmp_path):
    assert len(UNITS) == 3
    for unit in UNITS:
        # The program must exist.
        (tmp_path / unit.stem).symlink_to("/bin/true")
        (tmp_path / unit.name).write_text(unit.read_text().replace("=/opt/mosec/bin/", f"={tmp_path}/"))
    result = subprocess.run(["systemd-analyze", "verify", *tmp_path.glob("*.service")], capture_output=True, text=True)
    # An unknown setting is only a warning.
    assert result.returncode == 0 and "mosec" not in result.stderr, result.stderr


def documented_commands():
    page = (ROOT / "docs/guides/install-hosts.md").read_text()
    section = page.partition("## Start a cluster")[2].partition("\n## ")[0]
    return re.findall(r"^ *\$ (.*)", section.replace("\\\n", ""), re.MULTILINE)


def test_installation_has_at_most_twelve_commands():
    commands = documented_commands()
    assert 0 < len(commands) <= 12
    assert not any(re.search("[;&|]", command) for command in commands)


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """The three hosts by address, and the machine of the user."""
    if os.geteuid() != 0 or not own_cgroup() or not Path("/lib/systemd/systemd").exists():
        pytest.skip("needs root, cgroups and systemd")
    directory = tmp_path_factory.mktemp("hosts")
    shared = [Path(LLAMA).resolve().parents[1]] if LLAMA else []
    with contextlib.ExitStack() as stack:
        user = stack.enter_context(boot(directory / "user", []))
        user.run("ip link add hub type bridge && ip address add 10.0.0.100/24 dev hub && ip link set hub up")
        hosts = {"user": user}
        for number, address in enumerate(ADDRESSES, 1):
            hosts[address] = stack.enter_context(boot(directory / f"host-{number}", shared))
            hosts[address].connect(address, user)
        yield hosts


@pytest.fixture(scope="module")
def first_response(hosts):
    """Runs the commands of the page. The hosts have no SSH server, so this function does the work of scp and ssh."""
    user = hosts["user"]
    shutil.copytree(ROOT / "examples/echo", user.home / "examples/echo")
    for command in documented_commands():
        match shlex.split(command):
            case ["make", "wheel"]:
                shutil.copytree(ROOT / "target/wheel-dev", user.home / "dist")
            case ["scp", "-r", *patterns, target]:
                paths = [path for pattern in patterns for path in user.home.glob(pattern)]
                subprocess.run(["cp", "-r", *paths, hosts[target.removesuffix(":")].home], check=True)
            case ["ssh", "-t", address, remote]:
                hosts[address].run(remote.removeprefix("sudo "))
            case ["curl", *_]:
                # A person needs longer to type this than the gateway needs to learn the route.
                user.wait_for(f"{command} --fail")
                output = user.run(command)
            case [_, "deploy", *_]:
                user.wait_for("curl -f 10.0.0.1:9400/healthz")
                user.run(command)
            case _:
                user.run(command)
    return output


@pytest.fixture
def user(hosts, first_response):
    return hosts["user"]


@pytest.mark.long
def test_documented_commands_lead_to_a_response(first_response, user):
    assert '"hello": 1' in first_response
    for address in ADDRESSES:
        for port in (9400, 9443, 9800):
            user.wait_for(f"curl -fs {address}:{port}/healthz")
            assert "mosec_build_info" in user.run(f"curl -fs {address}:{port}/metrics")


@pytest.mark.long
def test_workers_cannot_read_the_keys_of_other_daemons(hosts, user):
    host = hosts["10.0.0.1"]
    as_agent = "setpriv --reuid=mosec-node-agent --regid=mosec-node-agent --init-groups"
    readable = host.run(f"for key in /etc/mosec/*/*key.pem; do {as_agent} test ! -r $key || echo $key; done")
    assert readable == "/etc/mosec/agent/key.pem"
    assert host.run("find /root -name '*.pem'") == ""


@pytest.mark.long
def test_worker_cannot_read_the_key_or_the_settings_of_its_agent(user):
    shutil.copytree(ROOT / "tests/environments/hosts/isolation/service", user.home / "probe")
    routes = [{"path": "/probe", "stages": ["s"]}]
    manifest = {"pipeline": "probe", "stages": [{"name": "s", "worker": "probe:Probe"}], "routes": routes}
    (user.home / "probe/pipeline.yaml").write_text(json.dumps(manifest))
    user.run(f"{MOSECTL} deploy probe")
    denied = ["/etc/mosec/agent/key.pem", "/etc/mosec/node-agent.env", "/var/lib/mosec-agent/lock"]
    attempts = {path: f"read({path!r})" for path in denied} | {"agent": "read(f'/proc/{os.getppid()}/environ')"}
    body = shlex.quote(json.dumps(attempts | {"home": "create_in(Path.home())"}))
    request = f"curl -fs 10.0.0.1:8000/probe --json {body}"
    user.wait_for(request)
    assert json.loads(user.run(request)) == dict.fromkeys(attempts, "EACCES") | {"home": None}


@pytest.mark.long
def test_running_worker_reads_system_files_that_were_replaced(hosts, user):
    files = ["/etc/ld.so.cache", "/etc/hosts", "/etc/passwd"]
    for address in ADDRESSES:
        hosts[address].run(" && ".join(f"cp -p {file} {file}~ && mv {file}~ {file}" for file in files))
    body = shlex.quote(json.dumps({file: f"read({file!r})" for file in files}))
    assert json.loads(user.run(f"curl -fs 10.0.0.1:8000/probe --json {body}")) == dict.fromkeys(files)


@pytest.mark.long
def test_keys_of_an_earlier_release_move_only_while_the_agent_is_stopped(hosts, user):
    host, link, target = hosts["10.0.0.1"], "/etc/mosec/agent", "/var/lib/mosec-agent-identity"
    stop, install = "systemctl stop mosec-node-agent", "sh control-1/install.sh"
    key = host.run(f"sha256sum {link}/key.pem")
    host.run(f"{stop} && rm {link} && mv {target} {link} && systemctl start mosec-node-agent")
    host.wait_for("journalctl -u mosec-node-agent | grep ld.so.cache")
    host.run(f"{install} && test ! -e {target}")
    host.run(f"{stop} && {install} && {install}")
    assert (host.run(f"readlink {link}"), host.run(f"sha256sum {link}/key.pem")) == (target, key)
    user.wait_for("curl -fs 10.0.0.1:9443/healthz")


@pytest.mark.long
def test_daemons_survive_a_hangup_and_return_after_a_crash(hosts, user):
    host = hosts["10.0.0.2"]
    for unit in UNITS:
        [pid] = host.show(unit.name, "MainPID")
        # If SIGHUP ended the daemon, systemd would count that as a clean exit, and not start it again.
        host.run(f"kill -HUP {pid}; kill -KILL {pid}")
    for unit in UNITS:
        wait_until(
            lambda unit=unit: host.show(unit.name, "NRestarts", "SubState") == ["1", "running"],
            f"{unit.name} runs again",
        )


@pytest.mark.long
def test_another_agent_joins_with_the_example_of_its_settings(hosts, user):
    host = hosts["10.0.0.3"]
    host.run("systemctl stop mosec-node-agent && rm -r /etc/mosec/agent /etc/mosec/node-agent.env /var/lib/mosec-agent")
    token = user.run(f"{MOSECTL} token create --role agent 2>/dev/null")
    directory = shutil.copytree(ROOT / "configs/systemd", host.home / "systemd")
    settings = (directory / "node-agent.env.example").read_text().replace("10.0.0.11", "10.0.0.3")
    (directory / "node-agent.env").write_text(settings.replace("TOKEN=", f"TOKEN={token}").replace("#FLAGS", "FLAGS"))
    host.run("sh systemd/install.sh")
    wait_until(lambda: re.search("host-3 +up .*zone=a", user.run(f"{MOSECTL} node list")), "the node is up")


@pytest.mark.skipif(not LLAMA, reason="needs llama-server")
@pytest.mark.long
def test_stream_of_llama_cpp_finishes_when_its_services_stop(hosts, user):
    host = hosts["10.0.0.3"]
    CountingModel(layers=4, width=384).write_gguf(host.home.parent / "opt/count.gguf")
    stage = {
        "name": "llama",
        "engine": f"{Path(LLAMA).resolve()} --model /opt/count.gguf --threads 1 --ctx-size 1024 --host {{socket}}",
        "node_selector": {"zone": "a"},
    }
    manifest = {
        "pipeline": "chat",
        "timeout": "2m",
        "stages": [stage],
        "routes": [{"path": "/v1", "stages": ["llama"]}],
    }
    (user.home / "chat").mkdir()
    (user.home / "chat/pipeline.yaml").write_text(json.dumps(manifest))
    user.run(f"{MOSECTL} deploy chat")
    body = {"messages": [{"role": "user", "content": "after 1"}], "max_tokens": 300, "stream": True}
    # The gateway of the other host keeps running, so only the agent protects this stream.
    for gateway, units in [("10.0.0.1", "mosec-node-agent"), ("10.0.0.3", "mosec-node-agent mosec-gateway")]:
        host.run("systemctl start mosec-node-agent")
        user.wait_for(f"curl -fs {gateway}:8000/v1/models")
        client = user.start(f"curl -sSN {gateway}:8000/v1/chat/completions --json {shlex.quote(json.dumps(body))}")
        first = client.stdout.readline()
        host.run(f"systemctl stop {units}")
        *events, last = [line.removeprefix("data: ") for line in [first, *client.stdout] if line.strip()]
        assert (client.wait(), last.strip()) == (0, "[DONE]"), f"after {len(events)} events"
        parts = [json.loads(event)["choices"][0]["delta"].get("content") or "" for event in events]
        assert "".join(parts) == continuation(1, 300)
        assert host.show("mosec-node-agent", "Result", "ExecMainStatus") == ["success", "0"]


@pytest.mark.long
def test_removed_member_is_not_started_again(hosts, user):
    user.wait_for(f"{MOSECTL} cluster remove 3")
    state = lambda: hosts["10.0.0.3"].show("mosec-control-plane", "ActiveState", "NRestarts")  # noqa: E731
    wait_until(lambda: state() == ["inactive", "0"], "the member has ended")
