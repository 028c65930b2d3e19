"""The code in the manual and in the README matches the product, and so does the generated reference."""

import re

import pytest
from check_commands import check_command, command_lines, find_commands
from check_manifests import check_yaml
from check_python import check_python
from kit import ROOT

from docs.tools import reference
from docs.tools.pages import find_code

# Decisions also describe what was rejected.
PAGES = [ROOT / "README.md", *ROOT.glob("docs/*.md"), *set(ROOT.glob("docs/*/*.md")) - set(ROOT.glob("docs/adr/*"))]
CHECKS = {"python": check_python, "py": check_python, "yaml": check_yaml, "yml": check_yaml}
SCRIPT = """
from mosec import Server, Worker
class Model(Worker):
    def forward(self, data): return data
if __name__ == "__main__":
    server = Server()
    server.append_worker(Model, route="/a")
    server.run()
"""


def find_mistakes(page: str) -> list[str]:
    page = re.sub(r"(?s)<!-- generated .*?<!-- end -->", lambda match: "\n" * match[0].count("\n"), page)
    found = []
    for code in find_code(page):
        if code.language in CHECKS and (mistake := CHECKS[code.language](code.text)):
            found.append(f"line {code.line}: {mistake}")
        for words in (words for line in command_lines(code) for words in find_commands(line)):
            if mistake := check_command(words, code.language != "inline" and "..." not in words):
                found.append(f"line {code.line}: {' '.join(words)}: {mistake}")
    return found


@pytest.mark.parametrize("page", sorted(str(page.relative_to(ROOT)) for page in PAGES))
def test_page(page):
    mistakes = find_mistakes((ROOT / page).read_text())
    assert not mistakes, "\n".join([page, *mistakes])


@pytest.mark.parametrize(
    ("language", "code", "right", "wrong"),
    [
        ("python", "print(1)", ")", ""),
        ("python", "from mosec.mixin import RerankMixin", "Rerank", "Rank"),
        ("python", "mosec.Secret('hf')", "'hf'", ""),
        ("python", "server.append_worker(Model, num=2)", "append", "add"),
        ("python", "server.append_worker(Model, num=2)", "num", "workers"),
        ("python", "def forward(self, data, ctx): ctx.cancelled()", "cancelled", "canceled"),
        ("python", "with TestClient(server) as client: client.post('/')", "post", "send"),
        ("python", "class Model(SSEWorker): pass", "SSE", "Stream"),
        ("python", "class Model(Worker): max_batch_cost = 1", "cost", "costs"),
        ("python", SCRIPT, '"/a"', '"/metrics"'),
        ("python", SCRIPT, "Server, Worker", "Server"),
        ("yaml", "pipeline: a\nstages: [{name: a, worker: 'server:A'}]", "pipeline", "pipelin"),
        ("yaml", "pipeline: a\nstages: [{name: a, engine: 'a {port}'}]", "{port}", "80"),
        ("yaml", "rollout: {canary: {weight: 10%}}", "10%", "110%"),
        ("yaml", "env: {A: {secret: a}}", "secret", "secrets"),
        ("yaml", "ingress: {enabled: true}", "enabled", "enable"),
        ("console", "$ mosectl rollout promote a\nmosectl prints this", "promote", "finish"),
        ("console", "$ mosectl deploy a.py \\\n  --timeout 5m | cat", "5m", "soon"),
        ("console", "$ mosectl delete ocr", " ocr", ""),
        ("sh", 'KEY="$(mosectl key create --name a)"', "--name", "--title"),
        ("sh", "sudo mosectl deploy a.py --timeout TIME --check", "--check", "--verify"),
        ("sh", "kubectl exec admin -- mosectl status -o json", "json", "xml"),
        ("inline", "mosec-node-agent --listen", "listen", "bind"),
    ],
)
def test_a_mistake_is_found(language, code, right, wrong):
    page = f"Run `{code}`." if language == "inline" else f"```{language}\n{code}\n```"
    assert find_mistakes(page) == []
    assert len(find_mistakes(page.replace(right, wrong))) == 1


def test_the_reference_is_current():
    for file, text in reference.generate().items():
        assert file.read_text().split("\n") == text.split("\n"), f"{file} is outdated: run `make reference`"
