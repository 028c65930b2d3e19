"""Each command and flag that a message in the source names exists, and the command that prints a flag accepts it."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import command_names
import pytest
from builder import ROOT
from kit import Sandbox

SCRIPT = "python server.py"
DAEMONS = ["mosec-control-plane", "mosec-gateway", "mosec-node-agent"]
DEPLOY = ["mosectl deploy", "mosectl plan"]
RESTART = ["mosectl rollout restart", "mosectl secret set"]
# The commands to which a flag may belong if a message names it alone. The longest prefix of the file's path applies.
OWNERS = {
    "control-plane/src": ["mosec-control-plane"],
    "control-plane/src/access/table.rs": ["mosectl"],
    "control-plane/src/api/credentials/tokens.rs": ["mosectl token create", "mosec-control-plane"],
    "control-plane/src/backup": ["mosectl backup", "mosectl restore"],
    "crates/scheduler": ["mosec-control-plane"],
    "crates/scheduler/src/reports/jobs.rs": ["mosec-gateway"],
    "crates": ["mosectl", *DAEMONS, SCRIPT],
    "crates/cli": ["mosectl"],
    "crates/client-tools": ["mosectl"],
    "crates/manifest": ["mosectl"],
    "crates/manifest/src/hints/guesses.rs": [SCRIPT],
    "crates/programs": ["mosectl"],
    "gateway/src": ["mosec-gateway", SCRIPT],
    "mosectl/src": ["mosectl"],
    "mosectl/src/commands/explain": ["mosectl explain", *DAEMONS, SCRIPT],
    "mosectl/src/commands/identity/revoke.rs": ["mosectl revoke"],
    "mosectl/src/deploy": DEPLOY,
    "crates/provision": ["mosec-node-agent"],
    "node-agent/src": ["mosec-node-agent"],
    "python-worker/python": [SCRIPT],
    "python-worker/src": [SCRIPT],
}
# Flags of other commands, and those that several commands print. All listed commands must have them.
SHARED = {
    ("control-plane/src/access", "--pipelines"): ["mosectl token create"],
    ("control-plane/src/api/credentials/rotation", "--force"): ["mosectl ca rotate"],
    ("crates/scheduler/src/state", "--pipelines"): ["mosectl secret set"],
    ("control-plane/src", "--in-place"): DEPLOY + RESTART,
    ("crates/scheduler", "--in-place"): DEPLOY + RESTART,
    ("crates/scheduler/src/planner", "--containers"): ["mosec-node-agent"],
    ("crates/scheduler/src/planner", "--containers-host-network"): ["mosec-node-agent"],
    ("mosectl/src/commands/explain", "--tokens"): ["mosectl key create"],
    ("mosectl/src/commands/health", "--admin"): DAEMONS,
    ("mosectl/src/commands/manifest.rs", "--timeout"): [SCRIPT],
    ("crates/programs/src/commands/up.rs", "--keys"): DEPLOY,
    ("mosectl/src/connect", "--ca-dir"): ["mosec-control-plane"],
    ("mosectl/src/deploy/lost_jobs.rs", "--parallel"): ["mosectl key create"],
    ("mosectl/src/deploy/lost_jobs.rs", "--pipelines"): ["mosectl key create"],
    ("mosectl/src/deploy/lost_jobs.rs", "--rate"): ["mosectl key create"],
    ("crates/manifest/src", "--worker-env"): ["mosec-node-agent"],
    ("python-worker/python/mosec/_options", "--otlp-endpoint"): ["mosec-gateway"],
    ("python-worker/python/mosec/_user_code", "--check"): DEPLOY,
    ("python-worker/python/mosec/_user_code", "--source"): DEPLOY,
}
# Flags of pip and of engines.
FOREIGN = {"--daemon", "--extra-index-url", "--find-links", "--hash", "--index-url", "--pre", "--trusted-host"}
# Flags of the tools for conda, and of Uvicorn.
FOREIGN |= {"--channel", "--explicit", "--file", "--from-history", "--md5", "--platform", "--workers"}
# Flags of kubectl, for which mosectl names its own command.
FOREIGN |= {"--dry-run", "--to-revision"}
# Flags of Streamlit, BentoML, Uvicorn, Gunicorn and Truss, in the manifests for their projects.
OF_STARTERS = {"--server", "--host", "--port", "--do-not-track", "--uds", "--factory", "--bind", "--threads", "--tag"}
# The boundary in the forms of `mosectl batch`.
FOREIGN |= {"--part"}

FLAG = r"(?<![\w-])--[a-z][a-z0-9-]*[a-z0-9]"
COMMAND = re.compile(rf"(`?)(?<![\w/.-])({'|'.join(command_names.PROGRAMS)})((?: (?!-- )[^\s`;,|]+)+)")
RUST_TOKEN = re.compile(r"""//[^\n]*|'(?:\\.|[^\\'])'|r#"(.*?)"#|"((?:\\.|[^\\"])*)\"""", re.DOTALL)

