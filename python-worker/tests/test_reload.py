"""Tests which changes `--reload` detects. `test_service.py` tests the restart of a service."""

import os
from pathlib import Path

from mosec._modes import reload


def test_only_changes_to_code_files_are_detected(tmp_path: Path) -> None:
    code_files = [tmp_path / "server.py", tmp_path / "models" / "first.py"]
    other_files = [
        tmp_path / "weights.bin",
        tmp_path / "__pycache__" / "server.py",
        tmp_path / ".git" / "hook.py",
        tmp_path / "venv" / "lib" / "package.py",
        tmp_path / "lib" / "site-packages" / "package.py",
    ]
    for path in [*code_files, *other_files]:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    (tmp_path / "venv" / "pyvenv.cfg").touch()
    before = reload.read_modification_times(tmp_path)
    assert sorted(before) == sorted(map(str, code_files))
    assert reload.changed_files(before, reload.read_modification_times(tmp_path)) == []
    added = tmp_path / "models" / "second.py"
    added.touch()
    os.utime(code_files[0], ns=(1, 1))
    code_files[1].unlink()
    for path in other_files:
        os.utime(path, ns=(1, 1))
    after = reload.read_modification_times(tmp_path)
    assert reload.changed_files(before, after) == sorted(map(str, [*code_files, added]))
