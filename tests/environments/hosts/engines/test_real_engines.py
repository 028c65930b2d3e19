"""Runs real HTTP servers as engines. Needs Chromium, requirements/engines.txt, and `llama-server` on the PATH."""

import json
import os
import shlex
import signal
from pathlib import Path
from typing import Any

import psutil
import pytest
from counting_model import CountingModel, continuation
from kit import TIMEOUT, Service, call, fetch_text, is_running, wait_until
from selenium.webdriver.common.by import By
from selenium.webdriver.support.wait import WebDriverWait

pytestmark = pytest.mark.long

ASGI_APP = """
import asyncio, contextlib, os, pathlib
from fastapi import FastAPI, Request

@contextlib.asynccontextmanager
async def lifespan(app):
    yield
    await asyncio.sleep(0.1)
    pathlib.Path(__file__).with_name("stopped").touch()

app = FastAPI(lifespan=lifespan)

@app.get("/client")
def client(request: Request):
    return [request.client.host, request.url.scheme]
"""
WSGI_APP = """
import json, os, time

def app(environ, start_response):
    start_response("200 OK", [])
    if environ["PATH_INFO"] == "/stream":
        for _ in range(120):
            yield b"."
            time.sleep(0.1)
    else:
        names = ["wsgi.url_scheme", "SCRIPT_NAME", "HTTP_X_FORWARDED_FOR", "HTTP_X_FORWARDED_PREFIX"]
        yield json.dumps([environ.get(name) for name in names]).encode()
"""
GRADIO_APP = """
import gradio

gradio.Interface(lambda name: f"Hello, {name}", "text", "text", flagging_mode="never").launch()
"""
WORKER = """
import subprocess, sys
from mosec import Server, Worker

class Launcher(Worker):
    def forward(self, script):
        child = subprocess.Popen(["sh", "-c", script], start_new_session=True, env={}, stdout=subprocess.PIPE)
        child.stdout.readline()
        return child.pid

if __name__ == "__main__":
    server = Server()
    server.append_worker(Launcher)
    server.run()
"""
FORGED = {"x-forwarded-for": "203.0.113.7", "x-forwarded-proto": "https"}


@pytest.fixture(autouse=True)
def in_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def serve(command: str, *flags: str, **settings: Any) -> Service:
    """Serves an engine below `/app`."""
    settings |= {"route": "/app", "strip": "/app"}
    script = Path("server.py").absolute()
    script.write_text(
        "import mosec\nif __name__ == '__main__':\n    server = mosec.Server()\n"
        f"    server.append_engine({command!r}, **{settings!r})\n    server.run()\n"
    )
    return Service(script.parent, script, *flags)


def processes_of(service: Service) -> list[int]:
    """Returns the process of the replica, followed by those of its engine."""
    return [process.pid for process in psutil.Process(service.process.pid).children(recursive=True)]


@pytest.mark.parametrize("launcher", ["", "setsid --wait", "trap 'echo stopping' TERM;"])
def test_uvicorn_behind_a_shell_script_stops_gracefully(launcher: str) -> None:
    Path("app.py").write_text(ASGI_APP)
    Path("start.sh").write_text(f'{launcher} python -m uvicorn app:app --uds "$1"\necho ended\n')
    with serve("sh start.sh {socket}") as service:
        processes = processes_of(service)
        assert service.stop() == 0
    assert Path("stopped").exists(), service.output
    assert not any(map(is_running, processes))


@pytest.mark.parametrize(
    ("flags", "expected"), [((), ["127.0.0.1", "http"]), (("--trusted-proxies=127.0.0.1",), ["203.0.113.7", "https"])]
)
def test_uvicorn_believes_only_a_trusted_proxy(flags: tuple[str, ...], expected: list[str]) -> None:
    Path("app.py").write_text(ASGI_APP)
    with serve("python -m uvicorn app:app --uds {socket} --forwarded-allow-ips '*'", *flags) as service:
        headers = FORGED | {"x-forwarded-for": "198.51.100.1, 203.0.113.7"}
        assert json.loads(fetch_text(f"{service.url}/app/client", headers=headers)) == expected
        assert service.stop() == 0


