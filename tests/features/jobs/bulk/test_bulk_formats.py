"""`mosectl batch` with tables, directories and results that are files, and with `--retry-failed`."""

import csv
import gzip
import json
import os
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest
from jobs.bulk.calls import SCRIPT, connect, download, finish, submit, to_lines
from kit import Process, Sandbox, Service, fetch

MAX_BYTES = 10_000
CLEAN = 'id,text,price\n007,"café, 2 €\nto go",-2.5\n008,=1+1,\n'


class User(Sandbox):
    """A directory in which commands call the routes of `formats.py`."""

    def __init__(self, url: str, state: Path) -> None:
        super().__init__()
        self.url, self.state = url, state

    def write(self, files: dict[str, Any]) -> None:
        for name, content in files.items():
            path = self.directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content.encode() if isinstance(content, str) else content)

    def batch(self, arguments: str, status: int = 0, **options: Any) -> str:
        return self.run(*f"mosectl batch {self.url}{arguments}".split(), status=status, **options).stderr

    def start(self, arguments: str) -> Process:
        return self.start_command(*f"mosectl batch {self.url}{arguments}".split())

    def read(self, name: str) -> list[Any]:
        assert not (self.directory / f"{name}.partial").exists()
        with (self.directory / name).open(encoding="utf-8-sig", newline="") as file:
            return list(csv.DictReader(file) if name.endswith(".csv") else map(json.loads, file))

    def calls(self) -> list[str]:
        return (self.state / "calls").read_text().splitlines()

    def journal(self) -> Any:
        path = self.directory / "out.partial/state.json"
        return json.loads(path.read_text()) if path.exists() else {}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory, module_job_store: str) -> Iterator[tuple[str, Path]]:
    state = tmp_path_factory.mktemp("formats")
    flags = (f"--job-store={module_job_store}", f"--max-request-size={MAX_BYTES}")
    with Service(state, SCRIPT.with_name("formats.py"), *flags, env={"STATE": state}) as service:
        yield service.url, state


@pytest.fixture
def user(server: tuple[str, Path]) -> Iterator[User]:
    with User(*server) as user:
        (user.state / "calls").write_text("")
        for name in ("open", "repaired"):
            (user.state / name).unlink(missing_ok=True)
        yield user


def test_tables_as_spreadsheets_save_them_give_the_results_of_the_clean_one(user: User) -> None:
    german = 'Orders;;\r\n;;\r\nID;Text;Price\r\n007;"café, 2 €\nto go";-2,5\r\n;;\r\n008;=1+1;\r\n'
    packed = CLEAN.encode()
    files = {
        "clean.csv": CLEAN,
        "BOM.CSV": german.encode("utf-8-sig"),
        "unicode.tsv": german.replace(";", "\t").encode("utf-16"),
        "joined.csv.gz": gzip.compress(packed[:20]) + gzip.compress(packed[20:]),
        "ansi.csv": german.encode("cp1252"),
    }
    user.write(files)
    error = user.batch("/typed ansi.csv out", 1)
    assert "line 4 has the byte 0xE9" in error and "--encoding windows-1252" in error
    runs = [user.start(f"/typed {name} {name}.out" + " --encoding windows-1252" * ("ansi" in name)) for name in files]
    for name, run in zip(files, runs, strict=True):
        run.result()
        assert [line["result"] for line in user.read(f"{name}.out")] == [
            {"id": "007", "text": "café, 2 €\nto go", "price": -2.5},
            {"id": "008", "text": "=1+1", "price": 1.5},
        ]


@pytest.mark.parametrize(("output", "kind"), [("out", "field"), ("out.csv", "column")])
def test_a_failure_names_the_row_that_a_spreadsheet_shows(user: User, output: str, kind: str) -> None:
    user.write({"in.csv": 'id,text\n1,"a\nb\nc"\n2,bad\n'})
    error = user.batch(f"/typed in.csv {output}", 5)
    assert 'first line 5 (row 3 in a spreadsheet): "request validation error: as requested"' in error
    assert f'the {kind} "error"' in error


