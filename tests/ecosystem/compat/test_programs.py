"""Compares the state of workers for the ways in which Python programs are started and written."""

import json
import os
import shutil
import tempfile
import zipapp
from pathlib import Path
from typing import Any

from harness import Run, case, on_cluster
from harness.sides import SERVICES


def record_state(run: Run, command: str, *options: str, **spec: Any) -> None:
    with run.serve(command, *options) as service:
        run.record("state", json.loads(service.post(b"1").body), spec=spec)
        run.record("exit code", service.stop(), spec=0)


@case()
def test_workers_run_the_main_module(run: Run) -> None:
    record_state(run, "-m programs.serve", threshold=0.9, program="serve.py")


@case()
def test_workers_have_the_options_of_the_interpreter(run: Run) -> None:
    command = "-OO -u -W ignore::UserWarning -X int_max_str_digits=700 -m programs.serve"
    record_state(run, command, optimize=2, warnings=["ignore::UserWarning"])


@case()
def test_workers_start_in_the_current_directory_of_the_script(run: Run) -> None:
    record_state(run, "-m programs.serve", "--leave", threshold=0.9, directory="elsewhere")


@case()
def test_arguments_need_not_be_utf8(run: Run) -> None:
    record_state(run, "-m programs.serve", os.fsdecode(b"caf\xe9"), arguments=["636166e9"])


@case()
def test_directory_with_a_plain_entry_point(run: Run) -> None:
    record_state(run, "entry", threshold=0.5, program="entry")


@case()
def test_zip_application(run: Run) -> None:
    with tempfile.TemporaryDirectory() as directory:
        shutil.copytree(SERVICES / "programs", Path(directory, "app/zipped"))
        zipapp.create_archive(Path(directory, "app"), main="zipped.model:main")
        record_state(run, f"{directory}/app.pyz", threshold=0.5, program="app.pyz")


@case()
def test_link_to_a_script_imports_from_the_directory_of_its_target(run: Run) -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name, os.fsdecode(b"caf\xe9"))
        shutil.copytree(SERVICES / "programs", directory / "real")
        (directory / "real/start.py").write_text("import model\nif __name__ == '__main__':\n    model.main()\n")
        (directory / "link.py").symlink_to("real/start.py")
        record_state(run, f"{directory}/link.py", program="link.py")


@case()
def test_unusual_classes_and_own_flags(run: Run) -> None:
    with run.serve("classes.py", "--name", "tiny-model", "--forward", "fast") as service:
        stages = [["tiny-model", "Slots_1"], ["fast", "New_2"], [[3], "Data_3"], [4, "Made_4"]]
        run.record("result", json.loads(service.post(b"[]").body), spec=stages)


test_unusual_classes_and_own_flags_on_a_cluster = on_cluster(test_unusual_classes_and_own_flags)
