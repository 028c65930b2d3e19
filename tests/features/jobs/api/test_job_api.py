"""Submissions, results, keys and limits, for each kind of route."""

import gzip
import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from jobs.api.client import SERVICE, Client
from kit import Service, read_metric, wait_until

KEYS = {"app": "", "other": "", "slow": "rate=2/h parallel=1", "large": ""}


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory, module_job_store: str) -> Iterator[Service]:
    """Has all routes. Each key is its name, ten times."""
    directory = tmp_path_factory.mktemp("service")
    (directory / "keys").write_text("".join(f"{name * 10} name={name} {limits}\n" for name, limits in KEYS.items()))
    flags = [f"--keys-file={directory}/keys", "--compression", "--access-log", "--cors-origins=http://app.example"]
    flags += [f"--job-store={module_job_store}", "--job-store-mib=2", "--max-request-size=1000000"]
    with Service(directory, SERVICE, *flags, env={"ALL_ROUTES": 1}) as service:
        yield service


@pytest.fixture
def client(service: Service) -> Client:
    return Client(service.url, "app" * 10)


def test_job_shows_its_position_progress_and_result(client: Client, tmp_path: Path) -> None:
    first = client.hold(tmp_path / "gate")
    second = client.submit({"n": 2}, "/steered?a=b", {"prefer": "wait=5, Respond-Async"})
    third = client.submit({})
    wait_until(lambda: client.status(first)["progress"] == 0.25, "the progress")
    found = [(job["status"], job["position"], job["attempt"]) for job in map(client.status, (first, second, third))]
    assert found == [("running", None, 1), ("queued", 0, 0), ("queued", 1, 0)]
    wait_until(lambda: read_metric(client.url, "mosec_gateway_jobs") == 3, "the backlog in the metrics")
    early = client.fetch(f"{first}/result")
    assert (early.status, early.headers["mosec-job-status"]) == (409, "running")
    (tmp_path / "gate").touch()
    assert json.loads(client.result(second).body) == {"data": {"n": 2}, "query": {"a": "b"}}
    assert client.result(third).headers["content-type"] == "application/json"
    assert client.status(first)["progress"] == client.status(third)["progress"] == 1
    assert [client.delete(second).status, client.fetch(second).status] == [204, 404]


def test_times_of_a_job_have_milliseconds(client: Client) -> None:
    before = time.time()
    client.result(job := client.submit({}))
    times = [client.status(job)[f"{name}_at"] for name in ("created", "started", "finished")]
    assert before - 0.001 <= times[0] <= times[1] <= times[2] <= time.time() + 0.001


def test_guesses_of_new_users_get_helpful_errors(client: Client) -> None:
    assert b"/mosec/jobs/ID" in client.fetch("/mosec/jobs").body
    assert b"--webhooks" in client.fetch("/steered", {}, {"mosec-webhook": f"{client.url}/hook"}).body


def test_waiting_clients_go_before_queued_jobs(client: Client, tmp_path: Path) -> None:
    client.hold(tmp_path / "gate")
    data = {"log": tmp_path / "order"}
    job = client.submit(data)
    with ThreadPoolExecutor(3) as threads:
        for _ in range(3):
            threads.submit(client.fetch, "/steered", data)
        wait_until(lambda: read_metric(client.url, "mosec_service_remaining_task") == 4, "three waiting clients")
        (tmp_path / "gate").touch()
    client.result(job)
    assert data["log"].read_text() == "client client client job "


def test_cancelled_jobs_free_their_worker_or_never_start(client: Client, tmp_path: Path) -> None:
    running, queued = client.hold(tmp_path / "gate"), client.submit({"log": tmp_path / "ran"})
    for job in (queued, running):
        assert json.loads(client.delete(job).body)["status"] == "cancelled"
    assert [client.result(job).status for job in (client.submit({}), running, queued)] == [200, 410, 410]
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("body", [b'{"status": 201}', b'{"status": 503}', b"{", b"1"])
def test_result_equals_the_direct_response_and_errors_use_one_attempt(client: Client, body: bytes) -> None:
    job, direct = client.submit(body), client.fetch("/steered", body)
    result, status = client.result(job), client.status(job)
    assert (result.status, result.body) == (direct.status, direct.body)
    assert result.headers.get("x-own") == direct.headers.get("x-own")
    assert (status["attempt"], status["result_status"]) == (1, direct.status)
    assert status["status"] == ("succeeded" if direct.status == 201 else "failed")