def test_a_table_has_the_input_beside_the_results_and_no_formulas(user: User) -> None:
    user.write({"in.csv": "id;status;text;price\n007;new;=1+1;-2,5\n008;@old;bad;\n"})
    assert "1 of 2 rows failed, first line 3" in user.batch("/typed in.csv out.csv", 5)
    assert (user.directory / "out.csv").read_text().splitlines() == [
        "\ufeffid;input.status;text;price;result.id;result.text;result.price;status;error",
        "007;new;'=1+1;-2,5;007;'=1+1;-2,5;200;",
        "008;'@old;bad;;;;;422;request validation error: as requested",
    ]


def test_a_single_quoted_column_has_a_header(user: User) -> None:
    user.write({"in.csv": '"id"\n"007"\n'})
    user.batch("/untyped in.csv out --field n=1")
    assert user.read("out") == [{"line": 2, "status": 200, "result": {"id": "007", "n": "1"}}]
    assert "add --from csv" in user.batch("/untyped - piped", input='"id"\n"007"\n')


def test_json_lines_of_any_name_become_a_table_only_on_request(user: User) -> None:
    wide = {str(n): n for n in range(300)}
    user.write({"in.csv": '{"a": [{"b": 1}]}', "wide.gz": gzip.compress(json.dumps({"a": wide}).encode())})
    assert "add --to csv" in user.batch("/untyped in.csv out.tsv")
    assert user.read("out.tsv")[0]["result"] == {"a": [{"b": 1}]}
    user.batch("/untyped in.csv out.csv --to csv")
    assert user.read("out.csv") == [{"a": '[{"b": 1}]', "result.a.0.b": "1", "status": "200", "error": ""}]
    user.batch("/untyped wide.gz wide.csv --to csv")
    assert json.loads(user.read("wide.csv")[0]["result"]) == {"a": wide}


def test_other_formats_are_named_by_the_command_and_by_the_api(user: User) -> None:
    files = {
        b"PAR1\x15\x04\xff": "`duckdb",
        b"\x89PNG\r\n": "PNG image",
        b"PK\3\4": "Excel",
        CLEAN.encode(): "--from csv",
    }
    with connect(user.url) as client:
        for content, expected in files.items():
            batch = submit(client, content, "/typed")
            user.write({"in": content})
            assert expected in user.batch("/typed in out", 1)
            assert expected in finish(client, batch, "failed").to_json()


def test_mistakes_are_named_before_anything_runs(user: User) -> None:
    user.write({"in/a": "a", "hidden/.a": "a", "cut.csv.gz": gzip.compress(CLEAN.encode())[:-4]})
    user.write({"lines.csv": '{"a": 1}\n{"a": }\n', "latin": b'"a"\n"caf\xe9"\n'})
    for arguments, expected in [
        ("/untyped lines.csv out", "line 2 is not JSON"),
        ("/untyped latin out --encoding shift_jis", "line 2 has bytes of another encoding"),
        ("/typed - out --from csv", 'the route requires "id"'),
        ("/typed - out --from csv -F id=1", 'line 3 has "5 €" in the column "price"'),
        ("/typed cut.csv.gz out", "cannot read cut.csv.gz"),
        ("/read - out --from csv", "name the directory"),
        ("/read in out", "add --field dpi=VALUE"),
        ("/draw in out -F a=b", "--field file=@"),
        ("/draw in out --result-files hidden", "hidden already exists"),
        ("/draw in out --retry-failed", "out does not exist"),
        ("/draw hidden out", "only hidden"),
        ("/missing in out", "takes no batches"),
    ]:
        assert expected in user.batch(arguments, 1, input="text,price\na,1\nb,5 €")
        assert not list(user.directory.glob("out*")) and not user.calls()


@pytest.mark.parametrize(
    ("route", "body", "cause"), [("/untyped", {"nan": True}, "NaN"), ("/streaming", {"stream": True}, "a stream")]
)
def test_a_result_that_becomes_a_string_says_so(user: User, route: str, body: Any, cause: str) -> None:
    user.write({"in/a": json.dumps(body)})
    for number, source in enumerate(["in/a", "in"]):
        assert cause in user.batch(f"{route} {source} {number}").partition("warning: 1 of 1")[2]
        assert isinstance(user.read(str(number))[0]["result"], str)
    with connect(user.url) as client:
        batch = finish(client, submit(client, to_lines([body], route), route))
        assert cause in download(client, batch.output_file_id)[0]["warning"]


