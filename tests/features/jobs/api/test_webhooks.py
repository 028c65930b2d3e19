"""Webhooks and traces, which a gateway sends to other servers."""

import base64
import socket
import ssl
import subprocess
from pathlib import Path

import pytest
from jobs.api.client import SERVICE, Client
from jobs.api.receiver import receive
from jobs.bulk import calls
from kit import Program, Service, otlp, read_metric, wait_until
from standardwebhooks import Webhook, WebhookVerificationError

OLD, NEW, OTHER = (f"whsec_{base64.b64encode(bytes(range(n, n + 32))).decode()}" for n in (0, 100, 224))


def test_allowed_webhook_is_repeated_while_another_hangs(tmp_path: Path, job_store: str) -> None:
    with receive() as receiver, socket.create_server(("127.0.0.1", 0)) as silent:
        hanging = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with Service(tmp_path, SERVICE, f"--job-store={job_store}", f"--webhooks={receiver.url},{hanging}") as service:
            client = Client(service.url)
            for url in (f"{receiver.url}-evil", f"{receiver.url}/../a", receiver.url.replace("//", "//user@")):
                refused = client.offer({}, headers={"mosec-webhook": url})
                assert (refused.status, b"--webhooks" in refused.body) == (400, True)
            assert read_metric(client.url, "mosec_gateway_jobs_submitted_total", required=False) == 0
            # More than the connections of a receiver.
            for _ in range(40):
                client.submit({}, headers={"mosec-webhook": hanging})
            job = client.submit({"status": 400}, headers={"mosec-webhook": f"{receiver.url}/a?token=b"})
            wait_until(lambda: len(receiver.calls) >= 2, "a second call")
            assert receiver.calls[:2] == [("/hook/a?token=b", {"id": client.status(job)["id"], "status": "failed"})] * 2
            assert "token=b" not in service.output


def test_calls_are_signed_with_each_secret_of_their_receiver(tmp_path, job_store):
    with receive() as receiver:
        env = {"MOSEC_WEBHOOK_SECRET": f"{OLD},{receiver.url}/a={NEW},{receiver.url}/b={OTHER}\n"}
        with Service(tmp_path, SERVICE, f"--job-store={job_store}", f"--webhooks={receiver.url}", env=env) as service:
            client = Client(service.url)
            job = client.submit({"variable": "MOSEC_WEBHOOK_SECRET"}, headers={"mosec-webhook": f"{receiver.url}/a"})
            wait_until(lambda: len(receiver.calls) >= 2, "a second call")
            assert client.result(job).body == b"null"
            expected = {"id": client.status(job)["id"], "status": "succeeded"}
    for body, headers in receiver.raw:
        assert [Webhook(secret).verify(body, headers) for secret in (OLD, NEW)] == [expected] * 2
        with pytest.raises(WebhookVerificationError):
            Webhook(OTHER).verify(body, headers)
    (_, first), (_, second) = receiver.raw[:2]
    assert first["webhook-id"] == second["webhook-id"]
    assert first["webhook-timestamp"] < second["webhook-timestamp"]


def test_invalid_secret_stops_the_start(tmp_path):
    flags = ("--address=127.0.0.1", "--port=0", "--webhooks=http://127.0.0.1:1")
    with Program(tmp_path, SERVICE, *flags, env={"MOSEC_WEBHOOK_SECRET": "my-password"}) as program:
        output = program.result(1)
    assert "entry 1 of MOSEC_WEBHOOK_SECRET is invalid" in output and "my-password" not in output


def test_batch_calls_its_webhook_with_its_status(tmp_path, job_store):
    with receive() as receiver:
        flags = (f"--job-store={job_store}", f"--webhooks={receiver.url}")
        with Service(tmp_path, SERVICE, *flags, env={"MOSEC_WEBHOOK_SECRET": NEW}) as service:
            client = calls.connect(service.url)

            def submit(data, **options):
                return calls.submit(client, data, "/steered", extra_headers={"mosec-webhook": receiver.url}, **options)

            held = calls.to_lines([{"gate": str(tmp_path / "gate")}], "/steered")
            without_call = client.batches.with_raw_response.create(
                input_file_id=client.files.create(file=("in", calls.to_lines([{}], "/steered")), purpose="batch").id,
                endpoint="/steered",
                completion_window="24h",
                extra_headers={"mosec-webhook": f"{receiver.url}-other"},
            )
            assert "will not be called" in without_call.headers["mosec-hint"]
            assert calls.finish(client, without_call.parse()).status == "completed"
            expected = {
                calls.finish(client, submit(calls.to_lines([{}, {"status": 400}], "/steered"))).id: "completed",
                submit(b'{"custom_id": "no body"}').id: "failed",
                client.batches.cancel(submit(held).id).id: "cancelled",
                submit(held, completion_window="1s").id: "expired",
            }
            wait_until(lambda: len(receiver.calls) >= 5, "four calls and a repetition")
    events = [Webhook(NEW).verify(*call) for call in receiver.raw]
    assert {event["id"]: event["status"] for event in events} == expected
    events = [client.webhooks.unwrap(*call, secret=NEW) for call in receiver.raw]
    assert {event.data.id: event.type for event in events} == {key: f"batch.{end}" for key, end in expected.items()}


def certify(directory: Path, authority: str) -> ssl.SSLContext:
    """Creates an authority in a file of this name, and returns the settings of a server that it has signed."""
    server = f"-CA {authority} -CAkey ca.key -subj /CN=receiver -keyout key -out cert"
    server += " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    for options in (f"-subj /CN={authority} -keyout ca.key -out {authority}", server):
        subprocess.run(f"openssl req -x509 -newkey ed25519 -nodes {options}".split(), cwd=directory, check=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(directory / "cert", directory / "key")
    return tls


def test_https_webhook_needs_a_trusted_authority(tmp_path: Path) -> None:
    with (
        receive(certify(tmp_path, "own")) as own,
        receive(certify(tmp_path, "other")) as other,
        Service(
            tmp_path, SERVICE, f"--webhooks={own.url},{other.url}", env={"SSL_CERT_FILE": tmp_path / "own"}
        ) as service,
    ):
        client = Client(service.url)
        client.submit({}, headers={"mosec-webhook": other.url})
        assert "SSL_CERT_FILE" in service.wait_for_log("a webhook failed")[0]["error"]
        job = client.submit({}, headers={"mosec-webhook": own.url})
        wait_until(lambda: own.calls, "the call")
        assert (own.calls[0], other.calls) == (("/hook", {"id": client.status(job)["id"], "status": "succeeded"}), [])


def test_attempt_continues_the_trace_of_its_submission(tmp_path: Path) -> None:
    with otlp.Receiver() as traces, Service(tmp_path, SERVICE, env=traces.env) as service:
        trace = "ab" * 16
        job = Client(service.url).submit({}, headers={"traceparent": f"00-{trace}-{'cd' * 8}-01"})
        spans = traces.wait_for(trace, "POST /steered", "job /steered")
        assert {f"/mosec/jobs/{span.attributes['mosec.job_id']}" for span in spans} == {job}