def test_cancel_during_the_finish_has_one_winner(client: Client) -> None:
    def race(polls: int) -> tuple[int, str]:
        job = client.submit(b"x", "/raw")
        for _ in range(polls):
            client.fetch(job)
        return client.delete(job).status, job

    races = [race(number % 10) for number in range(30)]
    client.result(client.submit(b"last", "/raw"))
    assert {(removal, client.fetch(f"{job}/result").status) for removal, job in races} <= {(200, 410), (204, 404)}


def test_repeated_upload_is_one_job_although_its_boundary_changes(client: Client) -> None:
    def form(boundary: str, content: str) -> tuple[bytes, str, dict[str, str]]:
        body = f'--{boundary}\r\ncontent-disposition: form-data; name="a"\r\n\r\n{content}\r\n--{boundary}--\r\n'
        headers = {"content-type": f"multipart/form-data; boundary={boundary}", "idempotency-key": "k"}
        return body.encode("latin-1"), "/raw", headers

    body, _, headers = first = form("one", "\0\xff")
    with ThreadPoolExecutor(4) as threads:
        [job] = set(threads.map(lambda _: client.submit(*first), range(4)))
    assert client.submit(*form("another", "\0\xff")) == job
    assert client.result(job).body == headers["content-type"].encode() + body
    assert client.offer(*form("one", "changed")).status == 422
    assert Client(client.url, "other" * 10).submit(*first) != job


def test_bodies_and_results_may_be_compressed(client: Client) -> None:
    headers, body = {"content-encoding": "gzip", "accept-encoding": "gzip"}, b"text " * 1000
    job = client.submit(gzip.compress(body), "/raw", headers)
    assert client.result(job).body == body
    assert gzip.decompress(client.fetch(f"{job}/result", headers={"accept-encoding": "gzip"}).body) == body
    assert [client.offer(bad, "/raw", headers).status for bad in (body, gzip.compress(body * 300))] == [400, 413]


def test_generator_with_a_call_gives_one_response(client: Client) -> None:
    assert json.loads(client.result(client.submit({"stream": True}, "/yields")).body) == ["first", {"stream": True}]


def test_queued_jobs_form_full_batches(client: Client, tmp_path: Path) -> None:
    data = {"gate": tmp_path / "gate"}
    first = client.submit(data, "/sizes")
    wait_until(lambda: client.status(first)["status"] == "running", "the first job")
    jobs = [client.submit(data, "/sizes") for _ in range(8)]
    assert {(job["status"], job["attempt"]) for job in map(client.status, jobs)} == {("queued", 0)}
    data["gate"].touch()
    assert {client.result(job).body for job in jobs} == {b"4"}


def test_engine_gets_the_job_of_its_model_without_the_key(client: Client) -> None:
    tokens = read_metric(client.url, "mosec_gateway_tokens_total", required=False)
    job = client.submit({"model": "alias"}, "/v1/chat/completions?a", {"x-own": "1"})
    seen = json.loads(client.result(job).body)
    assert (seen["path"], seen["headers"]["x-own"]) == ("/v1/chat/completions?a", "1")
    assert not {"authorization", "prefer"} & seen["headers"].keys()
    assert read_metric(client.url, "mosec_gateway_tokens_total") == tokens + 7
    assert client.offer({"model": "unknown"}, "/v1/chat/completions").status == 404


@pytest.mark.parametrize("path", ["/v1/a", "/yields"])
def test_job_with_a_connection_is_running_without_progress(client: Client, tmp_path: Path, path: str) -> None:
    job = client.submit({"model": "m", "gate": tmp_path / "gate", "silent": True}, path)
    wait_until(lambda: client.status(job)["status"] == "running", "the start")
    (tmp_path / "gate").touch()
    assert client.result(job).status == 200