@pytest.mark.parametrize("output", ["out", "out.csv"])
def test_a_retry_runs_only_the_failed_rows(user: User, output: str) -> None:
    command = f"/typed in.csv {output} --retry-failed"
    user.write({"in.csv": "id,text\n1,bad\n2,=good\n3,bad\n"})
    assert "add --retry-failed" in user.batch(f"/typed in.csv {output}", 5)
    before = user.read(output)
    user.write({"in.csv": "id,text\n1,bad\n3,bad\n"})
    assert "restore the input" in user.batch(command, 1) and user.read(output) == before
    user.write({"in.csv": "id,text\n1,corrected\n2,=good\n3,bad\n"})
    assert "1 of 3 rows failed, first line 4" in user.batch(command, 5)
    (user.state / "repaired").touch()
    user.batch(command)
    assert "sending 0 rows" in user.batch(command)
    assert sorted(user.calls()) == ["=good", *["bad"] * 4, "corrected"]
    user.batch(f"/typed in.csv fresh-{output}")
    assert user.read(output) == user.read(f"fresh-{output}")


@pytest.mark.parametrize(
    ("name", "head", "row"), [("in.csv", "id,text\n", '1,"TEXT"\n'), ("in", "", '{"id": "1", "text": "TEXT"}\n')]
)
def test_a_retry_keeps_no_results_of_other_rows(user: User, name: str, head: str, row: str) -> None:
    def run(texts: str, flags: str, status: int) -> str:
        user.write({name: head + "".join(row.replace("TEXT", text) for text in texts.split())})
        return user.batch(f"/typed {name} out {flags}", status)

    run("a bad b", "", 5)
    before = user.read("out")
    assert [list(line) for line in before] == [["line", "status", last] for last in ("result", "error", "result")]
    for texts in ("b bad a", "a b bad", "a bad c"):
        assert "changed or moved" in run(texts, "--retry-failed", 1)
    assert user.read("out") == before and len(user.calls()) == 3
    (user.directory / ".out.hash").unlink()
    assert "kept by line number" in run("a bad b", "--retry-failed", 5)
    assert "warning" not in run("a good b", "--retry-failed", 0)
    assert not (user.directory / ".out.hash").exists()


def test_a_correction_may_remove_a_line_break(user: User) -> None:
    user.write({"in.csv": 'id,text\n"1\n1",bad\n2,b\n'})
    user.batch("/typed in.csv out", 5)
    user.write({"in.csv": "id,text\n1,a\n2,b\n"})
    assert "sending 1 row" in user.batch("/typed in.csv out --retry-failed")
    assert [(line["line"], line["result"]["text"]) for line in user.read("out")] == [(2, "a"), (3, "b")]


@pytest.mark.parametrize(("text", "price"), [("a", "1,5"), ("0,5", "1,5"), ("0.5", "1.5")])
def test_semicolons_mean_decimal_commas_unless_the_table_has_points(user: User, text: str, price: str) -> None:
    user.write({"in.csv": f"id;text\n1;{text}\n"})
    user.batch("/typed in.csv out.csv")
    assert (user.directory / "out.csv").read_text().endswith(f";{price};200;\n")


def test_a_table_with_two_readings_gets_a_warning_and_a_flag_chooses(user: User) -> None:
    user.write({"speech.tsv": 'text\n"a\nb"\n', "labels.tsv": "id\tlabels\n1\t2,14\n"})
    assert "warning: quotes join lines 2 to 3" in user.batch("/untyped speech.tsv joined")
    assert "warning" not in user.batch("/untyped speech.tsv apart --quotes literal")
    assert [line["result"]["text"] for line in user.read("apart")] == ['"a', 'b"']
    assert 'because of "2,14"' in user.batch("/untyped labels.tsv guessed.tsv")
    user.write({"in.csv": "id;text\n1;a\n"})
    assert "decimal" not in user.batch("/typed in.csv out.csv --decimal-mark .")
    assert (user.directory / "out.csv").read_text().endswith(";1.5;200;\n")


