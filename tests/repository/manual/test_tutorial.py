"""Follows the tutorial as a reader does, and compares the output. `pytest -s` prints all of it."""

import re
import shlex
import signal
import textwrap
import time

import pytest
from kit import ROOT, Sandbox, free_port

from docs.tools.pages import find_code

TUTORIAL = ROOT / "docs/tutorial"
PAGES = [TUTORIAL / name for name in re.findall(r"(?m)^\d\. .*\((.+)\)$", (TUTORIAL / "README.md").read_text())]
SERVERS = ("python server.py", "mosectl up")
# A reader repeats these commands until they show the expected state.
REPEATED = re.compile(r"mosectl (status|history)|/mosec/jobs/ID$")
# Includes the download of a model.
START_TIMEOUT = 600


def script_of(page):
    link = re.search(r"\((code/\w+\.py)\)", page.read_text())
    return (TUTORIAL / link[1]).read_text() if link else None


def matches(shown, output):
    """Compares the words. `...` stands for any text. Blanks, IDs, numbers and their units may differ."""

    def words(text):  # On a slow machine, `mosectl bench` marks a p99 with a star.
        text = re.sub(r"\b[\w-]*\d\w*([.,:]\d\w*)*( ?(%|(µs|ms|s|[KMG]iB)\b))?\*?", "0", text)
        return "".join(text.split())

    return re.fullmatch(".*".join(re.escape(words(part)) for part in shown.split("...")), words(output)) is not None


class Reader:
    def __init__(self, sandbox):
        self.sandbox, self.port, self.job = sandbox, free_port(), "ID"
        self.directory = sandbox.directory / "faq"
        self.directory.mkdir()

    def follow(self, page):
        if script := script_of(page):
            (self.directory / "server.py").write_text(script)
        for code in find_code(page.read_text()):
            for step in re.split(r"(?m)^\$ ", code.text)[1:] if code.language == "console" else []:
                self.enter(*step.split("\n", 1))
        for name in self.sandbox.daemons.keys() - {"mosectl up"}:
            self.sandbox.daemons[name].stop(signal.SIGINT)
            self.sandbox.kill(name)

    def enter(self, command, shown):
        """Runs a command. Servers stay in the background."""
        line = command.replace(":8000", f":{self.port}").replace("/ID", f"/{self.job}").replace("curl ", "curl -sS ")
        line += f" --address 127.0.0.1 --port {self.port}" if command.startswith(SERVERS) else ""
        words, daemon, output = shlex.split(line), None, ""
        if command.startswith(SERVERS):
            daemon = self.sandbox.spawn(" ".join(words[:2]), *words, cwd=self.directory)

        def is_as_shown():
            nonlocal output
            output = daemon.output if daemon else self.run(line)
            return matches(shown, output)

        try:
            if daemon or REPEATED.search(command):
                self.sandbox.wait_until(is_as_shown, shown, timeout=START_TIMEOUT if daemon else 120, pause=0.2)
            else:
                assert is_as_shown(), f"{command}\nThe page shows:\n{shown}\nThe output is:\n{output}"
        finally:
            print(f"{time.strftime('%X')} $ {command}\n{output}")
        if job := re.search(r'"id": ?"(.+?)"', output):
            self.job = job[1]

    def run(self, line):
        done = self.sandbox.run("sh", "-c", f"exec 2>&1; exec {line}", cwd=self.directory, status=None)
        assert done.returncode == 0, f"{line}\n{done.stdout}"
        return done.stdout


def test_the_commands_have_the_output_that_the_pages_show():
    assert {*PAGES, TUTORIAL / "README.md"} == set(TUTORIAL.glob("*.md"))
    # The threads of PyTorch would waste a busy processor.
    with Sandbox(ROOT / "target/models-venv/bin", env={"NO_COLOR": 1, "OMP_NUM_THREADS": 1}) as sandbox:
        reader = Reader(sandbox)
        for page in PAGES:
            reader.follow(page)


def test_the_pages_show_each_change_to_the_script():
    before = ""
    for page in PAGES:
        script = script_of(page) or before
        blocks = [code.text for code in find_code(page.read_text()) if code.language == "python"]
        for block in blocks:
            assert block in script or textwrap.indent(block, "    ") in script, f"{page.name} differs from its file"
        known = {line.strip() for line in "".join([before, *blocks]).splitlines()}
        assert {line.strip() for line in script.splitlines()} <= known, f"{page.name} leaves out a change"
        before = script


@pytest.mark.parametrize("output", ["faq revision 12 has failed", "faq revision 12 is serving\nerror", ""])
def test_other_output_does_not_match(output):
    shown = "...\nfaq revision 6 is serving\n"
    assert matches(shown, "packed\nfaq  revision 12 is serving")
    assert not matches(shown, output)