def test_broken_and_oversized_responses_fail_their_jobs(client: Client) -> None:
    broken, large = (client.submit({"model": "m", name: 65 << 20}, "/v1/a") for name in ("missing", "size"))
    assert (client.result(broken).status, client.status(broken)["attempt"]) == (503, 3)
    assert b"limit of 64 MiB" in client.result(large).body


@pytest.mark.parametrize("status", [429, 503])
def test_job_waits_for_a_busy_engine(client: Client, tmp_path: Path, status: int) -> None:
    job = client.submit({"model": "m", "busy": tmp_path / "busy", "status": status}, "/v1/a")
    assert (client.result(job).status, client.status(job)["attempt"]) == (200, 1)


def test_route_without_jobs_ignores_the_preference(client: Client) -> None:
    status, headers, body = client.offer(b"now", "/plain")
    assert (status, body, "preference-applied" in headers) == (200, b"now", False)


def test_only_its_key_finds_a_job(client: Client) -> None:
    job, anonymous = client.submit({}), Client(client.url)
    for other in (Client(client.url, "other" * 10), anonymous):
        assert [other.fetch(job).status, other.fetch(f"{job}/result").status, other.delete(job).status] == [404] * 3
    assert client.result(job).status == 200
    assert anonymous.offer({}).status == 401
    assert anonymous.result(anonymous.submit(b"open", "/raw")).body == b"open"


@pytest.mark.parametrize("module_job_store", ["sqlite"], indirect=True)
def test_store_has_no_credentials(client: Client, module_job_store: str) -> None:
    for path in ("/steered", "/raw", "/v1/a"):
        client.result(client.submit({"model": "m"}, path, {"x-api-key": client.key}))
    client.result(client.submit({}, headers={"cookie": "my-session", "x-mark": "my-mark"}))
    stored = b"".join(file.read_bytes() for file in Path(module_job_store).parent.iterdir() if file.is_file())
    assert [text.encode() in stored for text in ("my-mark", "my-session", client.key)] == [True, False, False]


def test_limits_of_a_key_count_only_submissions(service: Service) -> None:
    client = Client(service.url, "slow" * 10)
    assert [client.result(client.submit({})).status for _ in range(2)] == [200, 200]
    assert client.offer({}).status == 429


def test_sizes_past_a_limit_name_it(client: Client) -> None:
    large, body = Client(client.url, "large" * 10), bytes(600_000)
    assert "1000000 bytes" in large.offer(body * 2, "/raw").headers["mosec-hint"]
    job = large.submit(body, "/raw")
    assert large.result(job).body == body
    full = large.offer(body, "/raw")
    assert (full.status, b"--job-store-mib" in full.body) == (429, True)
    client.submit(b"another key has space", "/raw")
    large.delete(job)
    large.submit(body, "/raw")


def test_log_names_the_job_and_latencies_leave_it_out(service: Service, client: Client) -> None:
    before = read_metric(client.url, "mosec_gateway_request_seconds_count")
    job_id = client.status(client.submit({}))["id"]

    def lines() -> set[object]:
        found = [line for line in service.log_fields("request") if line.get("job_id") == job_id]
        return {(line["status"], line["key"], line.get("attempt")) for line in found}

    wait_until(lambda: lines() == {(202, "app", None), (200, "app", 1)}, "lines for the submission and the attempt")
    assert read_metric(client.url, "mosec_gateway_request_seconds_count") == before


def test_pages_and_generated_clients_can_follow_a_job(client: Client) -> None:
    accepted = client.offer({}, headers={"origin": "http://app.example"})
    assert "location" in accepted.headers["access-control-expose-headers"]
    paths = json.loads(client.fetch("/openapi/metadata.json").body)["paths"]
    schema = paths["/steered"]["post"]["responses"]["202"]["content"]["application/json"]["schema"]
    assert schema["properties"].keys() == json.loads(accepted.body).keys()
    assert "x-mosec-jobs" not in paths["/plain"]["post"]
    assert paths["/mosec/jobs/{id}"].keys() == {"get", "delete"}