def test_each_row_gets_the_types_of_its_model(user: User) -> None:
    user.write({"ids.csv": "id\n007\n", "in.csv": "Model,id,text,price\norg/Counted,007,,\norg/Typed,007,a,2\n"})
    user.batch("/shared in.csv out")
    assert [line["result"] for line in user.read("out")] == [{"id": 7}, {"id": "007", "text": "a", "price": 2}]
    user.batch("/shared?model=org%2FCounted ids.csv url")
    user.batch("/shared ids.csv flag -F model=org/Typed -F text=a")
    assert [user.read(name)[0]["result"]["id"] for name in ("url", "flag")] == [7, "007"]
    error = user.batch("/shared - bad --from csv", 1, input="model,id\norg/Counted,1\norg/Typed,1\n")
    assert 'line 3 does not suit its model: the route requires "text"' in error
    user.batch("/shared - drawn --from csv", input="model,id\norg/Counted,1\norg/Draw,1\n")
    assert [list(line)[-1] for line in user.read("drawn")] == ["result", "result_file"]
    assert b"org/" not in fetch(f"{user.url}/openapi/metadata.json").body


def test_cancel_finds_a_batch_whose_id_was_not_saved(user: User) -> None:
    user.write({"in": ""})
    with connect(user.url) as client:
        file = client.files.create(file=to_lines([{"id": "1", "text": "gate"}], "/typed"), purpose="batch").id
        options: Any = {"endpoint": "/typed", "completion_window": "168h", "extra_headers": {"idempotency-key": file}}
        batch = client.batches.create(input_file_id=file, **options)
        user.wait_until(user.calls, "the line")
        state = {"url": f"{user.url}/typed", "parts": [{"hash": "", "first_line": 1, "file": file}], "finished": 0}
        state |= {"unused_files": [], "written": {"bytes": 0, "lines": 0, "failed": 0}}
        user.write({"out.partial/state.json": json.dumps(state), "out.partial/mosectl-batch.lock": ""})
        user.batch("/typed in out --cancel")
        assert client.batches.retrieve(batch.id).status == "cancelled"
    (user.state / "open").touch()
    user.batch("/typed - out", input='{"id": "1", "text": "after the gate"}')


def test_a_directory_continues_after_a_kill_and_runs_each_file_once(user: User) -> None:
    texts = {f"{n // 100}/{n:03}.txt": {10: "bad", 20: "gate"}.get(n, str(n)) for n in range(300)}
    hidden = dict.fromkeys([".DS_Store", ".git/a", "0/Thumbs.db", "__MACOSX/a"], "hidden")
    user.write({f"in/{name}": text for name, text in (texts | hidden).items()})
    command = "/read in out -F dpi=300"
    with user.start(command) as first:
        first.wait_until(lambda: "gate" in user.calls() and user.journal()["written"]["lines"], "the first results")
    user.write({"in/0/000-new.txt": "new", "out.partial/.a1B2c3.tmp": "a state that the kill has cut off"})
    assert "dpi=300" in user.batch("/read in out -F dpi=72", 1)
    (user.state / "open").touch()
    log = user.batch(command, 5)
    assert "the directory has changed" in log and '1 of 300 files failed, first file "0/010.txt"' in log
    (user.directory / "in/0/010.txt").unlink()
    user.batch(f"{command} --retry-failed")
    texts["0/000-new.txt"] = "new"
    assert sorted(user.calls()) == sorted(texts.values())
    assert user.read("out") == [
        {"file": name, "status": 200, "result": {"name": name[2:], "text": text, "dpi": 300}}
        for name, text in sorted(texts.items())
        if text != "bad"
    ]


