"""Asks for facts that only the documents contain, with real models and OpenAI's client."""

import contextlib
import json
import runpy
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import openai
import pytest
from kit import ROOT, Cluster, Program, Sandbox, fetch_text, free_address, wait_until
from pypdf import PdfWriter
from pypdf.generic import DictionaryObject, NameObject, StreamObject

HERE = Path(__file__).parent
CLIENT = HERE.parent / "chat/client.py"
ONE_THREAD = {"OMP_NUM_THREADS": "1", "LLAMA_ARG_THREADS": "1"}
CALLEES = ["search", "rerank", "llm"]
QUESTION = "When does the office open?"
FACTS = {
    QUESTION: "7:30",
    "How much does the soup cost?": "17",
    "What is the name of the office dog?": "Biscuit",
    "In which room is the printer?": "212",
}


def write_docx(file, text):
    with zipfile.ZipFile(file, "w") as archive:
        namespace = "http://schemas.openxmlformats.org/wordprocessingml/2006/main"
        body = f"<body><p><r><t>{text}</t></r></p></body>"
        archive.writestr("word/document.xml", f'<document xmlns="{namespace}">{body}</document>')


def write_pdf(file, text):
    """Writes a PDF that opens without a password, but is encrypted against changes."""

    def entries(**values):
        return DictionaryObject({NameObject(f"/{name}"): value for name, value in values.items()})

    writer, content = PdfWriter(), StreamObject()
    content.set_data(f"BT /F 12 Tf 50 800 Td ({text}) Tj ET".encode())
    page = writer.add_blank_page(595, 842)
    font = entries(Subtype=NameObject("/Type1"), BaseFont=NameObject("/Helvetica"))
    page.update(entries(Resources=entries(Font=entries(F=font))))
    page.replace_contents(content)
    writer.encrypt("", "owner", algorithm="AES-128")
    writer.write(file)


@pytest.fixture(scope="module")
def script(tmp_path_factory, require_hub):
    """Returns server.py in a copy of the example, with a model and more documents."""
    require_hub("HuggingFaceTB/SmolLM2-135M-Instruct")
    project = shutil.copytree(HERE, tmp_path_factory.mktemp("project") / "rag", ignore=shutil.ignore_patterns("*.gguf"))
    subprocess.run([sys.executable, HERE.parent / "chat_engine/chat_model.py", project / "model.gguf"], check=True)
    folder = project / "documents/From Zoë (2)"
    folder.mkdir()
    (folder / "MENU.TXT").write_text("The soup in the café costs 17 euros.\r\n", "utf-16")
    write_docx(folder / "Our dog.docx", "The name of the office dog is Biscuit.")
    write_pdf(folder / "printer.pdf", "The printer is in room 212.")
    (folder / "empty.md").touch()
    (folder / ".trash").mkdir()
    for name in (".DS_Store", ".trash/old.pdf", "._printer.pdf", "~$ur dog.docx", "Thumbs.db", "photo.jpg"):
        (folder / name).write_bytes(bytes(range(256)))
    # With more passages than a search returns, a wrong search loses the facts.
    for number in range(40):
        (project / f"documents/{number}.txt").write_text(f"Tree {number} is an oak.")
    yield project / "server.py"
    shutil.rmtree(project)


@pytest.fixture(
    scope="module", params=[pytest.param(mode, marks=pytest.mark.long) for mode in ("standalone", "two isolated nodes")]
)
def url(request, serve, script):
    if request.param == "standalone":
        with serve(script, "standalone", env=ONE_THREAD) as service:
            yield service.url
        return
    with on_two_nodes(script, installs=True) as url:
        yield url


@contextlib.contextmanager
def on_two_nodes(script, installs=False, **env):
    with Cluster(env=ONE_THREAD | env) as cluster:
        cluster.start(agents=0)
        for number in (1, 2):
            home = cluster.directory / f"home-{number}"
            home.mkdir()
            cluster.start_agent(number, "--isolation=required", f"--data-dir={home}/data", env={"HOME": home})
        cluster.wait_until_ready()
        # Keeps the caller apart from its callees, so that each call goes to the other node.
        code = script.read_text().replace("calls=", f"anti_affinity={CALLEES}, calls=")
        if not installs:  # the interpreter of the nodes already has the packages
            code = code.replace('requirements="requirements.txt"', "")
        apart = script.with_name("apart.py")
        apart.write_text(code)
        cluster.deploy(apart, "--name=rag", "--timeout=10m")
        (pipeline,) = cluster.status()["pipelines"]
        assert len({replica["node"] for replica in pipeline["replicas"]}) == 2
        yield cluster.url


def test_example_has_at_most_70_lines():
    assert len((HERE / "server.py").read_text().splitlines()) <= 70


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_text_is_read_as_editors_save_it(tmp_path, encoding):
    text = "Plain words. " * 1000 + "The café’s soup costs 4 €.\r\n"
    (tmp_path / "menu.txt").write_text(text, encoding)
    assert runpy.run_path(str(HERE / "server.py"))["read"](tmp_path / "menu.txt") == text


