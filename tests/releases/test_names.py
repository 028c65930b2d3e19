"""This build accepts every name of every release, and shows only the current ones."""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import command_names
import compare
import grpc_names
import live_names
import pytest
from builder import ROOT
from kit import TIMEOUT, Sandbox, free_address
from release import Release, releases
from release_cluster import ReleaseCluster

# Neither a number nor a list of members, nor a directory that can be created, because `file` is a file.
UNUSABLE = "file/unusable"


@pytest.fixture(scope="module")
def shared() -> Iterator[Sandbox]:
    with ReleaseCluster({}) as cluster:
        for role in ["admin", "agent", "gateway", "control-plane"]:
            cluster.identity(role, role).rename(cluster.directory / role)
        (cluster.directory / "file").touch()
        yield cluster


@pytest.fixture(scope="module")
def pages(shared: Sandbox) -> dict[str, str]:
    return command_names.help_pages(shared)


@pytest.fixture(scope="module")
def cluster(release: Release) -> Iterator[ReleaseCluster]:
    """A cluster of this build, which was set up with the commands, variables and manifest keys of the release."""
    with ReleaseCluster(release.read("names")) as cluster:
        live_names.prepare(cluster)
        yield cluster


def help_page(shared: Sandbox, pages: dict[str, str], command: str) -> str:
    """Returns the help of a command, which may be hidden."""
    return pages.get(command) or shared.run(*command.split(), "--help").stdout


def test_commands_and_flags_are_accepted(release: Release, shared: Sandbox, pages):
    problems = []
    for command, flags in release.read("names")["commands"].items():
        shown = command_names.flags(help_page(shared, pages, command))
        for flag, properties in flags.items():
            if flag in shown:
                is_accepted = shown[flag]["takes_value"] == properties["takes_value"]
            else:
                # The parser knows a hidden flag if it reaches `--help`, or if it complains about the missing value.
                result = shared.run(*command.split(), flag, "--help", status=None)
                is_accepted = (
                    "value is required" in result.stderr if properties["takes_value"] else not result.returncode
                )
            if not is_accepted:
                problems.append(f"{command} {flag}")
    assert not problems


def other_flags(command: str) -> list[str]:
    """Returns the flags with which a command gets far enough to use the value of a hidden variable."""
    host, port = free_address().split(":")
    listen, control_plane = f"--listen={host}:{port}", f"--control-plane={free_address()}"
    flags = {
        "mosec-control-plane": ["--identity=control-plane", "--cluster-id=a", "--data-dir=member", listen],
        "mosec-node-agent": ["--identity=agent", control_plane, listen],
        "mosec-gateway": ["--identity=gateway", control_plane, f"--address={host}", f"--port={port}"],
        "mosectl restore": ["missing.backup", "--identity=admin", "--cluster-id=a", "--data-dir=restored"],
    }
    assert command in flags, f"`{command}` has a hidden variable: add its flags here"
    return flags[command]


def test_variables_have_the_effect_of_their_flags(release: Release, shared: Sandbox, pages):
    for command, flags in release.read("names")["commands"].items():
        shown = [flag.get("variable") for flag in command_names.flags(help_page(shared, pages, command)).values()]
        for flag, properties in flags.items():
            variable = properties.get("variable")
            # The parser writes the help, so it reads the variables that the help shows.
            if not variable or variable in shown:
                continue
            # A daemon that ignores the variable keeps running, until the sandbox ends it and fails the test.
            arguments = [*command.split(), *other_flags(command)]
            by_flag = shared.run(*arguments, f"{flag}={UNUSABLE}", status=None)
            by_variable = shared.run(*arguments, env={variable: UNUSABLE}, timeout=TIMEOUT, status=None)
            for name, result in [(flag, by_flag), (variable, by_variable)]:
                assert UNUSABLE in result.stdout + result.stderr, f"`{command}` ignores {name}: {result.stderr}"
            assert by_variable.returncode == by_flag.returncode != 0, f"{variable} of `{command}`"


def test_manifest_keys_are_accepted(shared: Sandbox):
    keys_of_maps = defaultdict(list)
    for path in sorted({path for release in releases() for path in release.read("names")["manifest"]}):
        parent, _, key = path.rpartition(".")
        keys_of_maps[parent].append(key)
    unknown = set()
    for parent, keys in keys_of_maps.items():
        # A few keys at a time, because a long list of errors may be shortened.
        for start in range(0, len(keys), 6):
            value = dict.fromkeys(["invented", *keys[start : start + 6]])
            for part in reversed(parent.split(".") if parent else []):
                value = {part.removesuffix("[]"): [value] if part.endswith("[]") else value}
            (shared.directory / "keys.yaml").write_text(json.dumps(value))
            flags = ["--file=keys.yaml", "--identity=admin", f"--control-plane={free_address()}"]
            errors = shared.run("mosectl", "plan", *flags, status=None).stderr.replace("[0]", "[]")
            found = set(re.findall(r"(\S+): unknown key", errors))
            # Errors below an old key may use its current name.
            invented = {path for path in found if path.endswith("invented")}
            assert invented, f"the keys of {parent!r} were not checked: {errors}"
            unknown |= found - invented
    assert not unknown


