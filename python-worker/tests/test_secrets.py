"""Tests secrets in scripts, and their values with `python server.py`."""

import base64
import json
import os
from pathlib import Path

import pytest
from kit import TIMEOUT, Program, Service, wait_until
from processes import max_memory, run_python, write_script

from mosec import Runtime, Secret, Worker

TOKEN = "made-up-token"
KEY = "first-line-of-a-key\nsecond-line-of-a-key\n"
ENGINE = """
import http.server, os, sys
# With PYTHONUNBUFFERED, `print` would write the line in parts, and a log line could come between them.
os.write(1, b"engine: %s\\n" % os.environb[b"TOKEN"])
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"token{value=\\"%s\\"} 1\\n" % os.environb[b"TOKEN"])
http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""
SCRIPT = """
import os, shlex, sys
from pathlib import Path
import mosec

class User(mosec.Worker):
    def __init__(self):
        if "FAIL" in os.environ:
            # Longer than a traceback may be, so the cut is inside a value.
            raise ValueError(os.environ["TOKEN"] * 10_000)

    def forward(self, data):
        token, key = os.environ["TOKEN"], Path(os.environ["KEY_FILE"])
        print("worker:", token, key.read_text().split()[1])
        if data:
            raise mosec.HTTPError(502, {"error": token})
        return [token, key.read_text(), str(key)]

if __name__ == "__main__":
    server = mosec.Server()
    env = {"A": "1", "TOKEN": mosec.Secret("hub-token"), "KEY_FILE": mosec.Secret("gcp", as_file=True)}
    server.append_worker(User, env=[env])
    command = shlex.join([sys.executable, str(Path(__file__).with_name("engine.py"))])
    server.append_engine(command + " {port}", env={"TOKEN": mosec.Secret("hub-token")})
    server.run()
"""


@pytest.fixture(autouse=True)
def files(tmp_path: Path) -> None:
    (tmp_path / "engine.py").write_text(ENGINE)
    (tmp_path / "key.pem").write_text(KEY)


def test_values_come_from_the_environment_and_stay_out_of_the_output(tmp_path: Path) -> None:
    env = {"MOSEC_SECRET_HUB_TOKEN": TOKEN, "TOKEN": "ignored", "KEY_FILE": str(tmp_path / "key.pem")}
    with Service(tmp_path, SCRIPT, env=env) as service:
        token, key, path = json.loads(service.post("/inference", b"0")[2])
        assert (token, key) == (TOKEN, KEY)
        status, _, body = service.post("/inference", b"1")
        assert (status, json.loads(body)) == (502, {"error": "***"})
        assert TOKEN.encode() in service.get("/v1")[2]
        wait_until(lambda: b'value="***"' in service.get("/metrics")[2], "the metrics of the engine")
        assert service.stop() == 0
        assert "worker: *** ***\n" in service.output and "engine: ***\n" in service.output
        assert TOKEN not in service.output
    assert not Path(path).parent.parent.exists()


@pytest.mark.parametrize(
    ("env", "message"),
    [
        ({"MOSEC_SECRET_GCP": KEY}, "hub-token is missing: set TOKEN to its value, or MOSEC_SECRET_HUB_TOKEN to"),
        ({"TOKEN": TOKEN, "KEY_FILE": ""}, "gcp is missing: set KEY_FILE to the path of its file"),
        ({"TOKEN": TOKEN, "KEY_FILE": TOKEN}, "cannot read the file that the variable KEY_FILE names"),
        ({"TOKEN": TOKEN, "MOSEC_SECRET_GCP": KEY, "FAIL": "1"}, "*********"),
    ],
)
def test_errors_show_no_value(tmp_path: Path, env: dict[str, str], message: str) -> None:
    with Program(tmp_path, SCRIPT, "--dry-run", env=env) as program:
        assert program.process.wait(TIMEOUT) != 0
        assert message in program.output
        assert TOKEN not in program.output and "n***" not in program.output


def test_a_deployment_needs_no_values(tmp_path: Path) -> None:
    result = run_python("-m", "mosec.inspect", write_script(tmp_path, SCRIPT))
    worker, engine = json.loads(result.stdout)["spec"]["stages"]
    token = {"TOKEN": {"name": "hub-token", "as_file": False}}
    assert worker["secrets"] == token | {"KEY_FILE": {"name": "gcp", "as_file": True}}
    assert (worker["env"][0]["A"], "TOKEN" in worker["env"][0], engine["secrets"]) == ("1", False, token)


def test_mistakes_are_rejected() -> None:
    with pytest.raises(ValueError, match="not its value") as error:
        Secret("hf_Value")
    assert "hf_Value" not in str(error.value)
    with pytest.raises(TypeError, match="has no value in the script"):
        f"Bearer {Secret('hf')}"
    with pytest.raises(AssertionError, match="must have the same secrets"):
        Runtime(Worker, num=2, env=[{"A": Secret("a")}, {"A": Secret("b")}])


def test_large_secrets_need_little_memory(tmp_path: Path) -> None:
    values = {f"S{number}": base64.encodebytes(os.urandom(18 << 10)).decode() for number in range(7)}
    secrets = "".join(f"{name!r}: mosec.Secret({name.lower()!r}), " for name in values)
    env = values | {"TOKEN": TOKEN, "KEY_FILE": str(tmp_path / "key.pem")}
    with Service(tmp_path, SCRIPT.replace('"A": "1", ', secrets), env=env) as service:
        assert max_memory(service.process.pid) < 150 << 20