def test_concurrent_questions_get_streams_with_their_facts(url, client, map_concurrently):
    answers = map_concurrently(lambda question: list(client.ask(url, question, max_tokens=16)), list(FACTS))
    for parts, fact in zip(answers, FACTS.values(), strict=True):
        assert len(parts) > 1 and fact in "".join(parts), ["".join(each) for each in answers]


def test_single_response_has_the_usage_and_the_finish_reason_of_the_engine(url, client):
    messages = [{"role": "user", "content": [{"type": "text", "text": QUESTION}]}]
    response = client.connect(url).chat.completions.create(model="any", messages=messages, max_tokens=2, temperature=0)
    assert (response.choices[0].finish_reason, response.usage.completion_tokens) == ("length", 2)
    assert response.usage.prompt_tokens > 80  # includes the passages


def test_client_gets_errors_of_the_engine(url, client):
    messages = [{"role": "system", "content": "word " * 9000}, {"role": "user", "content": QUESTION}]
    with pytest.raises(openai.BadRequestError) as raised:
        client.connect(url).chat.completions.create(model="any", messages=messages, stream=True)
    assert "context size" in raised.value.body["message"]


# No setting keeps its gRPC port on loopback, and the traces arrive over HTTP.
PHOENIX_WITHOUT_GRPC = """
import contextlib
from phoenix.server import app, main
app.GrpcServer = lambda *args, **kwargs: contextlib.nullcontext()
main.main()
"""


@pytest.fixture
def phoenix():
    """Returns the URL of a real receiver of traces, which contacts no other host."""
    host, port = free_address().split(":")
    with Sandbox() as sandbox:
        settings = {"HOST": host, "PORT": port, "GRPC_PORT": 0, "WORKING_DIR": sandbox.directory}
        settings |= {"ALLOW_EXTERNAL_RESOURCES": False, "TELEMETRY_ENABLED": False, "DISABLE_AGENT_ASSISTANT": True}
        settings["ALLOWED_SANDBOX_PROVIDERS"] = "NONE"
        env = {f"PHOENIX_{name}": value for name, value in settings.items()}
        sandbox.spawn("phoenix", ROOT / "target/phoenix-venv/bin/python", "-c", PHOENIX_WITHOUT_GRPC, "serve", env=env)
        url = f"http://{host}:{port}"
        # Its first start compiles all its modules, which takes minutes on a busy machine.
        sandbox.wait_until(lambda: fetch_text(f"{url}/healthz"), "the start of Phoenix", timeout=600, ignore=(OSError,))
        yield url


@pytest.mark.long
def test_phoenix_shows_one_trace_across_two_nodes(phoenix, script, client):
    root = "POST /v1/chat/completions"
    parents = {"Answer_3 worker": root} | {f"call {name}": root for name in CALLEES}
    parents |= {f"{name} {step}": f"call {name}" for name in CALLEES for step in ("queue", "worker")}

    def complete_trace():
        spans = json.loads(fetch_text(f"{phoenix}/v1/projects/default/spans"))["data"]
        return spans if {span["name"] for span in spans} >= {root, *parents} else None

    with on_two_nodes(script, MOSEC_OTLP_ENDPOINT=phoenix) as url:
        assert FACTS[QUESTION] in "".join(client.ask(url, QUESTION, max_tokens=16))
        spans = wait_until(complete_trace, "all spans")
    assert len({span["context"]["trace_id"] for span in spans}) == 1
    names = {span["context"]["span_id"]: span["name"] for span in spans}
    assert {span["name"]: names.get(span["parent_id"]) for span in spans}.items() >= parents.items()
    nodes = {span["name"]: span["attributes"].get("mosec.node") for span in spans}
    for name in CALLEES:
        assert {nodes[f"call {name}"], nodes[f"{name} worker"]} == {"agent-1", "agent-2"}


@pytest.mark.long
def test_dry_run_answers_the_example(script, tmp_path):
    with Program(tmp_path, script, "--dry-run", env=ONE_THREAD) as program:
        assert QUESTION in program.result()


@pytest.mark.long
def test_preload_does_not_change_results(compare_preload, script, client):
    compare_preload(lambda url: list(client.ask(url, QUESTION, max_tokens=16)), stages=3, script=script, **ONE_THREAD)


@pytest.mark.long
def test_batches_do_not_change_answers(serve, script, check_batches, tmp_path):
    """Has two passages, so that the lists of several requests fit into one batch of the reranker."""
    project = shutil.copytree(script.parent, tmp_path / "rag", ignore=shutil.ignore_patterns("documents"))
    (project / "documents").mkdir()
    (project / "documents/dog.txt").write_text("The name of the office dog is Biscuit.")
    (project / "documents/printer.txt").write_text("The printer is in room 212.")
    # Rounding in the engine can change a later token, and its cache changes the usage.
    options = {"model": "any", "temperature": 0, "max_tokens": 2}
    samples = [options | {"messages": [{"role": "user", "content": question}]} for question in list(FACTS)[2:]]
    with serve(project / "server.py", "standalone", env=ONE_THREAD) as service:
        check_batches(f"{service.url}/v1/chat/completions", samples, "-c4", "--ignore=cached_tokens")
