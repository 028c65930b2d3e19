"""Tests the main module of worker processes and the console scripts."""

import json
import os
import signal
import sys
from pathlib import Path

import pytest
from processes import run_python

from mosec import _native, commands

# Text of `sitecustomize.py`, which Python imports at start. Replaces the native channel with a fake.
SITECUSTOMIZE = """
import sys, types
import mosec
sys.path.append({tests!r})
from fake_channel import FakeChannel
sys.path.remove({tests!r})
channel = FakeChannel([[(3, b"1")]])
mosec._native.Channel = types.SimpleNamespace(attach=lambda: (channel, {spec!r}))
import atexit, json
atexit.register(lambda: print(json.dumps([channel.calls, [payload.decode() for _, payload in channel.responses[1]]])))
"""


@pytest.mark.parametrize("flags", [[], ["-P"]])
def test_worker_does_not_search_its_start_directory(tmp_path: Path, python_path: str, flags: list[str]) -> None:
    site, start, code = tmp_path / "site", tmp_path / "start", tmp_path / "code"
    for directory in (site, start, code):
        directory.mkdir()
    (code / "workers.py").write_text(
        "import sys\nfrom mosec import Worker\n"
        "class Paths(Worker):\n    def forward(self, data): return sys.path[:2] + [sys.modules['__main__'].__file__]\n"
    )
    spec = {
        "source": {"dir": str(code), "main": None, "argv": []},
        "stage": {"name": "Paths_1", "module": "workers", "class": "Paths", "max_batch_size": 1, "timeout": 3000},
        "replica": 1,
    }
    sitecustomize = SITECUSTOMIZE.format(tests=str(Path(__file__).parent), spec=json.dumps(spec))
    (site / "sitecustomize.py").write_text(sitecustomize)
    done = run_python(
        *flags, "-m", "mosec.runner", cwd=start, env=os.environ | {"PYTHONPATH": f"{site}{os.pathsep}{python_path}"}
    )
    assert done.returncode == 0, done.stderr
    calls, (payload,) = json.loads(done.stdout)
    assert calls == ["ready", "started", "ended"]
    first, second, main = json.loads(payload)
    assert (first, second) == (str(code), str(site)), "the start directory is not searched"
    assert Path(main).name == "runner.py"


@pytest.mark.parametrize(
    ("entry", "name"),
    [
        (commands.mosectl, "mosectl"),
        (commands.gateway, "mosec-gateway"),
        (commands.node_agent, "mosec-node-agent"),
        (commands.control_plane, "mosec-control-plane"),
    ],
)
def test_console_script_runs_its_program(monkeypatch: pytest.MonkeyPatch, entry: object, name: str) -> None:
    calls: list[object] = []
    monkeypatch.setattr(
        _native, "run_program", lambda *call: calls.append((*call, signal.getsignal(signal.SIGINT))) or 7
    )
    monkeypatch.setattr(sys, "argv", [f"/usr/bin/{name}", "--help"])
    before = signal.getsignal(signal.SIGINT)
    try:
        with pytest.raises(SystemExit) as exit_:
            entry()
    finally:
        signal.signal(signal.SIGINT, before)
    assert exit_.value.code == 7
    assert calls == [(name, ["--help"], signal.SIG_DFL)]