Commands = dict[str, set[str]]


@pytest.fixture(scope="module")
def commands() -> Commands:
    """The flags of each command."""
    with Sandbox() as sandbox:
        found = {
            name: {*command_names.flags(page), *re.findall(rf"\[alias(?:es)?:\s+({FLAG})", page)}
            for name, page in command_names.help_pages(sandbox).items()
        }
        page = sandbox.run("python", str(ROOT / "examples/echo/server.py"), "--help").stdout
    return found | {SCRIPT: set(re.findall(FLAG, page))}


def strings(path: Path) -> Iterator[str]:
    """Yields the string literals of a file, except docstrings and those of tests."""
    if path.suffix == ".py":
        nodes = list(ast.walk(ast.parse(path.read_text())))
        skipped = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.JoinedStr):
                skipped.update(node.values)
                yield "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values)
            elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in skipped:
                yield node.value
    else:
        code = re.split(r"#\[cfg\(test\)\]\n.*mod \w+ \{", path.read_text())[0]
        for raw, text in RUST_TOKEN.findall(code):
            yield raw or re.sub(r"\\\n\s*", "", text).replace("\\n", "\n")


def problems(file: str, text: str, commands: Commands) -> Iterator[str]:
    owners = OWNERS[max(filter(file.startswith, OWNERS), key=len)].copy()
    text = re.sub(r"`gh [^`]*`", "", text)  # the command line of GitHub
    own = re.match(r"(?:mosectl|crates/programs)/src/commands/(\w+)", file)
    if owners == ["mosectl"] and own and f"mosectl {own[1]}" in commands:
        owners = [f"mosectl {own[1]}"]
    for quote, command, rest in COMMAND.findall(text):
        words = rest.split()
        while words and f"{command} {words[0]}" in commands:
            command += f" {words.pop(0)}"
        # `describe` also takes the name of a pipeline.
        is_group = command != "mosectl describe" and any(name.startswith(f"{command} ") for name in commands)
        # Without quotes, the name of a program may be part of a sentence.
        if (quote or " " in command) and is_group and words and re.fullmatch(r"[a-z][a-z-]*", words[0]):
            yield f"`{command}` has no command {words[0]}"
        yield from (f"`{command}` has no {flag}" for flag in re.findall(FLAG, rest) if flag not in commands[command])
        owners.append(command)
    known = {flag for name in commands if name.startswith(tuple(owners)) for flag in commands[name]}
    if file.startswith("mosectl/src/deploy/starter"):
        known |= OF_STARTERS
    for flag in re.findall(FLAG, COMMAND.sub("", text)):
        shared = [names for (prefix, name), names in SHARED.items() if name == flag and file.startswith(prefix)]
        if shared:
            yield from (f"`{name}` has no {flag}" for name in shared[0] if flag not in commands[name])
        elif flag not in known | FOREIGN:
            yield f"none of {owners} has {flag}: name its command, or add it to SHARED"


def test_messages_name_existing_commands_and_flags(commands: Commands) -> None:
    paths = {path.relative_to(ROOT) for prefix in OWNERS for path in (ROOT / prefix).rglob("*")}
    is_product = re.compile(r"(?!.*\b(tests|benches|examples|build)\b).*\.(rs|py)").fullmatch
    files = sorted(filter(is_product, map(str, paths)))
    # A single word is an argument for a program, not a message.
    messages = [(file, text) for file in files for text in strings(ROOT / file) if " " in text]
    assert sum("--" in text for _, text in messages) > 100
    found = [f"{file}: {each}: {text!r:.200}" for file, text in messages for each in problems(file, text, commands)]
    assert not found, "\n".join(found)


@pytest.mark.parametrize("text", ["run `mosectl rollout undo`", "run `mosectl status --force`", "add --in-place"])
def test_wrong_hints_are_found(commands: Commands, text: str) -> None:
    assert list(problems("mosectl/src/commands/scale.rs", text, commands))