def test_python_names_and_options_of_scripts_are_accepted(release: Release, shared: Sandbox):
    probe = Path(__file__).with_name("python_names.py")
    old = release.read("names")
    new = json.loads(shared.run("python", probe, release.directory / "names.json").stdout)
    problems = [f"{name} is missing" for name in old["python"] if name not in new["python"]]
    problems += [
        f"{name} {problem}"
        for name, parameters in old["python"].items()
        if parameters is not None and name in new["python"]
        for problem in compare.broken_calls(parameters, new["python"][name] or [])
    ]
    for kind in ["script_flags", "script_variables"]:
        problems += [f"{name} has no effect on scripts" for name in old[kind] if name not in new[kind]]
    assert not problems, "\n".join(problems)


def test_grpc_api_is_compatible(release: Release):
    api = grpc_names.parse(path.read_text() for path in (ROOT / grpc_names.PROTO_DIRECTORY).glob("*.proto"))
    assert not list(grpc_names.breaks(release.read("names")["grpc"], api))


def test_json_fields_are_printed(cluster: ReleaseCluster):
    def prints(command: str, old: dict[str, str]) -> bool:
        new = live_names.json_fields(cluster, command)
        problems = [
            f"{path} was {type_}, but is {new.get(path, 'missing')}"
            for path, type_ in old.items()
            if path not in new or type_ not in ["null", new[path]]
        ]
        assert not problems, "\n".join(problems)
        return True

    for command in live_names.json_commands(cluster):
        check = partial(prints, command, cluster.names["json"][command])
        if command in live_names.CHANGES:
            check()
        else:
            # Measured values, such as the memory of a replica, are null until their first report.
            cluster.wait(f"the fields of `{command}`", check)


def test_a_manifest_keeps_its_meaning(cluster: ReleaseCluster):
    assert not list(compare.losses(cluster.names["spec"], live_names.spec(cluster)))


def test_routes_respond(cluster: ReleaseCluster):
    for port, address in live_names.ports(cluster).items():
        routes = cluster.names["routes"][port]
        assert live_names.routes(address, list(routes)) == routes, port


def contains_word(text: str, word: str) -> bool:
    return re.search(rf"(?<![\w-]){re.escape(word)}(?![\w-])", text) is not None


@pytest.fixture(scope="module")
def retired(pages) -> dict[str, set[str]]:
    """The subcommands, flags and variables of each command that the newest release or this build no longer lists."""

    def names_of(commands):
        names = {(command, flag) for command, flags in commands.items() for flag in flags}
        names |= {(command, flag.get("variable")) for command, flags in commands.items() for flag in flags.values()}
        names |= {command.rpartition(" ")[::2] for command in commands}
        return {(command, name) for command, name in names if command and name}

    records = [names_of(release.read("names")["commands"]) for release in releases()]
    current = names_of({command: command_names.flags(page) for command, page in pages.items()})
    found = defaultdict(set)
    for command, name in set.union(*records) - (records[-1] & current):
        if command in pages:
            found[command].add(name)
    return dict(found)


def is_subcommand(name: str) -> bool:
    return not name.startswith(("-", "MOSEC_"))


def test_help_and_man_pages_hide_old_names(shared: Sandbox, pages, retired):
    shared.run("mosectl", "man", "--dir=man")
    manual = {path.stem: path.read_text().replace("\\-", "-") for path in (shared.directory / "man").glob("*.1")}
    assert "mosectl" in manual
    for command, names in retired.items():
        page = command.replace(" ", "-")
        for name in names:
            if is_subcommand(name):
                # The name of a subcommand may be an ordinary word of the text.
                assert f"{command} {name}" not in pages
                assert not re.search(rf"alias(es)?: [^\]]*\b{name}\b", pages[command])
                assert f"{page}-{name}" not in manual
                assert not contains_word(manual.get(page, ""), f"{page}-{name}")
            else:
                assert not contains_word(pages[command], name), f"the help of `{command}` shows {name}"
                assert not contains_word(manual.get(page, ""), name), f"the man page of `{command}` shows {name}"


@pytest.mark.parametrize(
    ("shell", "subcommand", "flag"), [("bash", ",{})", "--{}"), ("zsh", "'{}:", "--{}"), ("fish", '-a "{}"', "-l {}")]
)
def test_completions_hide_old_names(shared: Sandbox, pages, retired, shell, subcommand, flag):
    script = shared.run("mosectl", "completions", shell).stdout
    assert subcommand.format("deploy") in script and contains_word(script, flag.format("data-dir"))
    # One script covers all commands, and another command may still have the name.
    in_use = {command.split()[-1] for command in pages}
    in_use |= {name for command in pages if "mosectl" in command for name in command_names.flags(pages[command])}
    for name in {name for command, names in retired.items() if "mosectl" in command for name in names} - in_use:
        if is_subcommand(name):
            assert subcommand.format(name) not in script, name
        elif name.startswith("--"):
            assert not contains_word(script, flag.format(name[2:])), name


def test_the_schema_hides_old_keys(shared: Sandbox):
    records = [set(release.read("names")["manifest"]) for release in releases()]
    assert not (set.union(*records) - records[-1]) & set(command_names.manifest_keys(shared))
