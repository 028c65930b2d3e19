"""The unchanged `openai` client runs files as batches."""

import contextlib
from collections.abc import Iterator
from http.client import HTTPConnection, IncompleteRead
from pathlib import Path
from typing import Any

import openai
import pytest
from jobs.bulk.calls import SCRIPT, connect, download, finish, serve, submit, to_lines
from jobs.failures.rig import both_stores
from kit import TIMEOUT, Cluster, fetch, read_metric, wait_until
from openai import OpenAI

FORM = {"content-type": "multipart/form-data; boundary=b"}
FILE_HEAD = b'--b\r\ncontent-disposition: form-data; name="file"; filename="a"\r\n\r\n'


@pytest.fixture(scope="module")
def cluster(module_job_store: str) -> Iterator[Cluster]:
    """Two gateways, two open routes, and two pipelines whose models need a key."""
    with Cluster() as cluster:
        cluster.start_member()
        cluster.start_agent()
        for number in (1, 2):
            cluster.start_gateway(number, f"--job-store={module_job_store}")
        cluster.wait_until_ready()
        for name, flags in {"all": [], "scoped": ["--pipelines=mirror"], "lister": []}.items():
            (cluster.directory / name).write_text(cluster.mosectl("key", "create", f"--name={name}", *flags))
        for name in ("mirror", "upper"):
            routes: list[Any] = [{"path": "/v1/embeddings", "models": [name], "jobs": True}]
            if name == "mirror":
                routes += [{"path": "/inference", "jobs": True, "public": True}, {"path": "/plain", "public": True}]
            stages = [{"name": "s", "worker": f"mirror:{name.title()}", "max_batch_size": 64}]
            cluster.deploy(
                {"pipeline": name, "source": SCRIPT.parent, "keys": "required", "stages": stages, "routes": routes}
            )
        stages = [{"name": "s", "worker": "mirror:Tenant"}]
        routes = [{"path": "/tenant", "jobs": True}]
        cluster.deploy({"pipeline": "tenant", "source": SCRIPT.parent, "stages": stages, "routes": routes})
        yield cluster


@pytest.fixture(scope="module")
def keys(cluster: Cluster) -> Iterator[dict[str, OpenAI]]:
    with contextlib.ExitStack() as clients:
        secrets = {name: (cluster.directory / name).read_text() for name in ("all", "scoped", "lister")}
        yield {name: clients.enter_context(connect(cluster.urls[1], key)) for name, key in secrets.items()}


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> Iterator[OpenAI]:
    with connect(cluster.url) as client:
        yield client