def test_sync_worker_of_gunicorn_finishes_a_stream_that_blocks_health_checks() -> None:
    Path("app.py").write_text(WSGI_APP)
    with serve("gunicorn app:app --bind unix:{socket} --timeout 0", timeout=3) as service:
        assert fetch_text(f"{service.url}/app/stream") == "." * 120
        assert service.log_fields("worker ended") == []
        assert service.stop() == 0


def test_gunicorn_gets_no_forged_headers_and_leaves_no_workers() -> None:
    Path("app.py").write_text(WSGI_APP)
    with serve("gunicorn app:app --bind unix:{socket} --workers 2") as service:
        headers = FORGED | {"script_name": "/a", "x-forwarded-ssl": "on"}
        assert json.loads(fetch_text(f"{service.url}/app/a/b", headers=headers)) == ["http", "", "127.0.0.1", "/app"]
        wait_until(lambda: len(processes_of(service)) == 4, "both workers run")
        processes = processes_of(service)
        os.kill(processes[1], signal.SIGKILL)
        service.wait_for_log("worker ended", 1)
        assert not any(map(is_running, processes))
        assert service.stop() == 0


def test_gradio_works_in_a_browser_without_the_final_slash(browser: Any) -> None:
    Path("app.py").write_text(GRADIO_APP)
    env = {"GRADIO_ROOT_PATH": "/app", "GRADIO_ANALYTICS_ENABLED": "False"}
    with serve("env GRADIO_SERVER_PORT={port} python app.py", env=env) as service:
        browser.get(f"http://127.0.0.1:{service.port}/app")
        wait = WebDriverWait(browser, TIMEOUT)
        name, greeting = wait.until(
            lambda _: len(found := browser.find_elements(By.TAG_NAME, "textarea")) == 2 and found
        )
        name.send_keys("Ann")
        browser.find_element(By.XPATH, "//button[normalize-space()='Submit']").click()
        wait.until(lambda _: greeting.get_attribute("value") == "Hello, Ann")
        browser.get("about:blank")  # closes the page's streams
        assert service.stop() == 0


def test_llama_server_behind_a_shell_finishes_its_stream_and_ends(tmp_path: Path) -> None:
    CountingModel().write_gguf(tmp_path / "count.gguf")
    script = 'llama-server --model count.gguf --threads 1 --ctx-size 1024 --host "$0"; echo ended'
    with serve(f"sh -c {shlex.quote(script)} {{socket}}", health="/health") as service:
        processes = processes_of(service)
        body = {"messages": [{"role": "user", "content": "after 1"}], "max_tokens": 200, "stream": True}
        with service.post_json("/app/v1/chat/completions", body) as response:
            service.process.terminate()
            *events, last = [line.removeprefix(b"data: ") for line in response if line.strip()]
        parts = [json.loads(event)["choices"][0]["delta"].get("content") or "" for event in events]
        assert ("".join(parts), last.strip()) == (continuation(1, 200), b"[DONE]")
        assert service.process.wait(TIMEOUT) == 0
    assert "cleaning up before exit" in service.output
    assert not any(map(is_running, processes))


@pytest.mark.parametrize("event", ["stop", "kill"])
def test_daemon_of_a_python_worker_gets_sigterm(tmp_path: Path, event: str) -> None:
    script = "trap ': > stopped; exit' TERM; echo; while :; do sleep 1 & wait; done"
    with Service(tmp_path, WORKER) as service:
        daemon = call(f"{service.url}/inference", script)
        if event == "kill":
            os.kill(processes_of(service)[0], signal.SIGKILL)
            service.wait_for_log("worker ended", 1)
            assert not is_running(daemon)
        assert service.stop() == 0
    assert Path("stopped").exists() and not is_running(daemon)
