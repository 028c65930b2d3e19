"""Tests the warnings about settings on a worker class that have no effect."""

import importlib
import inspect
import sys

import pytest
from kit import Service

from mosec import Server
from mosec._hints import settings
from mosec._requests import signatures

MODULE = """
from mosec import Server, Worker, mixin

class Base(Worker):
    def forward(self, data): return data

class Model({base}):
    {body}
"""
COST = "def cost(self, item): return 1"


@pytest.mark.parametrize(
    "base, body, names",
    [
        ("Base", "preload = True; max_batch_size = 8", ["max_batch_size", "preload"]),
        ("Base", COST, ["cost"]),
        ("Base", f"{COST}\n    max_batch_cost = 9", []),
        ("Base", f"{COST}\n    def __init__(self): self.max_batch_cost = 9", []),
        ("Base", f"{COST}\n    def forward(self, data): return self.cost(data)", []),
        ("Base", "name = 'bert'; cost = 3; memory = None", []),
        ("Base", "@classmethod\n    def preload(cls): pass", []),
        ("Base", "timeout = 5\n    def forward(self, data): return self.timeout", []),
        ("Base", "timeout = 5\n    def forward(self, data): return helper(self)", []),
        ("Base", "num = 2; gpus = 1\nSETTINGS = Model.num, getattr(Model, 'gpus')", []),
        ("mixin.RerankMixin, Base", "pass", []),
        ("mixin.RerankMixin, Base", COST, ["cost"]),
    ],
)
def test_only_settings_that_nothing_reads_get_a_warning(tmp_path, monkeypatch, base, body, names):
    (tmp_path / "with_settings.py").write_text(MODULE.format(base=base, body=body))
    monkeypatch.syspath_prepend(tmp_path)
    try:
        warnings = signatures.check_class(importlib.import_module("with_settings").Model)
    finally:
        sys.modules.pop("with_settings", None)
    assert [warning.partition(":")[0] for warning in warnings] == [f"Model.{name} has no effect" for name in names]


def test_all_settings_of_a_stage_are_known():
    parameters = inspect.signature(Server.append_worker).parameters
    known = set(settings.stage_settings())
    assert parameters.keys() - known == {"self", "worker", "name"}, (
        "add a row to crates/manifest/src/stage/table.rs, or list a setting of routes in _hints/settings.py"
    )
    assert known - parameters.keys() == set(), "add the parameter to `append_worker` in server.py"


def test_a_script_warns_once(tmp_path):
    main = 'if __name__ == "__main__":\n    server = Server(); server.append_worker(Model, num=2); server.run()'
    (script := tmp_path / "server.py").write_text(MODULE.format(base="Base", body="preload = True") + main)
    with Service(tmp_path, script) as service:
        service.wait_until(lambda: service.output.count("socket connected") == 2, "both workers")
        assert service.output.count("Model.preload has no effect: pass `preload=` to `append_worker`") == 1