@pytest.mark.parametrize("lines", [1000, pytest.param(100_000, marks=pytest.mark.long)])
@both_stores
def test_each_line_has_one_result_across_a_restart(tmp_path: Path, job_store: str, lines: int) -> None:
    gate = tmp_path / "gate"
    bodies = [{"gate": str(gate)} if n == lines // 2 else {"n": n} for n in range(lines)]
    flags = (f"--job-store={job_store}", "--job-lease=2s")
    with Cluster() as cluster:
        cluster.start_member()
        cluster.start_agent()
        cluster.start_gateway(1, *flags)
        cluster.wait_until_ready()
        cluster.deploy(SCRIPT)
        with connect(cluster.url) as client:
            batch = submit(client, to_lines(bodies))
            client.files.delete(batch.input_file_id)
            cluster.wait_until(gate.with_suffix(".reached").exists, "half of the lines", timeout=3 * TIMEOUT)
            cluster.kill("gateway-1")
            gate.touch()
            cluster.start_gateway(1, *flags)
            cluster.wait_until_ready()
            batch = finish(client, batch)
            results = download(client, batch.output_file_id)
    assert [(int(line["custom_id"]), line["response"]["body"]) for line in results] == list(enumerate(bodies))
    assert batch.to_dict()["request_counts"] == {"total": lines, "completed": lines, "failed": 0}
    assert batch.error_file_id is None


def test_bodies_keep_their_spelling_in_files_as_people_save_them(client: OpenAI) -> None:
    body = '{"z": 18446744073709551617, "a": [1.10, 1e999], "t": "é上😀"}'
    text = f'\r\n{{"custom_id": "ü\u2028", "body": {body}}}\r\n\r\n{{"custom_id": "b",\r\n "body": [1,\r\n2]}}'
    files = [text.encode(encoding) for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-be")]
    for data, batch in [(data, submit(client, data)) for data in files]:
        output = finish(client, batch).output_file_id or ""
        assert body in client.files.content(output).text
        assert [line["custom_id"] for line in download(client, output)] == ["ü\u2028", "b"]
        assert client.files.content(batch.input_file_id).content == data
        assert client.files.wait_for_processing(batch.input_file_id).bytes == len(data)


def test_a_bad_line_is_named_and_nothing_runs(client: OpenAI) -> None:
    lines = {
        b'{"custom_id": "7", "body": 1}': "the same as on line 8",
        b'{"custom_id": 7, "body": 1}': "in quotes",
        b'{"custom_id": "a", "body": NaN}': "replace NaN",
        b'{"custom_id": "a", "body": "\xe9"}': "save the file as UTF-8",
        b'{"custom_id": "a", "body": 1, "url": "/plain"}': "/inference",
        b'{"custom_id": "a", "body": 1, "method": "GET"}': "POST",
        b'{"text": "plain"}': "custom_id is missing",
        b'[{"custom_id": "a", "body": 1}]': "jq -c",
    }
    batches = [submit(client, to_lines(range(40)) + b"\n\n" + line) for line in lines]
    for batch, expected in zip(batches, lines.values(), strict=True):
        failed = finish(client, batch, "failed").model_dump()
        [error] = failed["errors"]["data"]
        assert error["line"] == 42 and "line 42" in error["message"] and expected in error["message"]
        assert failed["request_counts"] == {"total": 0, "completed": 0, "failed": 0}
    assert "empty_file" in finish(client, submit(client, b""), "failed").to_json()


def test_several_bad_lines_are_named(client: OpenAI) -> None:
    failed = finish(client, submit(client, b"text\n{}\nNaN\n" * 5), "failed").model_dump()
    assert [error["line"] for error in failed["errors"]["data"]] == list(range(1, 11))


def test_the_name_of_a_file_may_have_any_encoding(cluster: Cluster) -> None:
    for name, status in [(b'; filename="caf\xe9"', 200), (b"; filename*=utf-8''caf%C3%A9", 200), (b"", 400)]:
        form = FILE_HEAD.replace(b'; filename="a"', name) + b"1\r\n--b--\r\n"
        assert fetch(f"{cluster.url}/v1/files", form, FORM).status == status


def test_failed_lines_go_to_the_error_file(client: OpenAI) -> None:
    large = "x" * 3_000_000
    batch = finish(client, submit(client, to_lines([large, "fail", "binary", "text"])))
    assert batch.to_dict()["request_counts"] == {"total": 4, "completed": 2, "failed": 2}
    assert [line["response"]["body"] for line in download(client, batch.output_file_id)] == [large, "a\nb"]
    failed, binary = download(client, batch.error_file_id)
    assert failed["response"]["status_code"] == 422 and failed["response"]["request_id"]
    assert "as requested" in failed["response"]["body"]["error"]["message"]
    assert binary["error"]["code"] == "binary_response"


def test_a_cancelled_batch_keeps_its_results(client: OpenAI, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    batch = submit(client, to_lines([*range(300), *[{"gate": str(gate)}] * 2000]))
    try:
        wait_until(lambda: client.batches.retrieve(batch.id).model_dump()["request_counts"]["completed"], "a result")
        assert client.batches.cancel(batch.id).status == "cancelling"
        batch = finish(client, batch, "cancelled")
    finally:
        gate.touch()
    results, errors = download(client, batch.output_file_id), download(client, batch.error_file_id)
    assert sorted(int(line["custom_id"]) for line in results + errors) == list(range(2300))
    assert {line["error"]["code"] for line in errors} == {"batch_cancelled"}
    assert client.batches.cancel(batch.id) == batch


def test_lines_choose_their_models_within_the_scope_of_the_key(client: OpenAI, keys: dict[str, OpenAI]) -> None:
    path = "/v1/embeddings"
    data = to_lines([{"model": "mirror"}, {"model": "upper"}] * 30, path)
    allowed, denied = submit(keys["all"], data, path), submit(keys["scoped"], data, path)
    output = finish(keys["all"], allowed).output_file_id or ""
    assert finish(keys["scoped"], denied, "failed").model_dump()["errors"]["data"][0]["line"] == 2
    pytest.raises(openai.AuthenticationError, submit, client, data, path)
    for other in (client, keys["scoped"]):
        for call in (other.batches.retrieve, other.batches.cancel):
            pytest.raises(openai.NotFoundError, call, allowed.id)
        for use in (other.files.retrieve, other.files.content, other.files.delete):
            pytest.raises(openai.NotFoundError, use, output)
    with pytest.raises(openai.NotFoundError):
        keys["scoped"].batches.create(input_file_id=output, endpoint="/v1/embeddings", completion_window="24h")
    bodies = [line["response"]["body"] for line in download(keys["all"], output)]
    assert bodies == [{"model": "mirror"}, {"MODEL": "UPPER"}] * 30


def test_the_query_names_the_model_of_lines_without_one(keys: dict[str, OpenAI]) -> None:
    own, path = keys["all"], "/v1/embeddings?model=upper"
    batch = finish(own, submit(own, to_lines(["a", {"b": 1}, {"model": "mirror"}], path), path))
    bodies = [line["response"]["body"] for line in download(own, batch.output_file_id)]
    assert bodies == ["A", {"B": 1}, {"model": "mirror"}]


def test_lines_get_the_headers_that_their_worker_reads_except_the_key(keys: dict[str, OpenAI]) -> None:
    own = keys["all"]
    file = own.files.create(file=("a.jsonl", to_lines([1], "/tenant")), purpose="batch")
    settings: Any = {"input_file_id": file.id, "endpoint": "/tenant", "completion_window": "24h"}
    first, second, repeated = (own.batches.create(**settings, extra_headers={"x-tenant": name}) for name in "abb")
    assert repeated.id == second.id
    for batch, name in ((first, "a"), (second, "b")):
        [line] = download(own, finish(own, batch).output_file_id)
        assert line["response"]["body"] == {"x-tenant": name}


def test_lists_have_pages_and_a_repeated_creation_is_one_batch(client: OpenAI, keys: dict[str, OpenAI]) -> None:
    own = keys["lister"]
    submit(client, to_lines([1]))
    pytest.raises(openai.AuthenticationError, client.files.list)
    pytest.raises(openai.AuthenticationError, client.batches.list)
    batches = [submit(own, to_lines([n]), metadata={"n": str(n)}) for n in range(5)]
    settings = batches[-1].model_dump(include={"input_file_id", "endpoint", "completion_window", "metadata"})
    assert own.batches.create(**settings).id == batches[-1].id
    assert [batch.metadata for batch in own.batches.list(limit=2)] == [{"n": n} for n in "43210"]
    deleted = [own.files.delete(file.id).id for file in own.files.list(limit=2, order="asc", purpose="batch")]
    assert deleted == [batch.input_file_id for batch in batches]
    outputs = {finish(own, batch).output_file_id for batch in batches}
    assert {file.id for file in own.files.list()} == outputs


def test_wrong_parameters_are_named(cluster: Cluster, client: OpenAI) -> None:
    for name, value in {
        "endpoint": "/plain",
        "completion_window": "169h",
        "output_expires_after": {"seconds": -1},
    }.items():
        with pytest.raises(openai.BadRequestError, match=name):
            submit(client, b"", **{name: value})
    with pytest.raises(openai.BadRequestError, match="purpose"):
        client.files.create(file=b"", purpose="fine-tune")
    for body, headers, status in [
        (b"{}", {}, 400),
        (FILE_HEAD + b"cut", FORM, 400),
        (b"", FORM | {"content-length": "2000000000", "expect": "100-continue"}, 413),
    ]:
        assert fetch(f"{cluster.url}/v1/files", body, headers).status == status


@pytest.mark.long
def test_broken_and_expired_uploads_free_their_space(tmp_path: Path, job_store: str) -> None:
    with serve(tmp_path, job_store, 0, "--job-store-mib=8") as service, connect(service.url) as client:

        def stored() -> float:
            return read_metric(service.url, "mosec_gateway_job_store_bytes", required=False)

        with pytest.raises(openai.RateLimitError, match="job-store-mib"):
            client.files.create(file=b"x" * 9_000_000, purpose="batch")
        assert b"outside the field" in fetch(f"{service.url}/v1/files", b"x" * 6_000_000, FORM).body
        client.files.create(file=b"x", purpose="batch", expires_after={"anchor": "created_at", "seconds": 1})
        with contextlib.closing(HTTPConnection(service.url.removeprefix("http://"))) as connection:
            connection.request("POST", "/v1/files", FILE_HEAD + b"x" * 3_000_000, FORM | {"content-length": "4000000"})
            service.wait_until(lambda: stored() > 1_000_000, "the first chunks")
        service.wait_until(lambda: stored() == 0, "an empty store")


@pytest.mark.long
def test_a_download_that_cannot_finish_is_an_error(tmp_path: Path, job_store: str) -> None:
    with serve(tmp_path, job_store) as service, connect(service.url) as client:
        # Larger than the buffers of the sockets.
        file = client.files.create(file=b"x" * 60_000_000, purpose="batch")
        with contextlib.closing(HTTPConnection(service.url.removeprefix("http://"))) as connection:
            connection.request("GET", f"/v1/files/{file.id}/content")
            response = connection.getresponse()
            client.files.delete(file.id)
            # The cleanup removes deleted files before expired ones.
            later = client.files.create(file=b"", purpose="batch", expires_after={"anchor": "created_at", "seconds": 1})
            service.wait_until(lambda: fetch(f"{service.url}/v1/files/{later.id}").status == 404, "the cleanup")
            pytest.raises(IncompleteRead, response.read)
