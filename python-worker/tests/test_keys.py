"""Tests the API keys of `python server.py`."""

import hashlib
import json
from pathlib import Path

import pytest
from kit import TIMEOUT, Program, Service

from mosec._options.keys import KeyOptions, parse_key_options

KEY = "a-key-for-the-tests"
OTHER_KEY = "another-key-for-the-tests"
SCRIPT = """
import os
from mosec import Server, Worker

class Secrets(Worker):
    request_headers = ["authorization"]

    def forward(self, data, ctx):
        return {"header": ctx.headers.get("authorization"), "variable": os.environ.get("MOSEC_KEYS")}

if __name__ == "__main__":
    server = Server()
    server.append_worker(Secrets)
    server.run()
"""


def post(service: Service, key: str) -> tuple[int, bytes]:
    with service.post_json("/inference", {}, {"Authorization": f"Bearer {key}"}) as response:
        return response.status, response.read()


def test_keys_of_the_environment_do_not_reach_workers(tmp_path: Path) -> None:
    with Service(tmp_path, SCRIPT, env={"MOSEC_KEYS": f"{KEY},{OTHER_KEY}"}) as service:
        status, headers, _ = service.post("/inference", b"{}")
        assert (status, headers["www-authenticate"]) == (401, "Bearer")
        assert post(service, "wrong")[0] == 401
        status, body = post(service, OTHER_KEY)
        assert (status, json.loads(body)) == (200, {"header": None, "variable": None})
        assert b'key_requests_total{key="key-2",result="accepted"} 1' in service.get("/metrics")[2]
        paths = json.loads(service.get("/openapi/metadata.json")[2])["paths"]
        assert "security" in paths["/inference"]["post"] and "security" not in paths["/metrics"]["get"]
        assert KEY not in service.output


def test_a_file_has_hashes_and_limits_and_overrides_the_environment(tmp_path: Path) -> None:
    file = tmp_path / "keys"
    file.write_text(f"# comment\nsha256:{hashlib.sha256(KEY.encode()).hexdigest()} name=app rate=2/h\n")
    with Service(tmp_path, SCRIPT, "--keys-file", str(file), env={"MOSEC_KEYS": OTHER_KEY}) as service:
        assert [post(service, key)[0] for key in (KEY, KEY, KEY, OTHER_KEY)] == [200, 200, 429, 401]


@pytest.mark.parametrize(
    ("env", "message"),
    [
        ({"MOSEC_KEYS": ""}, "expected 1 to 1000 keys, found 0"),
        ({"MOSEC_KEYS": "short"}, "invalid API keys in MOSEC_KEYS"),
        ({"MOSEC_KEYS_FILE": ""}, "found an empty value"),
        ({"MOSEC_KEYS_FILE": "/missing"}, "cannot read the API keys in /missing"),
    ],
)
def test_a_mistake_does_not_open_the_service(tmp_path: Path, env: dict[str, str], message: str) -> None:
    with Program(tmp_path, SCRIPT, "--address", "127.0.0.1", "--port", "0", env=env) as program:
        assert program.process.wait(TIMEOUT) != 0
        assert message in program.output


def test_similar_options_of_the_script_are_ignored() -> None:
    assert parse_key_options(["--k", "5", "--key", "x", "--keys", "y"]) == KeyOptions(are_required=False, file=None)


def test_similar_option_gets_a_warning() -> None:
    with pytest.warns(RuntimeWarning, match="--keys does not turn on API keys"):
        parse_key_options(["--keys", "required"])


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_a_file_from_windows_is_read(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "keys.txt"
    file.write_bytes(f"{KEY} name=app rate=10/s\r\n# café\r\n{OTHER_KEY}\r\n".encode(encoding))
    with Service(tmp_path, SCRIPT, "--keys-file", str(file)) as service:
        assert [post(service, key)[0] for key in (KEY, OTHER_KEY, "wrong")] == [200, 200, 401]
