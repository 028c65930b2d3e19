"""Uses each kind of route, with an API key and behind the path prefix of a proxy."""

import json
import os
import shutil
import subprocess
import sys
import wave
from pathlib import Path

import msgpack
import pytest
from kit import ROOT, TIMEOUT, Cluster, Process, Service, fetch, fetch_text, free_address
from kit.browser import Keys
from PIL import Image
from playground_steps import PLAYGROUND, ask, attach, play, result, send

KEY = "0123456789abcdef" * 4
AWKWARD = """@it's "$HOME" `echo x` \\n !! %s &a=[1];type=b é🙂"""
MARKUP = '<svg xmlns="http://www.w3.org/2000/svg" id="markup"><script>document.title = "ran"</script></svg>'
SEED = 2**63 + 1
CHAT = "/v1/chat/completions"


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    script = Path(__file__).parent / "playground_service/server.py"
    with Service(tmp_path_factory.mktemp("service"), script, env={"MOSEC_KEYS": KEY}) as service:
        yield service


@pytest.fixture(scope="module")
def proxied(service, tmp_path_factory):
    """Returns the URL of the service behind nginx."""
    if not (nginx := shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")):
        pytest.skip("nginx is not installed")
    directory, address = tmp_path_factory.mktemp("nginx"), free_address()
    paths = "".join(f"{name}_temp_path {name};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    location = f"location /team/a/ {{ proxy_pass {service.url}/; proxy_http_version 1.1; proxy_buffering off; }}"
    http = f"http {{ access_log off; {paths} server {{ listen {address}; {location} }} }}"
    (directory / "nginx.conf").write_text(f"daemon off; master_process off; pid pid; events {{}} {http}")
    with Process([nginx, "-p", directory, "-c", "nginx.conf", "-e", "stderr"], directory / "log") as proxy:
        proxy.wait_until(lambda: fetch(address), "nginx listens", ignore=(OSError,))
        yield f"http://{address}/team/a"


@pytest.fixture
def visit(page, proxied):
    def visit(route):
        page.open(f"{proxied}/openapi/playground#{route}")
        page.fill("API key", KEY)
        if route in ("/raw", CHAT):
            page.field("Model")

    return visit


@pytest.fixture
def run_code(page, tmp_path):
    """Runs the code that the page shows, and returns the file that it writes, or else its output."""

    def run(language):
        page.click(language)
        code = page.find(".code pre").get_property("textContent")
        assert KEY not in code
        env = {"API_KEY": KEY, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        command = ["sh" if language == "curl" else sys.executable, "-c", code]
        output = subprocess.check_output(command, cwd=tmp_path, env=env, timeout=TIMEOUT)
        for file in tmp_path.glob("result.*"):
            output = file.read_bytes()
            file.unlink()
        return output

    return run


@pytest.fixture
def picture(tmp_path):
    path = tmp_path / """it's "a";b,$c é.png"""
    Image.new("RGB", (31, 17), "teal").save(path)
    return path


def assert_shows_picture(page):
    assert (
        page.run("return arguments[0].decode().then(() => arguments[0].naturalWidth)", page.find("[alt^=Result]")) == 31
    )


def test_a_start_logs_the_address(service):
    assert service.wait_for_log("try it in the playground")[0]["url"] == service.url + PLAYGROUND


def test_typed_form(page, visit, run_code, tmp_path):
    visit("/typed")
    page.fill("item", f"{AWKWARD}\nline 2")
    page.fill("seed", str(SEED))
    page.find("details p", "address.next: object")
    page.click("4 optional fields")
    page.field("gift").send_keys("false")
    page.fill("notes", "a\nb")
    page.field("notes").send_keys(Keys.CONTROL, Keys.ENTER)
    expected = {"item": f"{AWKWARD}\nline 2", "seed": SEED, "address": {"city": "", "next": None}}
    expected |= {"size": "small", "gift": False, "notes": ["a", "b"], "photo": None}
    page.find("[data-state=complete]")
    assert json.loads(result(page)) == json.loads(run_code("curl")) == json.loads(run_code("Python")) == expected
    page.find(".bars tr:has(i.worker)", "Typed")
    page.assert_accessible()

    (tmp_path / "photo").write_bytes(b"\xff\0\1")
    attach(page, "photo", tmp_path / "photo")
    page.click("JSON")
    send(page)
    expected["photo"] = "/wAB"
    assert json.loads(result(page)) == json.loads(run_code("curl")) == json.loads(run_code("Python")) == expected


def test_errors_name_their_cause(page, visit, service):
    visit("/typed")
    page.fill("seed", "many")
    page.click("Send")
    page.find("[role=alert]", "seed: expected a number")
    page.fill("seed", "-1")
    send(page, 422)
    page.find("[role=alert]", "$.seed")
    page.fill("seed", "1")
    page.fill("item", "fail")
    send(page, 500)
    service.wait_until(lambda: page.find("[role=alert] code").text in service.output, "the log has the request id")
    assert KEY not in page.run("return JSON.stringify([localStorage, sessionStorage, document.cookie, location])")
    page.fill("API key", "wrong")
    send(page, 401)
    page.find("[role=alert]", "Enter a valid API key")
    page.resize(360, 700)
    page.assert_accessible()


def test_uploads(page, visit, run_code, picture):
    visit("/uploads")
    page.fill("note", f"{AWKWARD}\nline 2")
    attach(page, "files", picture)
    attach(page, "files", picture)
    send(page)
    expected = [f"{AWKWARD}\nline 2", *[picture.read_bytes().hex()] * 2]
    assert json.loads(result(page)) == json.loads(run_code("curl")) == json.loads(run_code("Python")) == expected


def test_raw_bodies_and_media(page, visit, run_code, picture, tmp_path):
    visit("/raw")
    dragged = {"x": 5, "y": 400, "data": {"items": [], "files": [str(picture)], "dragOperationsMask": 1}}
    for step in ("dragEnter", "dragOver", "drop"):
        page.driver.execute_cdp_cmd("Input.dispatchDragEvent", dragged | {"type": step})
    page.find("figcaption", picture.name)
    send(page)
    assert_shows_picture(page)
    assert run_code("curl") == run_code("Python") == picture.read_bytes()
    with wave.open(str(tmp_path / "sound.wav"), "wb") as sound:
        sound.setparams((1, 2, 8000, 0, "NONE", ""))
        sound.writeframes(bytes(32_000))
    attach(page, "File", tmp_path / "sound.wav")
    send(page)
    assert play(page) == 2
    page.assert_accessible()
    page.click("Text")
    page.fill("Body", AWKWARD)
    send(page)
    assert result(page) == run_code("curl").decode() == run_code("Python").decode().strip() == AWKWARD


def test_msgpack_without_a_schema(page, visit, run_code, picture):
    visit("/packed")
    values = [AWKWARD, SEED, 2**40, 0.5, None, True]
    page.fill("Body", json.dumps(values).removesuffix("]") + ", ]")
    page.field("Body").send_keys(Keys.LEFT)
    attach(page, "Insert a file", picture)
    send(page)
    assert_shows_picture(page)
    assert json.loads(result(page).partition("<image/png")[0] + "0]") == [*values, 0]
    assert msgpack.unpackb(run_code("curl")) == [*values, picture.read_bytes()]
    assert run_code("Python").decode() == f"{[*values, picture.read_bytes()]}\n"


def test_queries_and_markup_stay_text(page, visit, run_code):
    visit("/typed")
    page.find(".field p", '<img src="x" id="markup">')
    page.click("/document")
    page.fill("text", text := MARKUP + AWKWARD)
    for mime in ("text/html", "image/svg+xml", "image/png, text/html"):
        page.fill("type", mime)
        send(page)
        assert result(page) == text
        assert not page.find_all("#markup, iframe, [src^='blob:']")
    assert run_code("curl").decode() == run_code("Python").decode() == text


def test_chat(page, visit, run_code, service):
    visit(CHAT)
    assert page.field("Model").text.split() == ["shout", "yell"]
    page.fill("system", "s")
    assert ask(page, "<b>a").startswith("(S)(<B>A)\nfirst token")
    answer = ask(page, "b")
    assert answer.startswith("(S)(<B>A)((S)(<B>A))(B)\n") and "4 tokens" in answer
    assert b'"(B)"' in run_code("curl") and b'"(B)"' in run_code("Python")
    page.click("New chat")
    ask(page, "hang", "running")
    page.find(".answer", "(S)(HANG)")
    page.click("Stop")
    service.wait_until(lambda: "the chat was cancelled" in service.output, "the worker stops")
    assert "The stream ended with an error" in ask(page, "fail")
    page.resize(360, 700)
    page.assert_accessible()


def test_a_route_is_listed_once_and_offers_its_chat_and_its_form(page, visit):
    visit(CHAT)
    assert page.find("nav.routes").text.count(CHAT) == 1
    page.click("POST", "[aria-label='Kind of request'] a")
    page.field("messages")
    page.find("nav.routes [aria-current]", CHAT)


def test_names_of_models_need_the_key(service):
    assert json.loads(fetch_text(f"{service.url}{PLAYGROUND}models.json")) == {"/raw": [], CHAT: []}


def test_a_cluster_from_its_start_to_its_end(page):
    with Cluster() as cluster:
        assert cluster.up().output.count(cluster.url + PLAYGROUND) == 1
        page.open(cluster.url + PLAYGROUND)
        page.find(".empty", "No pipeline is serving yet")
        deployed = cluster.run_mosectl("deploy", ROOT / "examples/sse/server.py", "--", "--timeout=2m")
        assert cluster.url + PLAYGROUND in deployed.stderr
        page.fill("Body", '{"text": "one <b>two"}')
        send(page)
        assert [part.text for part in page.find_all(".parts pre")] == ["one", "<b>two"]
        page.assert_accessible()
        cluster.stop("up")
        page.click("Send")
        page.find("[role=alert]", "Check that the server is running")


def test_a_job_shows_its_place_and_progress_and_survives_a_reload(page, visit, service, run_code, tmp_path):
    headers = {"authorization": f"Bearer {KEY}", "prefer": "respond-async"}
    for _ in range(2):
        assert service.post_json("/slow", {"gate": tmp_path / "others"}, headers).status == 202
    data = {"gate": str(tmp_path / "own"), "text": AWKWARD}
    visit("/slow")
    page.fill("Body", json.dumps(data))
    page.click("Send")
    assert "{id}" not in page.find("main").text
    page.find("p", "Number 2 in the queue")
    page.click("Cancel")
    page.find("[data-job=cancelled]")
    page.click("Send")
    (tmp_path / "others").touch()
    page.find("progress[value='0.4']")
    page.assert_accessible()

    page.driver.refresh()
    page.find(".notice", "The job was not found")
    page.fill("API key", KEY)
    page.find("p", "40% done")
    (tmp_path / "own").touch()
    page.find("[data-state=complete]")
    page.fill("Body", json.dumps(data))
    for text in (result(page), run_code("curl"), run_code("Python")):
        assert json.loads(text) == data | {"is_job": True}

    page.field("Run as a job").click()
    send(page)
    assert json.loads(result(page)) == data | {"is_job": False} and not page.find_all("[data-job]")
    page.field("Run as a job").click()
    page.fill("Body", "{}")
    send(page, 500)
    page.find("[data-job=failed]")