@pytest.mark.parametrize("cancels", [True, False], ids=["cancelled", "lost"])
def test_the_jobs_of_an_interrupted_command_are_cancelled_or_sent_again(user: User, cancels: bool) -> None:
    user.write({"in/a": "gate"})
    with user.start("/read in out -F dpi=1") as first:
        first.wait_until(lambda: user.calls() and "Sent" in str(user.journal()), "the job")
    job = f"{user.url}/mosec/jobs/{user.journal()['jobs']['slots'][0]['Sent']}"
    if cancels:
        user.batch("/read in out --cancel")
        assert not list(user.directory.glob("out*"))
    else:
        assert [fetch(job, method="DELETE").status for _ in range(2)] == [200, 204]
    assert fetch(job).status == 404
    (user.state / "open").touch()
    user.batch("/read in out -F dpi=1")
    assert user.read("out")[0]["result"]["text"] == "gate"


def test_a_journal_with_the_fields_of_0_3_0_continues(user: User) -> None:
    user.write({"in": '{"id": "1", "text": "gate"}'})
    with user.start("/typed in out") as first:
        first.wait_until(user.calls, "the line")
    state = {name: user.journal()[name] for name in ("url", "parts", "finished", "unused_files")}
    state["written"] = {"bytes": 0, "lines": 0, "failed": 0, "first_failure": None}
    state["parts"][0]["hash"] = sha256(b'{"custom_id":"1","body":{"id": "1", "text": "gate"}}').hexdigest()
    user.write({"out.partial/state.json": json.dumps(state)})
    (user.state / "open").touch()
    assert "continuing" in user.batch("/typed in out") and user.calls() == ["gate"]


def test_files_become_files_and_unusable_ones_fail_alone(user: User) -> None:
    good = {"a.jpg": b"\0", "a.png": b"\xff", "b/=c\n.txt": b"c", os.fsdecode(b"caf\xe9"): b"d", "d" * 255: b"e"}
    user.write(good | {"empty": b"", "huge": bytes(40 << 20), "large": bytes(MAX_BYTES + 1)})
    (user.directory / "link").symlink_to("missing")
    (user.directory / "b/loop").symlink_to("..")
    os.mkfifo(user.directory / "pipe")
    assert "4 of 9 files failed" in user.batch("/draw . out.csv", 5)
    assert [row["status"] for row in user.read("out.csv") if row["file"] == "huge"] == ["413"]
    (user.directory / "huge").unlink()
    assert "sending 3 files" in user.batch("/draw . out.csv --retry-failed", 5)
    *rows, empty, large, link = user.read("out.csv")
    assert [(user.directory / row["result_file"]).read_bytes()[4:] for row in rows] == list(good.values())
    assert rows[0]["result_file"] == "out.csv.files/a.jpg.png" and rows[3]["file"] == r"caf\xe9"
    assert "empty" in empty["error"] and large["status"] == "413" and "cannot read" in link["error"]
    assert f"the limit is {MAX_BYTES} bytes" in large["error"]


def test_lines_and_rows_get_files(user: User) -> None:
    user.write({"in.csv": "prompt\na cat\n"})
    user.batch("/draw in.csv drawn")
    assert (user.directory / user.read("drawn")[0]["result_file"]).read_bytes() == b'\x89PNG{"prompt":"a cat"}'
    assert "--retry-failed --result-files DIR" in user.batch("/undeclared - out", 5, input="1")
    user.batch("/undeclared - out --retry-failed --result-files photos", input="1")
    assert [user.directory / user.read("out")[0]["result_file"]] == list(user.directory.glob("photos/1-*.jpg"))


def test_a_retry_names_results_that_a_spreadsheet_has_changed(user: User) -> None:
    user.write({"in.csv": "id,text\n007,a\n", "out.csv": "id,text,result,status,error\n7,a,b,200,\n"})
    error = user.batch("/typed in.csv out.csv --retry-failed", 1)
    assert "cannot match in.csv with out.csv" in error and "restore the results" in error


@pytest.mark.parametrize("source", ["in/a", "in"])
def test_an_exception_leads_to_its_traceback(user: User, source: str) -> None:
    user.write({"in/a": '"raise"'})
    request = user.batch(f"/untyped {source} out", 5).split("mosectl logs --request ")[1].partition("`")[0]
    log = user.state / "output"
    user.wait_until(lambda: any(request in it and "a defect" in it for it in log.read_text().split("\n")), "the log")
